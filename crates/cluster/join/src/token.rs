//! Join tokens: a bootstrap token and a hash that pins the cluster's CA.
//!
//! `K10<SHA-256 of the CA in PEM>::ID.SECRET` holds both, as in k3s. `ID.SECRET` needs the hash of the CA's public key
//! as well, as in kubeadm (`sha256:…`).

use std::fmt;

use anyhow::{Context as _, Result, bail};
use sha2::{Digest as _, Sha256};

pub(crate) const PREFIX: &str = "K10";

/// The hash that identifies the cluster's CA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CaPin {
    /// SHA-256 of the PEM text.
    Pem(String),
    /// SHA-256 of a certificate's public key (SubjectPublicKeyInfo, DER).
    PublicKey(String),
}

/// A bootstrap token and the pinned CA.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The public token ID.
    pub id: String,
    /// The token secret.
    pub secret: String,
    /// The hash that identifies the cluster's CA.
    pub pin: CaPin,
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("JoinToken").field("id", &self.id).field("pin", &self.pin).finish_non_exhaustive()
    }
}

/// The two parts of `ID.SECRET`, in the form of upstream's `BootstrapTokenPattern`.
pub fn split_bootstrap_token(token: &str) -> Result<(&str, &str)> {
    match token.split_once('.') {
        Some((id, secret)) if is_token_part(id, 6) && is_token_part(secret, 16) => Ok((id, secret)),
        _ => bail!("a token must be of the form abcdef.0123456789abcdef (lowercase letters and digits)"),
    }
}

fn is_token_part(text: &str, length: usize) -> bool {
    text.len() == length && text.bytes().all(|byte| byte.is_ascii_digit() || byte.is_ascii_lowercase())
}

/// SHA-256 in hexadecimal.
pub fn sha256(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

pub(crate) fn is_hash(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Parses `--ca-cert-hash`.
pub(crate) fn public_key_pin(hash: Option<&str>) -> Result<Option<CaPin>> {
    let Some(hash) = hash else { return Ok(None) };
    match hash.trim().strip_prefix("sha256:").filter(|hash| is_hash(hash)) {
        Some(hash) => Ok(Some(CaPin::PublicKey(hash.to_lowercase()))),
        None => bail!("--ca-cert-hash: must be sha256: and 64 hexadecimal digits"),
    }
}

impl JoinToken {
    /// Parses `--token` and `--ca-cert-hash`.
    pub fn parse(token: &str, hash: Option<&str>) -> Result<JoinToken> {
        let token = token.trim();
        let flag_pin = public_key_pin(hash)?;

        let (token_pin, bootstrap_token) = match token.strip_prefix(PREFIX) {
            Some(rest) => {
                let parts = rest.split_once("::").filter(|(hash, _)| is_hash(hash));
                let (ca_hash, bootstrap_token) =
                    parts.context("a token that starts with K10 must be of the form K10HASH::ID.SECRET")?;
                (Some(CaPin::Pem(ca_hash.to_lowercase())), bootstrap_token)
            }
            None => (None, token),
        };

        let (id, secret) = split_bootstrap_token(bootstrap_token)?;
        let pin = flag_pin.or(token_pin).context(
            "a token of the form ID.SECRET requires --ca-cert-hash sha256:HEX to identify the cluster",
        )?;
        Ok(JoinToken { id: id.to_owned(), secret: secret.to_owned(), pin })
    }

    /// The bearer token.
    pub fn bearer(&self) -> String {
        format!("{}.{}", self.id, self.secret)
    }

    /// The `K10` form of a token, for this CA.
    pub fn with_ca_hash(token: &str, authority: &str) -> String {
        format!("{PREFIX}{}::{token}", sha256(authority.as_bytes()))
    }
}

/// No CA of a bundle has the pinned hash.
#[derive(Debug, PartialEq, Eq)]
pub struct PinMismatch {
    /// The hashes that the bundle has instead, in the pin's notation.
    pub found: String,
}

impl CaPin {
    /// The pinned CA in a PEM bundle.
    pub fn find_pinned_ca(&self, authority: &str) -> Result<String, PinMismatch> {
        match self {
            CaPin::Pem(hash) => find_by_pem_hash(authority, hash),
            CaPin::PublicKey(hash) => find_by_public_key_hash(authority, hash),
        }
    }
}

fn find_by_pem_hash(bundle: &str, hash: &str) -> Result<String, PinMismatch> {
    let found = sha256(bundle.as_bytes());
    if found == hash {
        return Ok(bundle.to_owned());
    }

    // During a rotation the bundle has two CAs, and a token pins one of them.
    for der in pki::rotation::certificates(bundle) {
        let certificate = pki::certificate_pem(&der);
        if sha256(certificate.as_bytes()) == hash {
            return Ok(certificate);
        }
    }
    Err(PinMismatch { found })
}

fn find_by_public_key_hash(bundle: &str, hash: &str) -> Result<String, PinMismatch> {
    let mut found = Vec::new();
    for block in trust::pem::blocks(bundle.as_bytes()) {
        let ca_hash = public_key_hash(block.contents()).unwrap_or_default();
        if ca_hash == hash {
            return Ok(pki::certificate_pem(block.contents()));
        }
        found.push(format!("sha256:{ca_hash}"));
    }
    Err(PinMismatch { found: found.join(", ") })
}

impl fmt::Display for CaPin {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CaPin::Pem(hash) => out.write_str(hash),
            CaPin::PublicKey(hash) => write!(out, "sha256:{hash}"),
        }
    }
}

/// SHA-256 of a certificate's public key, as kubeadm writes it without `sha256:`.
pub fn public_key_hash(certificate: &[u8]) -> Option<String> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Some(sha256(parsed.public_key().raw))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789ABCDEF";

    #[test]
    fn tokens_are_parsed() {
        let full = format!("K10{HASH}::abcdef.fedcba9876543210");
        let parsed = JoinToken::parse(&full, None).expect("good");
        assert_eq!(parsed.pin, CaPin::Pem(HASH.to_lowercase()));
        assert_eq!(parsed.bearer(), "abcdef.fedcba9876543210");
        assert!(!format!("{parsed:?}").contains("fedcba9876543210"), "a secret is not shown");
        let hash = format!("sha256:{HASH}");
        let parsed = JoinToken::parse(" abcdef.0123456789abcdef\n", Some(&hash)).expect("good");
        assert_eq!(parsed.pin, CaPin::PublicKey(HASH.to_lowercase()));
        for (token, hash, why) in [
            ("abcdef.0123456789abcdef", None, "--ca-cert-hash"),
            ("abcdef.0123456789abcdef", Some(HASH), "--ca-cert-hash"),
            ("abcdef", None, "of the form"),
            ("ABCDEF.0123456789abcdef", Some(hash.as_str()), "of the form"),
            ("K10abc::abcdef.0123456789abcdef", None, "K10HASH"),
            ("K10", None, "K10HASH"),
        ] {
            let error = JoinToken::parse(token, hash).expect_err(token).to_string();
            assert!(error.contains(why), "{token}: {error}");
        }
    }

    #[test]
    fn an_authority_is_known_by_its_hash() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let params = rcgen::CertificateParams::new(Vec::new()).expect("parameters");
        let certificate = params.self_signed(&key).expect("a certificate");
        let text = certificate.pem().replace("\r\n", "\n");
        assert_eq!(CaPin::Pem(sha256(text.as_bytes())).find_pinned_ca(&text), Ok(text.clone()));
        assert_eq!(
            CaPin::Pem(HASH.to_owned()).find_pinned_ca(&text),
            Err(PinMismatch { found: sha256(text.as_bytes()) })
        );
        let ca_hash = public_key_hash(certificate.der()).expect("a certificate");
        let other = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let params = rcgen::CertificateParams::new(Vec::new()).expect("parameters");
        let both = format!("{}{text}", params.self_signed(&other).expect("a certificate").pem());
        assert_eq!(
            CaPin::PublicKey(ca_hash.clone()).find_pinned_ca(&both),
            Ok(text.clone()),
            "only the one that is meant"
        );
        assert_eq!(
            CaPin::PublicKey(HASH.to_lowercase()).find_pinned_ca(&text),
            Err(PinMismatch { found: format!("sha256:{ca_hash}") })
        );
    }
}
