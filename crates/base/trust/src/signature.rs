//! Selects the library routine that verifies a signature: ring's where it has one, and otherwise RustCrypto's.

use std::borrow::Cow;

use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use ring::digest;
use ring::signature::{self as algorithms, UnparsedPublicKey, VerificationAlgorithm};
use rustls::{ProtocolVersion, SignatureScheme};
use x509_parser::oid_registry as oids;
use x509_parser::prelude::{
    AlgorithmIdentifier, SubjectPublicKeyInfo, X509Certificate, X509CertificationRequest,
};
use x509_parser::public_key::PublicKey;
use x509_parser::signature_algorithm::RsaSsaPssParams;

/// 1.2.840.10045.4.1, which the registry lacks.
const OID_ECDSA_WITH_SHA1: oids::Oid<'static> =
    oids::Oid::new(Cow::Borrowed(&[0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 1]));

/// Why a signature is not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    /// The signature cannot be checked.
    #[error("the signature algorithm or the key is insecure or not supported")]
    Unsupported,
    /// The signature is wrong.
    #[error("signature verification error")]
    Mismatch,
}

#[derive(Clone, Copy, PartialEq)]
enum Hash {
    Sha1,
    Sha256,
    Sha384,
    Sha512,
}

#[derive(Clone, Copy)]
enum Algorithm {
    Ecdsa(Hash),
    Ed25519,
    RsaPkcs1(Hash),
    RsaPss(Hash),
}

#[derive(Clone, Copy)]
enum KeyType {
    P256,
    P384,
    P521,
    Ed25519,
    /// With the size of the modulus in bits.
    Rsa(usize),
}

/// In order of preference.
const HANDSHAKE_SCHEMES: [(SignatureScheme, Algorithm); 10] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, Algorithm::Ecdsa(Hash::Sha256)),
    (SignatureScheme::ECDSA_NISTP384_SHA384, Algorithm::Ecdsa(Hash::Sha384)),
    (SignatureScheme::ECDSA_NISTP521_SHA512, Algorithm::Ecdsa(Hash::Sha512)),
    (SignatureScheme::ED25519, Algorithm::Ed25519),
    (SignatureScheme::RSA_PSS_SHA256, Algorithm::RsaPss(Hash::Sha256)),
    (SignatureScheme::RSA_PSS_SHA384, Algorithm::RsaPss(Hash::Sha384)),
    (SignatureScheme::RSA_PSS_SHA512, Algorithm::RsaPss(Hash::Sha512)),
    (SignatureScheme::RSA_PKCS1_SHA256, Algorithm::RsaPkcs1(Hash::Sha256)),
    (SignatureScheme::RSA_PKCS1_SHA384, Algorithm::RsaPkcs1(Hash::Sha384)),
    (SignatureScheme::RSA_PKCS1_SHA512, Algorithm::RsaPkcs1(Hash::Sha512)),
];

pub(crate) fn handshake_schemes() -> Vec<SignatureScheme> {
    HANDSHAKE_SCHEMES.iter().map(|(scheme, _)| *scheme).collect()
}

/// Checks that a PKCS #10 request is signed by its own key. As in Go, SHA-1 is good enough for that.
pub fn verify_request_signature(request: &X509CertificationRequest<'_>) -> Result<(), SignatureError> {
    let algorithm = parse_algorithm(&request.signature_algorithm).ok_or(SignatureError::Unsupported)?;
    let info = &request.certification_request_info;
    verify(&info.subject_pki, algorithm, info.raw, &request.signature_value.data)
}

pub(crate) fn verify_certificate_signature(
    certificate: &X509Certificate<'_>,
    issuer_key: &SubjectPublicKeyInfo<'_>,
) -> Result<(), SignatureError> {
    let algorithm = parse_algorithm(&certificate.signature_algorithm).ok_or(SignatureError::Unsupported)?;
    if matches!(algorithm, Algorithm::Ecdsa(Hash::Sha1) | Algorithm::RsaPkcs1(Hash::Sha1)) {
        return Err(SignatureError::Unsupported);
    }
    verify(issuer_key, algorithm, certificate.tbs_certificate.as_ref(), &certificate.signature_value.data)
}

pub(crate) fn verify_handshake_signature(
    version: ProtocolVersion,
    key: &SubjectPublicKeyInfo<'_>,
    scheme: SignatureScheme,
    message: &[u8],
    signature: &[u8],
) -> Result<(), SignatureError> {
    let offered = HANDSHAKE_SCHEMES.iter().find(|(offered, _)| *offered == scheme);
    let (_, algorithm) = *offered.ok_or(SignatureError::Unsupported)?;

    // RFC 8446, section 4.2.3: TLS 1.3 has no PKCS #1 v1.5, and ties each curve to one hash.
    let suits_tls13 = matches!(
        (algorithm, parse_key_type(key)),
        (Algorithm::Ed25519 | Algorithm::RsaPss(_), _)
            | (Algorithm::Ecdsa(Hash::Sha256), Some(KeyType::P256))
            | (Algorithm::Ecdsa(Hash::Sha384), Some(KeyType::P384))
            | (Algorithm::Ecdsa(Hash::Sha512), Some(KeyType::P521))
    );
    if version == ProtocolVersion::TLSv1_3 && !suits_tls13 {
        return Err(SignatureError::Unsupported);
    }

    verify(key, algorithm, message, signature)
}

fn verify(
    key: &SubjectPublicKeyInfo<'_>,
    algorithm: Algorithm,
    message: &[u8],
    signature: &[u8],
) -> Result<(), SignatureError> {
    let key_type = parse_key_type(key).ok_or(SignatureError::Unsupported)?;
    let key = &*key.subject_public_key.data;
    if let Some(routine) = find_in_ring(key_type, algorithm) {
        return UnparsedPublicKey::new(routine, key)
            .verify(message, signature)
            .map_err(|_| SignatureError::Mismatch);
    }

    let hash = match algorithm {
        Algorithm::Ecdsa(Hash::Sha1) => &digest::SHA1_FOR_LEGACY_USE_ONLY,
        Algorithm::Ecdsa(Hash::Sha256) => &digest::SHA256,
        Algorithm::Ecdsa(Hash::Sha384) => &digest::SHA384,
        Algorithm::Ecdsa(Hash::Sha512) => &digest::SHA512,
        _ => return Err(SignatureError::Unsupported),
    };
    let digest = digest::digest(hash, message);

    let verified = match key_type {
        KeyType::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(key).and_then(|key| {
            key.verify_prehash(digest.as_ref(), &p256::ecdsa::Signature::from_der(signature)?)
        }),
        KeyType::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(key).and_then(|key| {
            key.verify_prehash(digest.as_ref(), &p384::ecdsa::Signature::from_der(signature)?)
        }),
        KeyType::P521 => p521::ecdsa::VerifyingKey::from_sec1_bytes(key).and_then(|key| {
            key.verify_prehash(digest.as_ref(), &p521::ecdsa::Signature::from_der(signature)?)
        }),
        KeyType::Ed25519 | KeyType::Rsa(_) => return Err(SignatureError::Unsupported),
    };
    verified.map_err(|_| SignatureError::Mismatch)
}

fn find_in_ring(key_type: KeyType, algorithm: Algorithm) -> Option<&'static dyn VerificationAlgorithm> {
    use Algorithm::{Ecdsa, RsaPkcs1, RsaPss};
    use Hash::{Sha1, Sha256, Sha384, Sha512};
    use KeyType::{P256, P384, Rsa};

    Some(match (key_type, algorithm) {
        (P256, Ecdsa(Sha256)) => &algorithms::ECDSA_P256_SHA256_ASN1,
        (P256, Ecdsa(Sha384)) => &algorithms::ECDSA_P256_SHA384_ASN1,
        (P384, Ecdsa(Sha256)) => &algorithms::ECDSA_P384_SHA256_ASN1,
        (P384, Ecdsa(Sha384)) => &algorithms::ECDSA_P384_SHA384_ASN1,
        (KeyType::Ed25519, Algorithm::Ed25519) => &algorithms::ED25519,
        (Rsa(1024..=8192), RsaPkcs1(Sha1)) => &algorithms::RSA_PKCS1_1024_8192_SHA1_FOR_LEGACY_USE_ONLY,
        (Rsa(1024..=8192), RsaPkcs1(Sha256)) => &algorithms::RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY,
        (Rsa(2048..=8192), RsaPkcs1(Sha384)) => &algorithms::RSA_PKCS1_2048_8192_SHA384,
        (Rsa(1024..=8192), RsaPkcs1(Sha512)) => &algorithms::RSA_PKCS1_1024_8192_SHA512_FOR_LEGACY_USE_ONLY,
        (Rsa(2048..=8192), RsaPss(Sha256)) => &algorithms::RSA_PSS_2048_8192_SHA256,
        (Rsa(2048..=8192), RsaPss(Sha384)) => &algorithms::RSA_PSS_2048_8192_SHA384,
        (Rsa(2048..=8192), RsaPss(Sha512)) => &algorithms::RSA_PSS_2048_8192_SHA512,
        _ => return None,
    })
}

fn parse_key_type(key: &SubjectPublicKeyInfo<'_>) -> Option<KeyType> {
    const UNCOMPRESSED_POINT: u8 = 4;

    if key.algorithm.algorithm == oids::OID_SIG_ED25519 {
        return Some(KeyType::Ed25519);
    }
    match key.parsed().ok()? {
        PublicKey::RSA(rsa) => {
            // Rounded up to whole bytes, as by ring.
            let bytes = rsa.modulus.iter().skip_while(|byte| **byte == 0).count();
            Some(KeyType::Rsa(bytes * 8))
        }
        PublicKey::EC(point) if point.data().first() == Some(&UNCOMPRESSED_POINT) => {
            let curve = key.algorithm.parameters.as_ref()?.as_oid().ok()?;
            let curves = [
                (oids::OID_EC_P256, KeyType::P256),
                (oids::OID_NIST_EC_P384, KeyType::P384),
                (oids::OID_NIST_EC_P521, KeyType::P521),
            ];
            curves.into_iter().find(|(oid, _)| *oid == curve).map(|(_, key_type)| key_type)
        }
        _ => None,
    }
}

fn parse_algorithm(identifier: &AlgorithmIdentifier<'_>) -> Option<Algorithm> {
    if identifier.algorithm == oids::OID_PKCS1_RSASSAPSS {
        let parameters = RsaSsaPssParams::try_from(identifier.parameters.as_ref()?).ok()?;
        // Go and ring both require a salt of the hash's length.
        let (oid, hash) = match parameters.salt_length() {
            32 => (oids::OID_NIST_HASH_SHA256, Hash::Sha256),
            48 => (oids::OID_NIST_HASH_SHA384, Hash::Sha384),
            64 => (oids::OID_NIST_HASH_SHA512, Hash::Sha512),
            _ => return None,
        };
        return (*parameters.hash_algorithm_oid() == oid).then_some(Algorithm::RsaPss(hash));
    }

    let known = [
        (OID_ECDSA_WITH_SHA1, Algorithm::Ecdsa(Hash::Sha1)),
        (oids::OID_SIG_ECDSA_WITH_SHA256, Algorithm::Ecdsa(Hash::Sha256)),
        (oids::OID_SIG_ECDSA_WITH_SHA384, Algorithm::Ecdsa(Hash::Sha384)),
        (oids::OID_SIG_ECDSA_WITH_SHA512, Algorithm::Ecdsa(Hash::Sha512)),
        (oids::OID_SIG_ED25519, Algorithm::Ed25519),
        (oids::OID_SHA1_WITH_RSA, Algorithm::RsaPkcs1(Hash::Sha1)),
        (oids::OID_PKCS1_SHA1WITHRSA, Algorithm::RsaPkcs1(Hash::Sha1)),
        (oids::OID_PKCS1_SHA256WITHRSA, Algorithm::RsaPkcs1(Hash::Sha256)),
        (oids::OID_PKCS1_SHA384WITHRSA, Algorithm::RsaPkcs1(Hash::Sha384)),
        (oids::OID_PKCS1_SHA512WITHRSA, Algorithm::RsaPkcs1(Hash::Sha512)),
    ];
    known.into_iter().find(|(oid, _)| *oid == identifier.algorithm).map(|(_, algorithm)| algorithm)
}

#[cfg(test)]
mod tests {
    use rcgen::{KeyPair, PublicKeyData as _, SigningKey as _};
    use x509_parser::prelude::FromDer as _;

    use super::*;

    #[test]
    fn a_handshake_signature_is_bound_to_its_message_and_scheme() {
        let pair = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a P-256 key");
        let der = pair.subject_public_key_info();
        let (_, key) = SubjectPublicKeyInfo::from_der(&der).expect("a public key");
        let signature = pair.sign(b"hello").expect("a signature");

        use ProtocolVersion::{TLSv1_2, TLSv1_3};
        use SignatureError::{Mismatch, Unsupported};
        for (version, scheme, message, expected) in [
            (TLSv1_3, SignatureScheme::ECDSA_NISTP256_SHA256, b"hello", Ok(())),
            (TLSv1_3, SignatureScheme::ECDSA_NISTP256_SHA256, b"other", Err(Mismatch)),
            (TLSv1_3, SignatureScheme::ECDSA_NISTP521_SHA512, b"hello", Err(Unsupported)),
            (TLSv1_2, SignatureScheme::ECDSA_NISTP521_SHA512, b"hello", Err(Mismatch)),
            (TLSv1_2, SignatureScheme::ECDSA_SHA1_Legacy, b"hello", Err(Unsupported)),
            (TLSv1_2, SignatureScheme::RSA_PSS_SHA256, b"hello", Err(Unsupported)),
        ] {
            let verified = verify_handshake_signature(version, &key, scheme, message, &signature);
            assert_eq!(verified, expected, "{version:?} {scheme:?}");
        }
    }
}
