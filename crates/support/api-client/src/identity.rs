//! A TLS certificate and key that can be rotated while in use: servers use the new one from the next handshake, clients
//! from the next connection. Renewal is up to the caller.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use offload::Mutex;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;

use crate::reload::Reloading;

/// Why a certificate and key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A file cannot be read.
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, std::io::Error),
    /// There is no usable key.
    #[error(transparent)]
    Key(trust::pem::KeyError),
    /// There is no certificate.
    #[error("the PEM data contains no certificate")]
    Empty,
    /// rustls rejects them.
    #[error("TLS: {0}")]
    Tls(rustls::Error),
}

/// The current certificate and key, if there are any yet.
#[derive(Default)]
pub struct Identity {
    current: watch::Sender<VersionedKey>,
    files: Option<Reloading<Arc<CertifiedKey>>>,
    authority: Mutex<Option<Arc<[u8]>>>,
}

#[derive(Default)]
struct VersionedKey {
    version: u64,
    key: Option<Arc<CertifiedKey>>,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Identity").field("version", &self.version()).finish_non_exhaustive()
    }
}

impl Identity {
    /// An identity from a PEM certificate and key.
    pub fn from_pem(certificate: &[u8], key: &[u8]) -> Result<Arc<Identity>, IdentityError> {
        let identity = Identity::default();
        identity.replace(certificate, key)?;
        Ok(Arc::new(identity))
    }

    /// An identity that reloads its PEM files when they change. Both paths may name the same file.
    pub fn from_files(certificate: &Path, key: &Path) -> Result<Arc<Identity>, IdentityError> {
        let paths = [certificate.to_owned(), key.to_owned()];
        let files = Reloading::from_files(paths.clone(), move || {
            let [certificate, key] = &paths;
            certified_key(&read_file(certificate)?, &read_file(key)?)
        })?;

        let current = watch::Sender::new(VersionedKey { version: 1, key: Some(files.get()) });
        Ok(Arc::new(Identity { current, files: Some(files), authority: Mutex::default() }))
    }

    /// Replaces the PEM certificate and key for new handshakes.
    pub fn replace(&self, certificate: &[u8], key: &[u8]) -> Result<(), IdentityError> {
        self.set(certified_key(certificate, key)?);
        Ok(())
    }

    /// Makes the clients with this identity verify the API server against another CA bundle, on new connections.
    pub fn replace_authority(&self, bundle: &[u8]) {
        *self.authority.lock() = Some(bundle.into());
        self.current.send_modify(|current| current.version += 1);
    }

    /// The bundle of [`Identity::replace_authority`], if it was called.
    pub(crate) fn authority(&self) -> Option<Arc<[u8]>> {
        self.authority.lock().clone()
    }

    /// How often the certificate was replaced.
    pub fn version(&self) -> u64 {
        self.reload();
        self.current.borrow().version
    }

    /// Waits until the certificate of this version has been replaced.
    pub(crate) async fn replaced(&self, version: u64) {
        let mut changes = self.current.subscribe();
        changes.wait_for(|current| current.version != version).await.expect("self holds the sender");
    }

    fn current(&self) -> Option<Arc<CertifiedKey>> {
        self.reload();
        self.current.borrow().key.clone()
    }

    fn reload(&self) {
        if let Some(key) = self.files.as_ref().and_then(Reloading::poll) {
            self.set(key);
        }
    }

    fn set(&self, key: Arc<CertifiedKey>) {
        self.current.send_modify(|current| {
            current.version += 1;
            current.key = Some(key);
        });
    }
}

fn read_file(path: &Path) -> Result<Vec<u8>, IdentityError> {
    offload::fs::read(path).map_err(|error| IdentityError::Read(path.to_owned(), error))
}

/// The certificates of a PEM text. Go skips a malformed one too, but then only some handshakes fail, with no hint of why.
pub fn read_bundle(source: &str, pem: &[u8]) -> Vec<CertificateDer<'static>> {
    let found = trust::pem::certificates(pem);
    let skipped = trust::pem::count_certificate_starts(pem).saturating_sub(found.len());
    if skipped > 0 {
        tracing::warn!(source, skipped, "skipped certificates that are cut off, indented or not valid PEM");
    }
    found
}

/// Parses a certificate chain and checks that the key belongs to it.
fn certified_key(certificate: &[u8], key: &[u8]) -> Result<Arc<CertifiedKey>, IdentityError> {
    let chain = read_bundle("a certificate chain", certificate);
    if chain.is_empty() {
        return Err(IdentityError::Empty);
    }

    let key = trust::pem::private_key(key).map_err(IdentityError::Key)?;
    trust::certified_key(chain, key).map(Arc::new).map_err(IdentityError::Tls)
}

impl ResolvesServerCert for Identity {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current()
    }
}

impl ResolvesClientCert for Identity {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.current()
    }

    fn has_certs(&self) -> bool {
        self.current().is_some()
    }
}
