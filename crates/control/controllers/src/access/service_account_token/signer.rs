//! Signs legacy service account tokens, as upstream's token controller does. They do not expire, and are valid while
//! their Secret holds them.

use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use pki::jwt::{JwtSigner, UnsupportedKey, key_id};
use serde_json::json;

/// The `iss` claim by which legacy tokens are recognized.
pub(crate) const LEGACY_ISSUER: &str = "kubernetes/serviceaccount";

/// An unusable key, or a failure to sign.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignerError {
    /// Tokens cannot be signed with this type of key.
    #[error("{}", UnsupportedKey)]
    Key,
    /// The generator of random numbers failed.
    #[error("failed to sign a service account token")]
    Signing,
}

/// A token signing key.
pub struct Signer {
    key: Box<JwtSigner>,
    header: String,
}

impl std::fmt::Debug for Signer {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Signer({})", self.header)
    }
}

impl Signer {
    /// Takes a private key in PEM. The API servers must know its public key.
    pub fn from_pem(pem: &str) -> Result<Signer, SignerError> {
        let key = JwtSigner::from_pem(pem).map_err(|UnsupportedKey| SignerError::Key)?;
        let header = json!({"alg": key.algorithm(), "kid": key_id(key.public_key_info())}).to_string();
        Ok(Signer { key: Box::new(key), header })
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
        self.key.sign(&self.header, &claims.to_string()).map_err(|_| SignerError::Signing)
    }
}
