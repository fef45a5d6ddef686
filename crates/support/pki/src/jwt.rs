//! Signs JSON Web Tokens: service account tokens, and the assertions that a cloud exchanges for its own tokens.
//!
//! The caller writes the header and the claims.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rcgen::{KeyPair, PublicKeyData as _};
use ring::digest::{SHA256, digest};
use ring::error::KeyRejected;
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair, RSA_PKCS1_SHA256,
    RsaKeyPair,
};

/// The key is malformed, or is of a type that tokens are not signed with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("only RSA keys of 2048 bits or more and ECDSA keys on P-256 or P-384 are supported")]
pub struct UnsupportedKey;

/// The random number generator failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("failed to sign a token")]
pub struct SigningError;

enum PrivateKey {
    P256(EcdsaKeyPair),
    P384(EcdsaKeyPair),
    Rsa(RsaKeyPair),
}

/// A private key. Its type fixes the algorithm.
pub struct JwtSigner {
    key: PrivateKey,
    public_key_info: Vec<u8>,
    random: SystemRandom,
}

impl JwtSigner {
    /// Reads a key in PKCS #8 (DER).
    pub fn from_pkcs8(der: &[u8]) -> Result<JwtSigner, UnsupportedKey> {
        JwtSigner::from_key_pair(&KeyPair::try_from(der).map_err(|_| UnsupportedKey)?)
    }

    /// Reads the first private key of a PEM text.
    pub fn from_pem(pem: &str) -> Result<JwtSigner, UnsupportedKey> {
        let key = trust::pem::private_key(pem.as_bytes()).map_err(|_| UnsupportedKey)?;
        JwtSigner::from_pkcs8(key.secret_der())
    }

    /// Like [`JwtSigner::from_pem`], for a verifier that accepts only RS256.
    pub fn from_rsa_pem(pem: &str) -> Result<JwtSigner, UnsupportedKey> {
        let signer = JwtSigner::from_pem(pem)?;
        match signer.key {
            PrivateKey::Rsa(_) => Ok(signer),
            PrivateKey::P256(_) | PrivateKey::P384(_) => Err(UnsupportedKey),
        }
    }

    /// The key is parsed again, because rcgen encodes ECDSA signatures in ASN.1 and a JWT needs them in fixed length.
    fn from_key_pair(pair: &KeyPair) -> Result<JwtSigner, UnsupportedKey> {
        let der = pair.serialized_der();
        let random = SystemRandom::new();

        let algorithm = pair.algorithm();
        let key = if algorithm == &rcgen::PKCS_RSA_SHA256 {
            RsaKeyPair::from_pkcs8(der).map(PrivateKey::Rsa)
        } else if algorithm == &rcgen::PKCS_ECDSA_P256_SHA256 {
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der, &random).map(PrivateKey::P256)
        } else if algorithm == &rcgen::PKCS_ECDSA_P384_SHA384 {
            EcdsaKeyPair::from_pkcs8(&ECDSA_P384_SHA384_FIXED_SIGNING, der, &random).map(PrivateKey::P384)
        } else {
            return Err(UnsupportedKey);
        };

        let key = key.map_err(|_: KeyRejected| UnsupportedKey)?;
        Ok(JwtSigner { key, public_key_info: pair.subject_public_key_info(), random })
    }

    /// The `alg` for the header.
    pub fn algorithm(&self) -> &'static str {
        match self.key {
            PrivateKey::P256(_) => "ES256",
            PrivateKey::P384(_) => "ES384",
            PrivateKey::Rsa(_) => "RS256",
        }
    }

    /// The public key, as a `SubjectPublicKeyInfo` in DER.
    pub fn public_key_info(&self) -> &[u8] {
        &self.public_key_info
    }

    /// The token in compact form, from the JSON of its header and of its claims.
    pub fn sign(&self, header: &str, claims: &str) -> Result<String, SigningError> {
        let input = format!("{}.{}", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(claims));
        let signature = match &self.key {
            PrivateKey::P256(key) | PrivateKey::P384(key) => {
                let signature = key.sign(&self.random, input.as_bytes()).map_err(|_| SigningError)?;
                URL_SAFE_NO_PAD.encode(signature)
            }
            PrivateKey::Rsa(key) => {
                let mut signature = vec![0; key.public().modulus_len()];
                key.sign(&RSA_PKCS1_SHA256, &self.random, input.as_bytes(), &mut signature)
                    .map_err(|_| SigningError)?;
                URL_SAFE_NO_PAD.encode(signature)
            }
        };
        Ok(format!("{input}.{signature}"))
    }
}

/// The `kid` of a service account key. It equals that of upstream's `keyIDFromPublicKey`, so that upstream and Skiff servers
/// accept each other's tokens.
pub fn key_id(public_key_info: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(digest(&SHA256, public_key_info))
}
