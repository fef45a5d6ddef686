//! The verification of servers' certificates.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::exchange::ExchangeError;

/// Where Debian, Red Hat, SUSE and Alpine keep the system's CAs.
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Why there is no TLS configuration.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TlsConfigError {
    /// The CA bundle is unreadable, or has no usable certificate.
    #[error("unable to load root certificates: {0}")]
    RootCertificates(String),
    /// rustls rejects the protocol versions.
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
}

/// The path of the system's CAs. The file may not exist.
pub fn system_ca_file() -> String {
    let named = std::env::var("SSL_CERT_FILE").ok().filter(|file| !file.is_empty());
    let found = SYSTEM_BUNDLES.into_iter().find(|file| std::path::Path::new(file).exists());
    named.unwrap_or_else(|| found.unwrap_or(SYSTEM_BUNDLES[0]).to_owned())
}

/// A TLS configuration that trusts these CAs (in PEM), or the system's if there are none.
pub fn tls_config(authorities: &[u8]) -> Result<ClientConfig, TlsConfigError> {
    let mut roots = RootCertStore::empty();
    let mut listed = Vec::new();
    let unusable = |why: &dyn std::fmt::Display| TlsConfigError::RootCertificates(why.to_string());
    if authorities.is_empty() {
        let file = system_ca_file();
        let pem = std::fs::read(&file).map_err(|error| unusable(&format_args!("{file}: {error}")))?;
        // Some system CAs may not parse.
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).filter_map(Result::ok));
    } else {
        for certificate in CertificateDer::pem_slice_iter(authorities) {
            let certificate = certificate.map_err(|error| unusable(&error))?;
            // As in Go, one unusable certificate does not spoil a bundle.
            if roots.add(certificate.clone()).is_ok() {
                listed.push(certificate);
            }
        }
    }
    if roots.is_empty() {
        return Err(unusable(&"unable to parse bytes as PEM block"));
    }
    with_roots(Some(roots), listed)
}

/// A TLS configuration for `insecure-skip-tls-verify`.
pub fn unverified_config() -> Result<ClientConfig, TlsConfigError> {
    with_roots(None, Vec::new())
}

fn with_roots(
    roots: Option<RootCertStore>,
    listed: Vec<CertificateDer<'static>>,
) -> Result<ClientConfig, TlsConfigError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = Verifier { roots, listed, algorithms: provider.signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder?.dangerous();
    let mut config = builder.with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

/// Verifies as rustls does. Like Go, it also accepts a server whose certificate is itself one of the configured CAs, which
/// is what `openssl req -x509` creates.
#[derive(Debug)]
struct Verifier {
    /// `None` accepts any certificate.
    roots: Option<RootCertStore>,
    listed: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let parsed = ParsedCertificate::try_from(certificate)?;
        if self.listed.iter().any(|listed| listed[..] == certificate[..]) {
            check_validity(certificate, now)?;
        } else {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn check_validity(certificate: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let period = parsed.validity().not_before.timestamp()..=parsed.validity().not_after.timestamp();
    let is_valid = i64::try_from(now.as_secs()).is_ok_and(|now| period.contains(&now));
    if is_valid { Ok(()) } else { Err(CertificateError::Expired) }
}

/// Describes a certificate error, in Go's wording where there is one.
pub fn describe_tls_error(error: &ExchangeError) -> String {
    let ExchangeError::Tls(io) = error else { return error.to_string() };
    let inner = io.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let Some(rustls::Error::InvalidCertificate(why)) = inner else { return error.to_string() };
    let why = match why {
        // A bad signature means another CA of the same name.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "certificate signed by unknown authority".to_owned()
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "certificate has expired or is not yet valid".to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "certificate has expired or is not yet valid".to_owned()
        }
        other => other.to_string(),
    };
    format!("tls: failed to verify certificate: x509: {why}")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn self_signed() -> CertificateDer<'static> {
        let mut params = rcgen::CertificateParams::new(["hook.example".to_owned()]).expect("a name");
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.not_before = rcgen::date_time_ymd(2020, 1, 1);
        params.not_after = rcgen::date_time_ymd(2030, 1, 1);
        params.self_signed(&rcgen::KeyPair::generate().expect("a key")).expect("a certificate").der().clone()
    }

    #[test]
    fn a_listed_self_signed_certificate_is_valid_for_its_name_and_period() {
        let listed = self_signed();
        let other = self_signed();
        let mut roots = RootCertStore::empty();
        roots.add(listed.clone()).expect("a root");
        let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms;
        let verifier = Verifier { roots: Some(roots), listed: vec![listed.clone()], algorithms };
        for (certificate, name, seconds, valid) in [
            (&listed, "hook.example", 1_700_000_000, true),
            (&listed, "other.example", 1_700_000_000, false),
            (&listed, "hook.example", 2_000_000_000, false),
            (&other, "hook.example", 1_700_000_000, false),
        ] {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
            let server = ServerName::try_from(name).expect("a name");
            let verified = verifier.verify_server_cert(certificate, &[], &server, &[], now);
            assert_eq!(verified.is_ok(), valid, "{name} at {seconds}");
        }
    }
}
