//! Signs legacy service account tokens, as upstream's token controller does. They do not expire, and are valid while
//! their Secret holds them.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use rcgen::PublicKeyData;
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair, RSA_PKCS1_SHA256,
    RsaKeyPair,
};
use serde_json::json;

/// The `iss` claim by which legacy tokens are recognized.
pub(crate) const LEGACY_ISSUER: &str = "kubernetes/serviceaccount";

/// An unusable key, or a failure to sign.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignerError {
    /// Of a kind that tokens are not signed with.
    #[error("only RSA keys of 2048 bits or more and ECDSA keys on P-256 or P-384 are supported")]
    Key,
    /// The generator of random numbers failed.
    #[error("failed to sign a service account token")]
    Signing,
}

enum Key {
    Ecdsa(Box<EcdsaKeyPair>),
    Rsa(Box<RsaKeyPair>),
}

/// A token signing key.
pub struct Signer {
    key: Key,
    header: String,
    random: SystemRandom,
}

impl std::fmt::Debug for Signer {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Signer({})", self.header)
    }
}

impl Signer {
    /// With a private key in PEM (PKCS #8) whose public one API servers know.
    pub fn from_pem(pem: &str) -> Result<Signer, SignerError> {
        let pair = rcgen::KeyPair::from_pem(pem).map_err(|_| SignerError::Key)?;
        let der = pair.serialized_der();
        let random = SystemRandom::new();
        let ecdsa =
            |algorithm| EcdsaKeyPair::from_pkcs8(algorithm, der, &random).map(|key| Key::Ecdsa(key.into()));
        let (name, key) = match pair.algorithm() {
            kind if kind == &rcgen::PKCS_RSA_SHA256 => {
                ("RS256", RsaKeyPair::from_pkcs8(der).map(|key| Key::Rsa(key.into())))
            }
            kind if kind == &rcgen::PKCS_ECDSA_P256_SHA256 => {
                ("ES256", ecdsa(&ECDSA_P256_SHA256_FIXED_SIGNING))
            }
            kind if kind == &rcgen::PKCS_ECDSA_P384_SHA384 => {
                ("ES384", ecdsa(&ECDSA_P384_SHA384_FIXED_SIGNING))
            }
            _ => return Err(SignerError::Key),
        };
        // By which API servers find the key.
        let id = ring::digest::digest(&ring::digest::SHA256, &pair.subject_public_key_info());
        let header = json!({"alg": name, "kid": URL_SAFE_NO_PAD.encode(id)}).to_string();
        Ok(Signer { key: key.map_err(|_| SignerError::Key)?, header, random })
    }

    /// A token of the account for the Secret.
    pub fn sign(&self, secret: &Secret, account: &ServiceAccount) -> Result<String, SignerError> {
        let namespace = account.metadata.namespace.as_deref().unwrap_or_default();
        let name = account.metadata.name.as_deref().unwrap_or_default();
        let claims = json!({
            "iss": LEGACY_ISSUER,
            "sub": format!("system:serviceaccount:{namespace}:{name}"),
            "kubernetes.io/serviceaccount/namespace": namespace,
            "kubernetes.io/serviceaccount/secret.name": secret.metadata.name,
            "kubernetes.io/serviceaccount/service-account.name": name,
            "kubernetes.io/serviceaccount/service-account.uid": account.metadata.uid,
        });
        let text = [&self.header, &claims.to_string()].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
        let signature = match &self.key {
            Key::Ecdsa(key) => {
                key.sign(&self.random, text.as_bytes()).map(|signature| signature.as_ref().to_vec())
            }
            Key::Rsa(key) => {
                let mut signature = vec![0; key.public().modulus_len()];
                key.sign(&RSA_PKCS1_SHA256, &self.random, text.as_bytes(), &mut signature).map(|()| signature)
            }
        };
        let signature = signature.map_err(|_| SignerError::Signing)?;
        Ok(format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }
}
