//! Creates the keys and certificates of a rotation, and describes existing certificates.

use std::path::Path;
use std::time::Duration;

use api_machinery::entropy::Entropy;
use jiff::Timestamp;
use offload::PathExt;
use rcgen::KeyPair;
use rustls_pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::error::PkiError;
use crate::issue::{
    self, CertificateIssuer, CertificateSpec, Credential, DEFAULT_LIFETIME, UnsavedFiles, certificate_pem,
};
use crate::key_file::{KeyFile, Stage};
use crate::validity::certificate_time;

/// How many former CAs a client may still trust and connect.
const MAX_BRIDGES: usize = 3;

/// The certificates in a PEM text. Other and damaged entries are left out.
pub fn certificates(pem: &str) -> Vec<CertificateDer<'static>> {
    trust::pem::certificates(pem.as_bytes())
}

/// The public facts of a certificate.
#[derive(Clone, Debug)]
pub struct CertificateInfo {
    /// Its subject.
    pub subject: String,
    /// Its issuer.
    pub issuer: String,
    /// The start of its validity.
    pub not_before: Timestamp,
    /// The end of its validity.
    pub not_after: Timestamp,
    /// Whether it is a CA that may sign other CAs.
    pub signs_authorities: bool,
}

impl CertificateInfo {
    /// `None` if the certificate is malformed.
    pub fn of(der: &[u8]) -> Option<CertificateInfo> {
        let (_, parsed) = X509Certificate::from_der(der).ok()?;
        let constraints = parsed.basic_constraints().ok().flatten();
        Some(CertificateInfo {
            subject: parsed.subject().to_string(),
            issuer: parsed.issuer().to_string(),
            not_before: certificate_time(parsed.validity().not_before),
            not_after: certificate_time(parsed.validity().not_after),
            signs_authorities: constraints
                .is_some_and(|found| found.value.ca && found.value.path_len_constraint != Some(0)),
        })
    }
}

/// A new service account key, in PEM.
pub fn new_signing_key() -> Result<String, PkiError> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem())
}

fn with_issuer<T>(
    directory: &Path,
    now: Timestamp,
    entropy: &Entropy,
    work: impl FnOnce(CertificateIssuer<'_>) -> Result<T, PkiError>,
) -> Result<T, PkiError> {
    let unsaved = &mut UnsavedFiles::default();
    work(CertificateIssuer { directory, now, entropy, lifetime: DEFAULT_LIFETIME, unsaved })
}

/// A new CA's certificate and key, in PEM. Its name begins with `name` and differs from that of its predecessors.
pub fn new_authority(name: &str, now: Timestamp, entropy: &Entropy) -> Result<String, PkiError> {
    let name = format!("{name}@{}-{}", now.as_second(), entropy.suffix(5));
    with_issuer(Path::new(""), now, entropy, |issuer| Ok(issuer.new_authority(&name)?.to_file()))
}

/// Activates the prepared CA of the file at `path`. The old CA signs it first, so that clients that trust only the old
/// one keep connecting; then the old private key is discarded.
pub fn switch_authority(
    file: &mut KeyFile,
    path: &Path,
    now: Timestamp,
    entropy: &Entropy,
) -> Result<(), PkiError> {
    let old = Credential::parse(&file.current, path)?;
    let new = Credential::parse(&file.other, path)?;
    let bridge = with_issuer(path, now, entropy, |issuer| issuer.cross_sign(&new, &old))?;

    file.bridges.insert(0, bridge);
    file.bridges.truncate(MAX_BRIDGES);
    file.current = new.to_file();
    file.other = old.certificate_pem().to_owned();
    Ok(())
}

/// Replaces the leaf certificate `name` in a directory by one with a new key, and the same subject, names and lifetime.
/// `authority` names the CA's file. Returns false if there is no such certificate, or it is damaged.
pub fn reissue(
    directory: &Path,
    name: &str,
    authority: &str,
    now: Timestamp,
    entropy: &Entropy,
) -> Result<bool, PkiError> {
    with_issuer(directory, now, entropy, |mut issuer| {
        let found = match crate::files::read(&issuer.path(name)) {
            Err(PkiError::Damaged { .. }) => return Ok(false),
            text => certificates(&text?.unwrap_or_default()),
        };
        let Some(old) = found.first() else { return Ok(false) };
        let (Some(spec), Some(info)) = (CertificateSpec::of(old), CertificateInfo::of(old)) else {
            return Ok(false);
        };

        let path = issuer.path(authority);
        if !path.is_present() {
            return Err(PkiError::File { path, error: std::io::ErrorKind::NotFound.into() });
        }

        let seconds = info.not_after.duration_since(info.not_before).as_secs() - issue::BACKDATE_SECONDS;
        issuer.lifetime = u64::try_from(seconds).map_or(DEFAULT_LIFETIME, Duration::from_secs);
        let authority = issuer.load_or_create_authority(authority, "")?;
        issuer.issue(name, &spec, &authority)?;
        issuer.unsaved.save_all()?;
        Ok(true)
    })
}

/// The contents of a CA's file besides the active CA.
#[derive(Debug)]
pub(crate) struct Trust {
    /// The trusted CAs in PEM, the active one first.
    pub bundle: String,
    /// The certificates that link the active CA to its predecessors, in PEM.
    pub bridges: String,
    /// The former CAs in PEM, newest first.
    pub retired: String,
    /// The first CA of the cluster, in PEM.
    pub original: String,
}

impl Trust {
    /// `current` is the certificate of the active CA. A new CA has no file yet.
    pub fn read(path: &Path, current: &str) -> Result<Trust, PkiError> {
        let file = KeyFile::read(path)?.unwrap_or_default();
        let other = certificates(&file.other).first().map(|der| certificate_pem(der));
        if other.is_none() && file.stage != Stage::Stable {
            return Err(PkiError::damaged(path, "its second CA is invalid"));
        }

        let original = match (file.retired.last(), &other) {
            (Some(oldest), _) => certificate_pem(oldest),
            (None, Some(previous)) if file.stage == Stage::Switched => previous.clone(),
            (None, _) => current.to_owned(),
        };

        Ok(Trust {
            bundle: [current, &other.unwrap_or_default()].concat(),
            bridges: file.bridges.iter().map(|der| certificate_pem(der)).collect(),
            retired: file.retired.iter().map(|der| certificate_pem(der)).collect(),
            original,
        })
    }
}
