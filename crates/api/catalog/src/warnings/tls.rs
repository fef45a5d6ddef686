//! The warning about a TLS Secret whose certificate and key do not match. The messages are those of Go's `crypto/tls`, and
//! never contain key material.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::Value;
use trust::pem::{self, Pem};
use x509_parser::asn1_rs::{Any, FromDer, Tag};

use crate::fill::text;

// Object identifiers of key algorithms, as DER contents.
const RSA: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01";
const ECDSA: &[u8] = b"\x2a\x86\x48\xce\x3d\x02\x01";
const ED25519: &[u8] = b"\x2b\x65\x70";

/// The fields of a PKCS #1 key. No other key has more.
const RSA_KEY_FIELDS: usize = 9;

pub(super) fn secret(secret: &Value, _: Option<&Value>) -> Vec<String> {
    if secret["type"] != "kubernetes.io/tls" {
        return Vec::new();
    }

    let read = |key| -> Vec<Pem> {
        pem::blocks(&STANDARD.decode(text(&secret["data"], key)).unwrap_or_default()).collect()
    };
    match check_pair(&read("tls.crt"), &read("tls.key")) {
        Ok(()) => Vec::new(),
        Err(error) => vec![error.to_string()],
    }
}

/// The errors of Go's `tls.X509KeyPair`.
#[derive(Debug, thiserror::Error)]
enum KeyPairError {
    #[error("tls: failed to find any PEM data in certificate input")]
    NoCertificatePem,
    #[error(
        "tls: failed to find certificate PEM data in certificate input, but did find a private key; PEM inputs may have been switched"
    )]
    KeyInsteadOfCertificate,
    #[error(
        "tls: failed to find \"CERTIFICATE\" PEM block in certificate input after skipping PEM blocks of the following types: [{skipped}]"
    )]
    NoCertificateBlock { skipped: String },
    #[error("tls: failed to find any PEM data in key input")]
    NoKeyPem,
    #[error("tls: found a certificate rather than a key in the PEM for the private key")]
    CertificateInsteadOfKey,
    #[error(
        "tls: failed to find PEM block with type ending in \"PRIVATE KEY\" in key input after skipping PEM blocks of the following types: [{skipped}]"
    )]
    NoKeyBlock { skipped: String },
    #[error("x509: malformed certificate")]
    MalformedCertificate,
    #[error("tls: failed to parse private key")]
    MalformedKey,
    #[error("tls: unknown public key algorithm")]
    UnknownAlgorithm,
    #[error("tls: private key type does not match public key type")]
    AlgorithmMismatch,
    #[error("tls: private key does not match public key")]
    KeyMismatch,
}

fn tags(blocks: &[Pem]) -> String {
    blocks.iter().map(Pem::tag).collect::<Vec<_>>().join(" ")
}

fn find_certificate(blocks: &[Pem]) -> Result<&Pem, KeyPairError> {
    blocks.iter().find(|block| block.tag() == "CERTIFICATE").ok_or_else(|| match blocks {
        [] => KeyPairError::NoCertificatePem,
        [only] if only.tag().ends_with("PRIVATE KEY") => KeyPairError::KeyInsteadOfCertificate,
        _ => KeyPairError::NoCertificateBlock { skipped: tags(blocks) },
    })
}

fn find_key(blocks: &[Pem]) -> Result<&Pem, KeyPairError> {
    blocks.iter().find(|block| pem::is_private_key(block)).ok_or_else(|| match blocks {
        [] => KeyPairError::NoKeyPem,
        [only] if only.tag() == "CERTIFICATE" => KeyPairError::CertificateInsteadOfKey,
        _ => KeyPairError::NoKeyBlock { skipped: tags(blocks) },
    })
}

fn check_pair(certificates: &[Pem], keys: &[Pem]) -> Result<(), KeyPairError> {
    let certificate = find_certificate(certificates)?;
    let key = find_key(keys)?;
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate.contents())
        .map_err(|_| KeyPairError::MalformedCertificate)?;
    let key = PrivateKey::parse(key.contents()).ok_or(KeyPairError::MalformedKey)?;

    let info = certificate.public_key();
    let algorithm = info.algorithm.algorithm.as_bytes();
    let bits = &*info.subject_public_key.data;
    if ![RSA, ECDSA, ED25519].contains(&algorithm) {
        return Err(KeyPairError::UnknownAlgorithm);
    }
    if algorithm != key.algorithm {
        return Err(KeyPairError::AlgorithmMismatch);
    }

    let public =
        if algorithm == RSA { der_sequence(bits).first().map(|modulus| modulus.data) } else { Some(bits) };
    if key.public.is_some_and(|own| Some(own.as_slice()) != public) {
        return Err(KeyPairError::KeyMismatch);
    }
    Ok(())
}

/// The leading elements of a DER sequence; empty if the input is not a sequence.
fn der_sequence(der: &[u8]) -> Vec<Any<'_>> {
    let mut rest = match Any::from_der(der) {
        Ok((_, outer)) if outer.tag() == Tag::Sequence => outer.data,
        _ => return Vec::new(),
    };

    let mut elements = Vec::new();
    while elements.len() < RSA_KEY_FIELDS
        && let Ok((after, element)) = Any::from_der(rest)
    {
        elements.push(element);
        rest = after;
    }
    elements
}

/// The contents of the first DER element.
fn der_contents(der: &[u8]) -> Option<&[u8]> {
    let (_, element) = Any::from_der(der).ok()?;
    Some(element.data)
}

struct PrivateKey {
    algorithm: &'static [u8],
    /// The RSA modulus or the public point. An ECDSA key may leave its point out, and is then not compared.
    public: Option<Vec<u8>>,
}

impl PrivateKey {
    /// Reads PKCS #8, PKCS #1 or SEC 1.
    fn parse(der: &[u8]) -> Option<PrivateKey> {
        match der_sequence(der).as_slice() {
            [_, algorithm, key, ..] if algorithm.tag() == Tag::Sequence => {
                match der_contents(algorithm.data)? {
                    RSA => PrivateKey::rsa(key.data),
                    ECDSA => PrivateKey::ecdsa(key.data),
                    ED25519 => PrivateKey::ed25519(key.data),
                    _ => None,
                }
            }
            _ => PrivateKey::rsa(der).or_else(|| PrivateKey::ecdsa(der)),
        }
    }

    fn rsa(der: &[u8]) -> Option<PrivateKey> {
        let fields = der_sequence(der);
        if fields.len() != RSA_KEY_FIELDS || fields.iter().any(|field| field.tag() != Tag::Integer) {
            return None;
        }

        let modulus = fields[1].data;
        Some(PrivateKey { algorithm: RSA, public: Some(modulus.to_vec()) })
    }

    fn ecdsa(der: &[u8]) -> Option<PrivateKey> {
        let fields = der_sequence(der);
        let [_, scalar, optional @ ..] = fields.as_slice() else { return None };
        if scalar.tag() != Tag::OctetString {
            return None;
        }

        let public_field = optional.iter().find(|field| field.tag() == Tag(1));
        // A bit string begins with the number of its unused bits.
        let point = public_field.and_then(|field| der_contents(field.data)?.get(1..));
        Some(PrivateKey { algorithm: ECDSA, public: point.map(<[u8]>::to_vec) })
    }

    fn ed25519(der: &[u8]) -> Option<PrivateKey> {
        let pair = Ed25519KeyPair::from_seed_unchecked(der_contents(der)?).ok()?;
        Some(PrivateKey { algorithm: ED25519, public: Some(pair.public_key().as_ref().to_vec()) })
    }
}
