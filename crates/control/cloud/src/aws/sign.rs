//! Signs requests with AWS Signature Version 4.

use anyhow::Result;
use aws_sigv4::http_request::{
    PayloadChecksumKind, PercentEncodingMode, SignableBody, SignableRequest, SigningSettings,
    UriPathNormalizationMode,
};
use aws_sigv4::sign::v4::SigningParams;
use bytes::Bytes;
use http::Request;
use jiff::Timestamp;
use sha2::{Digest as _, Sha256};

/// AWS credentials.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The access key's public part.
    pub access_key: String,
    /// The secret access key.
    pub secret_key: String,
    /// Of temporary credentials.
    pub session_token: Option<String>,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Credentials").field("access_key", &self.access_key).finish_non_exhaustive()
    }
}

/// The credential scope of a signature.
pub struct Scope<'a> {
    /// As `eu-central-1`.
    pub region: &'a str,
    /// As `ec2`.
    pub service: &'a str,
}

/// Signs a request with all the headers that it has, and adds those of the signature.
pub fn sign(
    request: &mut Request<Bytes>,
    credentials: &Credentials,
    scope: &Scope<'_>,
    now: Timestamp,
) -> Result<()> {
    let mut settings = SigningSettings::default();
    if scope.service == "s3" {
        // S3 takes a key as it is, and wants the body's hash as a header.
        settings.percent_encoding_mode = PercentEncodingMode::Single;
        settings.uri_path_normalization_mode = UriPathNormalizationMode::Disabled;
        settings.payload_checksum_kind = PayloadChecksumKind::XAmzSha256;
    }

    let Credentials { access_key, secret_key, session_token } = credentials.clone();
    let identity =
        aws_credential_types::Credentials::new(access_key, secret_key, session_token, None, "skiff").into();
    let parameters = SigningParams::builder()
        .identity(&identity)
        .region(scope.region)
        .name(scope.service)
        .time(now.into())
        .settings(settings)
        .build()?;

    let mut headers = Vec::new();
    for (name, value) in request.headers() {
        headers.push((name.as_str(), value.to_str()?));
    }
    // The signer logs its input at the level `trace`, and a body may hold a token.
    let body = SignableBody::Precomputed(hex::encode(Sha256::digest(request.body())));
    let signable = SignableRequest::new(
        request.method().as_str(),
        request.uri().to_string(),
        headers.into_iter(),
        body,
    )?;

    // Applying the signature would panic at a key or token that no header can hold.
    let (signature, _) = aws_sigv4::http_request::sign(signable, &parameters.into())?.into_parts();
    for (name, value) in signature.headers() {
        request.headers_mut().insert(name.parse::<http::HeaderName>()?, value.parse()?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example_credentials(secret_key: &str) -> Credentials {
        Credentials {
            access_key: "AKIDEXAMPLE".to_owned(),
            secret_key: secret_key.to_owned(),
            session_token: None,
        }
    }

    fn signature(mut request: Request<Bytes>, secret_key: &str, service: &str, time: &str) -> String {
        let scope = Scope { region: "us-east-1", service };
        sign(&mut request, &example_credentials(secret_key), &scope, time.parse().unwrap()).unwrap();

        let authorization = request.headers()["authorization"].to_str().unwrap();
        authorization.rsplit_once("Signature=").unwrap().1.to_owned()
    }

    /// The requests and signatures are examples that AWS publishes.
    #[test]
    fn a_form_has_the_published_signature() {
        let request = Request::post("https://example.amazonaws.com/")
            .header("content-type", "application/x-www-form-urlencoded")
            .body("Param1=value1".into())
            .unwrap();

        assert_eq!(
            signature(request, "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY", "service", "2015-08-30T12:36:00Z"),
            "ff11897932ad3f4e8b18135d722051e5ac45fc38421b1da7b9d196a0fe09473a"
        );
    }

    #[test]
    fn an_upload_with_an_escaped_key_has_the_published_signature() {
        let request = Request::put("https://examplebucket.s3.amazonaws.com/test%24file.text")
            .header("date", "Fri, 24 May 2013 00:00:00 GMT")
            .header("x-amz-storage-class", "REDUCED_REDUNDANCY")
            .body("Welcome to Amazon S3.".into())
            .unwrap();

        assert_eq!(
            signature(request, "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY", "s3", "2013-05-24T00:00:00Z"),
            "98ad721746da40c64f1a55b78f14c238d841ea1380cd77a1b5971af0ece108bd"
        );
    }

    #[test]
    fn a_token_with_a_line_break_is_an_error() {
        let credentials =
            Credentials { session_token: Some("a\nb".to_owned()), ..example_credentials("secret") };
        let mut request = Request::get("https://example.amazonaws.com/").body(Bytes::new()).unwrap();
        let scope = Scope { region: "us-east-1", service: "ec2" };

        assert!(sign(&mut request, &credentials, &scope, Timestamp::UNIX_EPOCH).is_err());
    }
}
