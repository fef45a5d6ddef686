//! The CAs that servers are verified against, and the wording of TLS errors.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use offload::PathExt;
use rustls::{CertificateError, ClientConfig, InvalidMessage};
use rustls_pki_types::UnixTime;
use trust::Roots;

use crate::exchange::ExchangeError;

/// The cause of a failed call if the server does not speak TLS.
const NOT_A_TLS_SERVER: &str = "http: server gave HTTP response to HTTPS client";

/// Where distributions keep the system's CAs. Go reads the first bundle that exists, and all directories.
const SYSTEM_BUNDLES: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
const SYSTEM_DIRECTORIES: &str = "/etc/ssl/certs:/etc/pki/tls/certs";
const MAX_CA_FILE_BYTES: u64 = 16 << 20;

/// Why there is no TLS configuration.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TlsConfigError {
    /// The given bundle has no usable certificate.
    #[error("unable to load root certificates: unable to parse bytes as PEM block")]
    EmptyBundle,
    /// The system has no usable certificate.
    #[error(
        "unable to load root certificates: the system has none; install ca-certificates, or check SSL_CERT_FILE and SSL_CERT_DIR"
    )]
    NoSystemRoots,
    /// rustls rejects the protocol versions.
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
}

/// A TLS configuration that trusts these CAs (in PEM), or the system's if there are none.
pub fn tls_config(authorities: &[u8]) -> Result<ClientConfig, TlsConfigError> {
    let mut roots = if authorities.is_empty() { system_roots() } else { Roots::default() };
    add_pem_roots(&mut roots, authorities);
    if roots.is_empty() {
        return Err(if authorities.is_empty() {
            TlsConfigError::NoSystemRoots
        } else {
            TlsConfigError::EmptyBundle
        });
    }

    let mut config = trust::client_config(roots)?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

/// Trusts the certificates of a bundle. As in Go, an unusable one does not spoil the others.
pub fn add_pem_roots(roots: &mut Roots, pem: &[u8]) {
    for certificate in trust::pem::certificates(pem) {
        if roots.add(&certificate).is_err() {
            tracing::debug!("skipping a malformed CA certificate");
        }
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn system_bundle() -> Option<PathBuf> {
    match variable("SSL_CERT_FILE") {
        Some(file) => Some(file.into()),
        None => SYSTEM_BUNDLES.into_iter().map(PathBuf::from).find(|file| file.is_present()),
    }
}

fn system_directories() -> String {
    variable("SSL_CERT_DIR").unwrap_or_else(|| SYSTEM_DIRECTORIES.to_owned())
}

/// Whether the system has a CA bundle, or `SSL_CERT_FILE` names one.
pub fn has_system_bundle() -> bool {
    system_bundle().is_some()
}

/// The system's CAs. `SSL_CERT_FILE` replaces the bundle, and `SSL_CERT_DIR` the directories.
pub fn system_roots() -> Roots {
    read_roots(system_bundle().as_deref(), &system_directories())
}

/// Text that changes with the system's CAs, for processes that read them only once.
pub fn system_roots_version() -> String {
    roots_version(system_bundle().as_deref(), &system_directories())
}

/// By contents: a file can be overwritten without its directory changing, and `update-ca-certificates` rewrites unchanged ones.
fn roots_version(bundle: Option<&Path>, directories: &str) -> String {
    // A sum, since a directory's entries have no order.
    let mut sum = 0u64;
    read_ca_files(bundle, directories, &mut |file, pem| {
        let mut hasher = DefaultHasher::new();
        (file, pem).hash(&mut hasher);
        sum = sum.wrapping_add(hasher.finish());
    });
    format!("{sum:016x}")
}

fn read_roots(bundle: Option<&Path>, directories: &str) -> Roots {
    let mut roots = Roots::default();
    read_ca_files(bundle, directories, &mut |_, pem| add_pem_roots(&mut roots, pem));
    roots
}

/// Gets a file's path and contents.
type Visit<'a> = &'a mut dyn FnMut(&Path, &[u8]);

fn read_ca_files(bundle: Option<&Path>, directories: &str, visit: Visit<'_>) {
    if let Some(bundle) = bundle
        && let Err(error) = read_file(bundle, visit)
    {
        tracing::warn!(file = ?bundle, %error, "failed to read the system's CA bundle");
    }

    for directory in directories.split(':') {
        if let Err(error) = read_directory(directory, visit)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(directory, %error, "failed to list the system's CAs");
        }
    }
}

fn read_directory(directory: &str, visit: Visit<'_>) -> io::Result<()> {
    for entry in offload::fs::read_dir(directory)? {
        let file = entry?.path();
        // `openssl rehash` adds a link beside each file.
        let is_alias = file.link_target().is_ok_and(|target| target.components().count() == 1);
        if !is_alias && let Err(error) = read_file(&file, visit) {
            tracing::debug!(?file, %error, "skipping a CA file");
        }
    }
    Ok(())
}

fn read_file(file: &Path, visit: Visit<'_>) -> io::Result<()> {
    let metadata = file.stat()?;
    if !metadata.is_file() || metadata.len() > MAX_CA_FILE_BYTES {
        return Err(io::Error::other("not a regular file of at most 16 MiB"));
    }
    visit(file, &offload::fs::read(file)?);
    Ok(())
}

/// A TLS handshake has failed.
#[derive(Debug, thiserror::Error)]
#[error("{}", describe_tls_error(.0))]
pub struct HandshakeError(pub(crate) ExchangeError);

impl HandshakeError {
    /// Whether the server's certificate is from another CA, with another name or with the same.
    pub fn is_from_other_authority(&self) -> bool {
        let ExchangeError::Tls(io) = &self.0 else { return false };
        let cause = io.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
        matches!(
            cause,
            Some(rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature
            ))
        )
    }
}

/// Describes a failed handshake, in Go's wording where there is one.
fn describe_tls_error(error: &ExchangeError) -> String {
    let ExchangeError::Tls(io) = error else {
        return error.to_string();
    };
    let why = match io.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidCertificate(why)) => why,
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            return NOT_A_TLS_SERVER.to_owned();
        }
        _ => return error.to_string(),
    };

    let why = match why {
        CertificateError::UnknownIssuer => "certificate signed by unknown authority".to_owned(),
        CertificateError::ExpiredContext { time, not_after } => describe_validity(*time, "after", *not_after),
        CertificateError::NotValidYetContext { time, not_before } => {
            describe_validity(*time, "before", *not_before)
        }
        CertificateError::BadEncoding => "malformed certificate".to_owned(),
        CertificateError::Other(violation) => violation.to_string(),
        other => other.to_string(),
    };
    format!("tls: failed to verify certificate: x509: {why}")
}

/// The times tell a wrong clock from an old certificate.
fn describe_validity(now: UnixTime, relation: &str, limit: UnixTime) -> String {
    let [now, limit] = [now, limit].map(|time| {
        let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
        Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX)
    });
    format!("certificate has expired or is not yet valid: current time {now} is {relation} {limit}")
}

#[cfg(test)]
mod tests {
    use rustls::server::danger::ClientCertVerifier as _;

    use super::*;

    #[test]
    fn the_bundle_and_every_directory_count_in_spite_of_bad_files() {
        let root = tempfile::tempdir().expect("a directory");
        let path = |name: &str| root.path().join(name);
        for directory in ["a/java", "b"] {
            std::fs::create_dir_all(path(directory)).expect("created");
        }
        for file in ["bundle", "a/company.pem", "elsewhere"] {
            let pem = rcgen::generate_simple_self_signed([]).expect("a certificate").cert.pem();
            std::fs::write(path(file), pem + "-----BEGIN CERTIFICATE-----\nunfinished").expect("written");
        }
        for (link, target) in
            [("a/0.0", "company.pem"), ("b/linked", "../elsewhere"), ("b/broken", "../absent")]
        {
            std::os::unix::fs::symlink(target, path(link)).expect("a link");
        }

        let directories = format!("{0}/absent:{0}/a:{0}/b", root.path().display());
        assert_eq!(read_roots(Some(&path("bundle")), &directories).root_hint_subjects().len(), 3);

        let version = || roots_version(Some(&path("bundle")), &directories);
        let before = version();
        std::fs::copy(path("bundle"), path("rewritten")).expect("copied");
        std::fs::rename(path("rewritten"), path("bundle")).expect("renamed");
        assert_eq!(version(), before);
        std::fs::write(path("a/company.pem"), "another CA").expect("written");
        assert_ne!(version(), before);
    }
}
