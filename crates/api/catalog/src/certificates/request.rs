//! Checks `spec.request` of a CertificateSigningRequest.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::error::X509Error;
use x509_parser::oid_registry::OID_SIG_ED25519;
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey;

/// An invalid `spec.request`.
#[derive(Debug, thiserror::Error)]
pub(super) enum CsrError {
    #[error(transparent)]
    Base64(#[from] base64::DecodeError),
    #[error("PEM block type must be CERTIFICATE REQUEST")]
    WrongPemType,
    #[error(transparent)]
    Der(#[from] x509_parser::nom::Err<X509Error>),
    #[error("asn1: syntax error: trailing data")]
    TrailingData,
    #[error("{0}")]
    WrongSignature(&'static str),
}

/// Checks that a base64 string is a PEM-encoded PKCS #10 request that its own key has signed.
pub(super) fn check(encoded: &str) -> Result<(), CsrError> {
    let bytes = STANDARD.decode(encoded)?;
    let block = match trust::pem::blocks(&bytes).next() {
        Some(block) if block.tag() == "CERTIFICATE REQUEST" => block,
        _ => return Err(CsrError::WrongPemType),
    };

    let (rest, request) = X509CertificationRequest::from_der(block.contents())?;
    if !rest.is_empty() {
        return Err(CsrError::TrailingData);
    }

    match signature_error(&request) {
        Some(message) => Err(CsrError::WrongSignature(message)),
        None => Ok(()),
    }
}

/// Go's error for a signature that is known to be wrong. One that Skiff cannot verify may suit an external signer, and
/// the built-in signer refuses it.
fn signature_error(request: &X509CertificationRequest<'_>) -> Option<&'static str> {
    if trust::verify_request_signature(request) != Err(trust::SignatureError::Mismatch) {
        return None;
    }

    let info = &request.certification_request_info.subject_pki;
    if info.algorithm.algorithm == OID_SIG_ED25519 {
        return Some("x509: Ed25519 verification failure");
    }
    match info.parsed().ok()? {
        PublicKey::EC(_) => Some("x509: ECDSA verification failure"),
        PublicKey::RSA(_) => Some("crypto/rsa: verification error"),
        _ => None,
    }
}
