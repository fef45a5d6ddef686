//! Signing and verification keys. The key type fixes the algorithm, so a token's header never chooses how it is
//! verified.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rcgen::PublicKeyData;
use ring::error::KeyRejected;
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED,
    ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair, RSA_PKCS1_2048_8192_SHA256, RSA_PKCS1_SHA256, RsaKeyPair,
    UnparsedPublicKey, VerificationAlgorithm,
};
use rustls_pki_types::pem::{PemObject, SectionKind};
use serde_json::{Value, json};
use x509_parser::oid_registry::{OID_EC_P256, OID_NIST_EC_P384};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};
use x509_parser::public_key::PublicKey;

use super::TokenError;

const SUPPORTED: &str = "only RSA keys of 2048 bits or more and ECDSA keys on P-256 or P-384 are supported, as PUBLIC KEY or \
                         PRIVATE KEY (PKCS #8)";
const MIN_RSA_BITS: usize = 2048;

fn invalid_key(reason: impl ToString) -> TokenError {
    TokenError::Key(reason.to_string())
}

pub(super) enum SigningKey {
    Ecdsa(Box<EcdsaKeyPair>),
    Rsa(Box<RsaKeyPair>),
}

impl SigningKey {
    /// A private key in PKCS #8 (DER), and what its signatures are checked with.
    pub(super) fn from_pkcs8(der: &[u8]) -> Result<(SigningKey, Verifier), TokenError> {
        let verifier = Verifier::of_private(der)?;
        let ecdsa = |algorithm| {
            let key = EcdsaKeyPair::from_pkcs8(algorithm, der, &SystemRandom::new())?;
            Ok(SigningKey::Ecdsa(Box::new(key)))
        };
        let key = match verifier.algorithm {
            "ES256" => ecdsa(&ECDSA_P256_SHA256_FIXED_SIGNING),
            "ES384" => ecdsa(&ECDSA_P384_SHA384_FIXED_SIGNING),
            _ => RsaKeyPair::from_pkcs8(der).map(|key| SigningKey::Rsa(Box::new(key))),
        };
        Ok((key.map_err(|error: KeyRejected| invalid_key(error))?, verifier))
    }

    pub(super) fn sign(&self, text: &[u8], random: &SystemRandom) -> Result<Vec<u8>, TokenError> {
        let signed = match self {
            SigningKey::Ecdsa(key) => key.sign(random, text).map(|signature| signature.as_ref().to_vec()),
            SigningKey::Rsa(key) => {
                let mut signature = vec![0; key.public().modulus_len()];
                key.sign(&RSA_PKCS1_SHA256, random, text, &mut signature).map(|()| signature)
            }
        };
        signed.map_err(|_| TokenError::Signing)
    }
}

/// A key that signatures are checked with.
pub(super) struct Verifier {
    /// Computed as upstream does, so that stock and Skiff servers accept each other's tokens.
    pub kid: String,
    /// The `alg` of token headers.
    pub algorithm: &'static str,
    pub jwk: Value,
    key: UnparsedPublicKey<Vec<u8>>,
    /// The key and its kind (`SubjectPublicKeyInfo`, DER).
    info: Vec<u8>,
}

impl Verifier {
    /// All keys in a PEM file, of which there must be one.
    pub(super) fn all_from_pem(pem: &str) -> Result<Vec<Verifier>, TokenError> {
        let mut found = Vec::new();
        for section in <(SectionKind, Vec<u8>)>::pem_slice_iter(pem.as_bytes()) {
            let (kind, der) = section.map_err(invalid_key)?;
            found.push(match kind {
                SectionKind::PublicKey => Verifier::new(&der)?,
                SectionKind::PrivateKey => Verifier::of_private(&der)?,
                _ => return Err(invalid_key(SUPPORTED)),
            });
        }
        if found.is_empty() { Err(invalid_key("no key found")) } else { Ok(found) }
    }

    fn of_private(der: &[u8]) -> Result<Verifier, TokenError> {
        let pair = rcgen::KeyPair::try_from(der).map_err(|_| invalid_key(SUPPORTED))?;
        Verifier::new(&pair.subject_public_key_info())
    }

    fn new(der: &[u8]) -> Result<Verifier, TokenError> {
        let unsupported = || invalid_key(SUPPORTED);
        let (rest, info) = SubjectPublicKeyInfo::from_der(der).map_err(|_| unsupported())?;
        if !rest.is_empty() {
            return Err(unsupported());
        }
        let curve = info.algorithm.parameters.as_ref().and_then(|parameters| parameters.as_oid().ok());
        let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        let (algorithm, verification, mut jwk): (_, &'static dyn VerificationAlgorithm, _) = match info
            .parsed()
        {
            Ok(PublicKey::RSA(key)) if key.key_size() >= MIN_RSA_BITS => {
                let number =
                    |bytes: &[u8]| encode(&bytes[bytes.iter().take_while(|byte| **byte == 0).count()..]);
                let jwk = json!({"kty": "RSA", "n": number(key.modulus), "e": number(key.exponent)});
                ("RS256", &RSA_PKCS1_2048_8192_SHA256, jwk)
            }
            Ok(PublicKey::EC(point)) => {
                let (algorithm, verification, name, length): (_, &'static dyn VerificationAlgorithm, _, _) =
                    match curve {
                        Some(curve) if curve == OID_EC_P256 => {
                            ("ES256", &ECDSA_P256_SHA256_FIXED, "P-256", 32)
                        }
                        Some(curve) if curve == OID_NIST_EC_P384 => {
                            ("ES384", &ECDSA_P384_SHA384_FIXED, "P-384", 48)
                        }
                        _ => return Err(unsupported()),
                    };
                // Uncompressed: a marker, then both coordinates.
                let [4, coordinates @ ..] = point.data() else { return Err(unsupported()) };
                if coordinates.len() != 2 * length {
                    return Err(unsupported());
                }
                let (x, y) = coordinates.split_at(length);
                (algorithm, verification, json!({"kty": "EC", "crv": name, "x": encode(x), "y": encode(y)}))
            }
            _ => return Err(unsupported()),
        };
        let kid = encode(ring::digest::digest(&ring::digest::SHA256, der).as_ref());
        for (field, value) in [("use", "sig"), ("kid", &kid), ("alg", algorithm)] {
            jwk[field] = value.into();
        }
        let key = UnparsedPublicKey::new(verification, info.subject_public_key.data.to_vec());
        Ok(Verifier { kid, algorithm, jwk, key, info: der.to_owned() })
    }

    pub(super) fn has_signed(&self, algorithm: &str, text: &str, signature: &[u8]) -> bool {
        algorithm == self.algorithm && self.key.verify(text.as_bytes(), signature).is_ok()
    }

    pub(super) fn to_pem(&self) -> String {
        pem::encode(&pem::Pem::new("PUBLIC KEY", self.info.clone()))
    }
}
