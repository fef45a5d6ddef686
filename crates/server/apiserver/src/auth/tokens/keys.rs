//! Signing and verification keys. The key type fixes the algorithm, so a token's header never chooses how it is
//! verified.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use p521::ecdsa::signature::Verifier as _;
use p521::ecdsa::{Signature, VerifyingKey};
use pki::jwt::{JwtSigner, key_id};
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, RSA_PKCS1_2048_8192_SHA256, UnparsedPublicKey,
    VerificationAlgorithm,
};
use serde_json::{Value, json};
use x509_parser::oid_registry::{OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};
use x509_parser::public_key::{PublicKey, RSAPublicKey};

use super::TokenError;

const SUPPORTED: &str = "only RSA keys of 2048 bits or more and ECDSA keys on P-256 or P-384 are supported";
const MIN_RSA_BITS: usize = 2048;

fn invalid_key(reason: impl ToString) -> TokenError {
    TokenError::Key(reason.to_string())
}

/// A private key in PKCS #8 (DER), and what its signatures are checked with.
pub(super) fn parse_private_key(der: &[u8]) -> Result<(JwtSigner, Verifier), TokenError> {
    let signer = JwtSigner::from_pkcs8(der).map_err(|_| invalid_key(SUPPORTED))?;
    let verifier = Verifier::new(signer.public_key_info())?;
    Ok((signer, verifier))
}

/// What follows from the type of a public key.
struct KeyScheme {
    algorithm: &'static str,
    verification: Option<&'static dyn VerificationAlgorithm>,
    /// The fields of its JWK that describe the key itself.
    jwk: Value,
}

impl KeyScheme {
    /// `None` if the key is not supported.
    fn of(info: &SubjectPublicKeyInfo<'_>) -> Option<KeyScheme> {
        match info.parsed().ok()? {
            PublicKey::RSA(key) if key.key_size() >= MIN_RSA_BITS => Some(KeyScheme::rsa(&key)),
            PublicKey::EC(point) => KeyScheme::ecdsa(info, point.data()),
            _ => None,
        }
    }

    fn rsa(key: &RSAPublicKey<'_>) -> KeyScheme {
        let jwk = json!({"kty": "RSA", "n": encode_integer(key.modulus), "e": encode_integer(key.exponent)});
        KeyScheme { algorithm: "RS256", verification: Some(&RSA_PKCS1_2048_8192_SHA256), jwk }
    }

    fn ecdsa(info: &SubjectPublicKeyInfo<'_>, point: &[u8]) -> Option<KeyScheme> {
        let curve = info.algorithm.parameters.as_ref()?.as_oid().ok()?;
        if curve == OID_EC_P256 {
            let jwk = ecdsa_jwk("P-256", 32, point)?;
            Some(KeyScheme { algorithm: "ES256", verification: Some(&ECDSA_P256_SHA256_FIXED), jwk })
        } else if curve == OID_NIST_EC_P384 {
            let jwk = ecdsa_jwk("P-384", 48, point)?;
            Some(KeyScheme { algorithm: "ES384", verification: Some(&ECDSA_P384_SHA384_FIXED), jwk })
        } else if curve == OID_NIST_EC_P521 {
            let jwk = ecdsa_jwk("P-521", 66, point)?;
            Some(KeyScheme { algorithm: "ES512", verification: None, jwk })
        } else {
            None
        }
    }
}

/// A JWK's integers have no leading zeros, which DER adds for the sign.
fn encode_integer(big_endian: &[u8]) -> String {
    let zeros = big_endian.iter().take_while(|byte| **byte == 0).count();
    URL_SAFE_NO_PAD.encode(&big_endian[zeros..])
}

fn ecdsa_jwk(curve: &str, coordinate_bytes: usize, point: &[u8]) -> Option<Value> {
    // Uncompressed: a marker, then both coordinates.
    let [4, coordinates @ ..] = point else { return None };
    if coordinates.len() != 2 * coordinate_bytes {
        return None;
    }

    let (x, y) = coordinates.split_at(coordinate_bytes);
    Some(json!({"kty": "EC", "crv": curve, "x": URL_SAFE_NO_PAD.encode(x), "y": URL_SAFE_NO_PAD.encode(y)}))
}

/// A key that signatures are checked with.
pub(super) struct Verifier {
    /// The `kid` of token headers.
    pub kid: String,
    /// The `alg` of token headers.
    pub algorithm: &'static str,
    pub jwk: Value,
    /// Whether OIDC discovery lists it.
    pub is_published: bool,
    /// `None` for P-521, which ring lacks.
    verification: Option<&'static dyn VerificationAlgorithm>,
    key: Vec<u8>,
    /// The key and its kind (`SubjectPublicKeyInfo`, DER).
    info: Vec<u8>,
}

impl Verifier {
    /// All keys in a PEM file, of which there must be one.
    pub(super) fn all_from_pem(pem: &str) -> Result<Vec<Verifier>, TokenError> {
        let mut found = Vec::new();
        for block in trust::pem::blocks_of_file(pem.as_bytes()) {
            let der = block.contents();
            match block.tag() {
                "PUBLIC KEY" => found.push(Verifier::new(der)?),
                "CERTIFICATE" => {
                    let (_, certificate) = x509_parser::parse_x509_certificate(der).map_err(invalid_key)?;
                    found.push(Verifier::new(certificate.public_key().raw)?);
                }
                _ if trust::pem::is_private_key(&block) => {
                    found.push(Verifier::of_private(&trust::to_pkcs8(der))?)
                }
                // Upstream takes a public key under any label, and skips blocks such as `EC PARAMETERS`.
                _ => found.extend(Verifier::new(der).ok()),
            }
        }

        if found.is_empty() { Err(invalid_key("no key found")) } else { Ok(found) }
    }

    fn of_private(der: &[u8]) -> Result<Verifier, TokenError> {
        parse_private_key(der).map(|(_, verifier)| verifier)
    }

    pub(super) fn new(der: &[u8]) -> Result<Verifier, TokenError> {
        let unsupported = || invalid_key(SUPPORTED);
        let (rest, info) = SubjectPublicKeyInfo::from_der(der).map_err(|_| unsupported())?;
        if !rest.is_empty() {
            return Err(unsupported());
        }
        let KeyScheme { algorithm, verification, mut jwk } = KeyScheme::of(&info).ok_or_else(unsupported)?;

        let kid = key_id(der);
        for (field, value) in [("use", "sig"), ("kid", &kid), ("alg", algorithm)] {
            jwk[field] = value.into();
        }

        let key = info.subject_public_key.data.to_vec();
        Ok(Verifier { kid, algorithm, jwk, is_published: true, verification, key, info: der.to_owned() })
    }

    pub(super) fn has_signed(&self, algorithm: &str, text: &str, signature: &[u8]) -> bool {
        if algorithm != self.algorithm {
            return false;
        }

        match self.verification {
            Some(verification) => {
                UnparsedPublicKey::new(verification, &self.key).verify(text.as_bytes(), signature).is_ok()
            }
            None => VerifyingKey::from_sec1_bytes(&self.key)
                .and_then(|key| key.verify(text.as_bytes(), &Signature::from_slice(signature)?))
                .is_ok(),
        }
    }

    pub(super) fn to_pem(&self) -> String {
        trust::pem::encode("PUBLIC KEY", &self.info)
    }
}
