//! Finds damage in files of certificates and keys. Most changed characters leave valid PEM and DER, and only break a signature.

use std::path::Path;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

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
    if found.iter().any(|certificate| issue::is_damaged(certificate, &known)) {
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
