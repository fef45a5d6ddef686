//! Google's application default credentials: a service account key or workload identity federation from a file, or else
//! the instance's service account from the metadata server.

use api_machinery::clock::Clock;
use api_machinery::value_ext::ValueExt;
use async_trait::async_trait;
use pki::jwt::JwtSigner;
use serde_json::{Value, json};

use crate::environment::{SettingError, validate_endpoint};
use crate::provider::{ProviderError, ProviderResult};
use crate::refresh::Expiring;
use crate::request::HttpClient;
use crate::rest::json::Fields;
use crate::rest::token::{self, Identity, fetch, post_grant, read_secret};

const SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";
/// The lifetime of a signed assertion, in seconds.
const ASSERTION_LIFETIME: i64 = 3600;

pub(super) enum GoogleIdentity {
    /// The path of a credentials file.
    File(String),
    /// The endpoint of the metadata server.
    Metadata(String),
}

/// A validated credentials file.
enum Credentials {
    ServiceAccount { file: Value, key: Box<JwtSigner> },
    ExternalAccount(Value),
}

impl GoogleIdentity {
    pub(super) fn new(file: Option<String>, metadata: &str) -> Result<Self, SettingError> {
        let Some(path) = file else { return Ok(Self::Metadata(metadata.to_owned())) };
        Credentials::read(&path).map_err(|error| SettingError::new("credentials-file", error))?;
        Ok(Self::File(path))
    }
}

#[async_trait]
impl Identity for GoogleIdentity {
    async fn token(&self, http: &HttpClient, clock: &Clock) -> ProviderResult<Expiring<String>> {
        let path = match self {
            Self::File(path) => path,
            Self::Metadata(server) => {
                let response = read_metadata(http, server, "instance/service-accounts/default/token").await?;
                return token::parse(&response, clock);
            }
        };

        match Credentials::read(path)? {
            Credentials::ServiceAccount { file, key } => {
                let assertion = signed_assertion(&file, &key, clock.now().as_second())?;
                let fields = [
                    ("grant_type", "urn:ietf:params:oauth:grant-type:jwt-bearer"),
                    ("assertion", &assertion),
                ];
                post_grant(http, clock, file.str_at("/token_uri"), &fields).await
            }
            Credentials::ExternalAccount(file) => exchange_federated_token(http, clock, &file).await,
        }
    }
}

pub(super) async fn read_metadata(http: &HttpClient, server: &str, path: &str) -> ProviderResult<String> {
    fetch(http, &format!("{server}/computeMetadata/v1/{path}"), &[("Metadata-Flavor", "Google")], None).await
}

impl Credentials {
    fn read(path: &str) -> ProviderResult<Self> {
        let invalid = |what: &str| ProviderError::Unauthenticated(format!("{path}: {what}"));
        let file: Value = serde_json::from_str(&read_secret(path)?).map_err(|_| invalid("it is not JSON"))?;
        let check_url = |field: &str| {
            validate_endpoint(field, file[field].as_str(), "").map_err(|error| invalid(&error.to_string()))
        };

        match file.str_at("/type") {
            "service_account" => {
                check_url("token_uri")?;
                let key = JwtSigner::from_rsa_pem(file.str_at("/private_key"))
                    .map_err(|_| invalid("private_key is not an RSA key in PKCS #8"))?;
                Ok(Self::ServiceAccount { file, key: Box::new(key) })
            }
            "external_account" => {
                check_url("token_url")?;
                let source = &file["credential_source"];
                let has_file_or_url = !source["file"].is_null() || !source["url"].is_null();
                if !has_file_or_url || !source["environment_id"].is_null() {
                    return Err(invalid("credential_source must be a file or a URL"));
                }
                Ok(Self::ExternalAccount(file))
            }
            _ => Err(invalid("type must be service_account or external_account")),
        }
    }
}

/// The signed JWT that a service account exchanges for a token.
fn signed_assertion(file: &Value, key: &JwtSigner, now: i64) -> ProviderResult<String> {
    let header = json!({"alg": "RS256", "typ": "JWT", "kid": file.str_at("/private_key_id")});
    let claims = json!({
        "iss": file.str_at("/client_email"), "aud": file.str_at("/token_uri"), "scope": SCOPE,
        "iat": now, "exp": now + ASSERTION_LIFETIME,
    });

    key.sign(&header.to_string(), &claims.to_string())
        .map_err(|_| ProviderError::Unauthenticated("failed to sign with the service account key".to_owned()))
}

/// Exchanges another identity provider's token, and then impersonates a service account if the file names one.
async fn exchange_federated_token(
    http: &HttpClient,
    clock: &Clock,
    file: &Value,
) -> ProviderResult<Expiring<String>> {
    let subject = subject_token(http, &file["credential_source"]).await?;
    let fields = [
        ("grant_type", "urn:ietf:params:oauth:grant-type:token-exchange"),
        ("audience", file.str_at("/audience")),
        ("scope", SCOPE),
        ("requested_token_type", "urn:ietf:params:oauth:token-type:access_token"),
        ("subject_token_type", file.str_at("/subject_token_type")),
        ("subject_token", &subject),
    ];
    let federated = post_grant(http, clock, file.str_at("/token_url"), &fields).await?;

    let url = file.str_at("/service_account_impersonation_url");
    if url.is_empty() {
        return Ok(federated);
    }

    let mut body = json!({"scope": [SCOPE]});
    if let seconds @ 1.. = file.i64_at("/service_account_impersonation/token_lifetime_seconds") {
        body["lifetime"] = format!("{seconds}s").into();
    }

    let bearer = format!("Bearer {}", federated.value);
    let headers = [("Authorization", bearer.as_str()), ("Content-Type", "application/json")];
    token::parse(&fetch(http, url, &headers, Some(body.to_string())).await?, clock)
}

async fn subject_token(http: &HttpClient, source: &Value) -> ProviderResult<String> {
    let text = match source.str_at("/file") {
        "" => {
            let mut headers = Vec::new();
            for (name, value) in source["headers"].as_object().into_iter().flatten() {
                headers.push((name.as_str(), value.str_or_empty()));
            }
            fetch(http, source.str_at("/url"), &headers, None).await?
        }
        path => read_secret(path)?,
    };
    if source.str_at("/format/type") != "json" {
        return Ok(text.trim().to_owned());
    }

    let field = source.str_at("/format/subject_token_field_name");
    let body: Value = serde_json::from_str(&text).unwrap_or_default();
    match body[field].as_str() {
        Some(token) => Ok(token.to_owned()),
        None => Err(ProviderError::Unauthenticated(format!("credential_source has no field {field:?}"))),
    }
}
