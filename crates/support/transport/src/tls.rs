//! The protocol versions and cipher suites of a TLS server, from `--tls-min-version` and `--tls-cipher-suites`.

use std::sync::Arc;

use rustls::version::{TLS12, TLS13};
use rustls::{CipherSuite, ConfigBuilder, ServerConfig, WantsVerifier};

/// Go's names of the TLS 1.2 suites that are implemented.
const IMPLEMENTED: [(&str, CipherSuite); 8] = [
    ("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256),
    ("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384),
    ("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305", CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
    ("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
    ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
    ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256", CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
];

/// As in Go, these can be listed but are always offered.
const TLS13_SUITES: [&str; 3] =
    ["TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"];

/// Go's suites with CBC, RC4, 3DES or without forward secrecy. A list may allow them, but they are never offered.
const NEVER_OFFERED: [&str; 16] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];

/// An invalid minimum version or list of cipher suites.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TlsOptionsError {
    /// Go has no version of this name.
    #[error("unknown TLS version {0:?}: use VersionTLS12 or VersionTLS13")]
    UnknownVersion(String),
    /// Go has no suite of this name.
    #[error("unknown TLS cipher suite {0:?}")]
    UnknownSuite(String),
    /// The list has only these suites, which are never offered.
    #[error("none of the TLS cipher suites is implemented: {0}")]
    NoImplementedSuite(String),
}

/// What a TLS server offers. The default is TLS 1.2 and 1.3 with all implemented suites.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    only_tls13: bool,
    /// The allowed TLS 1.2 suites; `None` for all.
    suites: Option<Vec<CipherSuite>>,
}

impl TlsOptions {
    /// Validates Go's names; empty values are the defaults. Logs a warning for what is allowed but never offered.
    pub fn new(min_version: &str, cipher_suites: &[String]) -> Result<TlsOptions, TlsOptionsError> {
        match min_version {
            "" | "VersionTLS12" | "VersionTLS13" => {}
            "VersionTLS10" | "VersionTLS11" => {
                tracing::warn!(
                    "the minimum TLS version is {min_version}, but versions before 1.2 are never offered"
                );
            }
            _ => return Err(TlsOptionsError::UnknownVersion(min_version.to_owned())),
        }

        let suites = if cipher_suites.is_empty() { None } else { Some(parse_suites(cipher_suites)?) };
        let only_tls13 = min_version == "VersionTLS13" || suites.as_ref().is_some_and(Vec::is_empty);
        Ok(TlsOptions { only_tls13, suites })
    }

    /// Starts a server configuration with these versions and suites.
    pub fn builder(&self) -> Result<ConfigBuilder<ServerConfig, WantsVerifier>, rustls::Error> {
        let mut provider = trust::crypto_provider();
        if let Some(allowed) = &self.suites {
            provider
                .cipher_suites
                .retain(|suite| suite.tls13().is_some() || allowed.contains(&suite.suite()));
        }

        let versions: &[_] = if self.only_tls13 { &[&TLS13] } else { &[&TLS13, &TLS12] };
        ServerConfig::builder_with_provider(Arc::new(provider)).with_protocol_versions(versions)
    }
}

/// The implemented TLS 1.2 suites among Go's names.
fn parse_suites(cipher_suites: &[String]) -> Result<Vec<CipherSuite>, TlsOptionsError> {
    let mut suites = Vec::new();
    let mut never_offered = Vec::new();
    for name in cipher_suites.iter().map(|name| name.trim()) {
        match IMPLEMENTED.iter().find(|(known, _)| *known == name) {
            Some((_, suite)) => suites.push(*suite),
            None if TLS13_SUITES.contains(&name) => {}
            None if NEVER_OFFERED.contains(&name) => never_offered.push(name),
            None => return Err(TlsOptionsError::UnknownSuite(name.to_owned())),
        }
    }

    if !never_offered.is_empty() {
        let names = never_offered.join(", ");
        if never_offered.len() == cipher_suites.len() {
            return Err(TlsOptionsError::NoImplementedSuite(names));
        }
        tracing::warn!("these TLS cipher suites are never offered: {names}");
    }
    Ok(suites)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(version: &str, suites: &[&str]) -> Result<TlsOptions, String> {
        TlsOptions::new(version, &suites.iter().map(ToString::to_string).collect::<Vec<_>>())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn a_list_restricts_only_tls12() {
        let listed = options("VersionTLS12", &[IMPLEMENTED[2].0, NEVER_OFFERED[0]]).expect("valid");
        let builder = listed.builder().expect("usable");
        let (new, old): (Vec<_>, Vec<_>) = builder
            .crypto_provider()
            .cipher_suites
            .iter()
            .copied()
            .partition(|suite| suite.tls13().is_some());
        assert_eq!((new.len(), old.len(), old[0].suite()), (3, 1, IMPLEMENTED[2].1));
        assert!(!listed.only_tls13 && options("", &TLS13_SUITES).expect("valid").only_tls13);
        assert_eq!(options("", &[]), Ok(TlsOptions::default()));
    }

    #[test]
    fn unknown_and_unusable_names_are_errors() {
        assert!(options("1.3", &[]).expect_err("not Go's name").contains("VersionTLS13"));
        assert!(options("", &["AES"]).expect_err("unknown").contains("\"AES\""));
        assert!(options("", &NEVER_OFFERED).expect_err("unusable").starts_with("none of"));
    }
}
