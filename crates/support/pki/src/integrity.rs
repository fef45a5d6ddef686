//! Finds damage in files of certificates and keys. Most changed characters leave valid PEM and DER, and only break a signature.

use std::path::Path;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, X509Certificate, X509Error};

use crate::error::PkiError;
use crate::issue::{self, Credential};
use crate::key_file::{KeyFile, Stage};
use crate::rotation::certificates;

/// Checks that a text has certificates, and that each has the signature of its issuer. That is looked for in the text itself and
/// among the certificates in `issuers`.
pub fn check_certificates(text: &str, issuers: &str, path: &Path) -> Result<(), PkiError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let found = found.map_err(|error| PkiError::damaged(path, error))?;
    if found.is_empty() {
        return Err(PkiError::damaged(path, "it has no certificate"));
    }

    let known = [found.clone(), certificates(issuers)].concat();
    if found.iter().any(|certificate| is_damaged(certificate, &known)) {
        return Err(PkiError::damaged(path, "a certificate is malformed, or its signature does not match"));
    }
    Ok(())
}

/// Like [`check_certificates`], for a text that also has the key of its first certificate.
pub fn check_credential(text: &str, issuers: &str, path: &Path) -> Result<(), PkiError> {
    Credential::parse(text, path)?;
    check_certificates(text, issuers, path)
}

/// Checks the text of a CA's file.
pub fn check_authority(text: &str, path: &Path) -> Result<(), PkiError> {
    KeyFile::parse(text).map_err(|error| PkiError::damaged(path, error))?;
    check_credential(text, "", path)
}

/// Checks the text of the service account key's file.
pub fn check_signing_key(text: &str, path: &Path) -> Result<(), PkiError> {
    let file = KeyFile::parse(text).map_err(|error| PkiError::damaged(path, error))?;
    issue::parse_private_key(&file.current, path)?;
    if file.stage != Stage::Stable {
        issue::parse_private_key(&file.other, path)?;
    }
    Ok(())
}

/// Whether a certificate is malformed, or names one of `known` as its issuer and lacks its signature.
pub fn is_damaged(certificate: &[u8], known: &[CertificateDer<'_>]) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return true };
    let issuer_key = issue::authority_key_id(&parsed);

    let mut has_failed = false;
    for candidate in known {
        let Ok((_, issuer)) = X509Certificate::from_der(candidate) else { continue };
        // Successive CAs may have one name.
        let has_other_key = issuer_key.is_some() && issuer_key != issue::subject_key_id(&issuer);
        if issuer.subject() != parsed.issuer() || has_other_key {
            continue;
        }

        match parsed.verify_signature(Some(issuer.public_key())) {
            Ok(()) => return false,
            // An imported CA may use an algorithm that this check lacks.
            Err(X509Error::SignatureUnsupportedAlgorithm) => {}
            Err(_) => has_failed = true,
        }
    }
    has_failed
}
