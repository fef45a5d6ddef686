//! Opens the control plane's store: the embedded one in the data directory, or an etcd that several servers share.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use apiserver::Foreign;
use apiserver::catalog::Catalog;
use clap::Args;
use component::identity::Identity;
use component::options::refuse_url_credentials;
use data_dir::checks::{self, StoreKind};
use data_dir::layout::{EMBEDDED_STORE, ENCRYPTION_KEYS};
use rustls::pki_types::pem::PemObject;
use sha2::Digest as _;
use store::{EmbeddedStore, Encryption, EtcdOptions, EtcdStore, EtcdTls, Store};

/// What is encrypted at rest.
const ENCRYPTED: &str = "/registry/secrets/";

/// How long an etcd may take that starts at the same time.
const PATIENCE: Duration = Duration::from_secs(30);

/// Where objects are kept.
#[derive(Args, Clone, Debug, Default)]
pub struct DatastoreFlags {
    /// Addresses of an etcd's members, such as https://10.0.0.1:2379, separated by commas; a store of our own by default
    #[arg(long, env = "SKIFF_DATASTORE_ENDPOINT", hide_env_values = true, value_delimiter = ',')]
    pub datastore_endpoint: Vec<String>,
    /// Who signed the certificates of etcd's members
    #[arg(long, env = "SKIFF_DATASTORE_CAFILE")]
    pub datastore_cafile: Option<PathBuf>,
    /// Certificate to show to etcd
    #[arg(long, env = "SKIFF_DATASTORE_CERTFILE", requires = "datastore_keyfile")]
    pub datastore_certfile: Option<PathBuf>,
    /// Its key
    #[arg(long, env = "SKIFF_DATASTORE_KEYFILE", requires = "datastore_certfile")]
    pub datastore_keyfile: Option<PathBuf>,
    /// Whether to take over an etcd that a stock API server left.
    #[arg(skip)]
    pub adopt: bool,
    /// While etcd has no quorum, answer reads with the last known state and a warning instead of an error
    #[arg(long)]
    pub stale_reads_without_quorum: bool,
}

/// An open store.
pub enum Datastore {
    /// Ours alone.
    Embedded(Arc<EmbeddedStore>),
    /// Shared with other servers.
    Etcd(Arc<EtcdStore>),
}

impl Datastore {
    /// The store as the API server uses it.
    pub fn store(&self) -> Arc<dyn Store> {
        match self {
            Datastore::Embedded(store) => store.clone(),
            Datastore::Etcd(store) => store.clone(),
        }
    }

    /// Whether other servers may be at it too.
    pub fn is_shared(&self) -> bool {
        matches!(self, Datastore::Etcd(_))
    }

    /// Finishes what was begun.
    pub async fn close(&self) -> Result<()> {
        match self {
            Datastore::Embedded(store) => store.close().await.context("the store did not close"),
            Datastore::Etcd(_) => Ok(()),
        }
    }
}

/// A store that has passed [`DatastoreFlags::check`].
pub struct CheckedDatastore<'a> {
    flags: &'a DatastoreFlags,
    data_dir: Option<&'a Path>,
    kind: StoreKind,
    tls: Option<EtcdTls>,
}

impl CheckedDatastore<'_> {
    /// Opens the store of the cluster that this CA belongs to, creating it at a first start.
    pub async fn open(self, ca: &str) -> Result<Datastore> {
        let datastore = self.flags.connect(self.data_dir, ca, self.tls).await?;
        if let Some(directory) = self.data_dir {
            checks::record_store(directory, self.kind);
        }
        Ok(datastore)
    }
}

impl DatastoreFlags {
    /// Opens the store of the cluster that this CA belongs to. Without a folder for keys nothing is encrypted in etcd.
    pub async fn open(&self, data_dir: Option<&Path>, ca: &str) -> Result<Datastore> {
        self.check(data_dir, &[]).await?.open(ca).await
    }

    /// Checks that the store and the data directory belong together, and writes nothing. `keys` are the files that existing
    /// data depends on, besides the encryption keys.
    pub async fn check<'a>(
        &'a self,
        data_dir: Option<&'a Path>,
        keys: &[&str],
    ) -> Result<CheckedDatastore<'a>> {
        refuse_url_credentials(&self.datastore_endpoint).context("--datastore-endpoint")?;
        let kind = if self.datastore_endpoint.is_empty() { StoreKind::Embedded } else { StoreKind::Etcd };
        if kind == StoreKind::Embedded
            && (self.datastore_cafile.is_some() || self.datastore_certfile.is_some())
        {
            bail!(
                "--datastore-cafile and --datastore-certfile say how to reach the etcd of --datastore-endpoint, which is missing"
            );
        }
        let checked = CheckedDatastore { flags: self, data_dir, kind, tls: self.tls()? };
        let Some(directory) = data_dir else { return Ok(checked) };
        let keys = [keys, &[ENCRYPTION_KEYS]].concat();
        let mut exists = checks::has_embedded_store(directory)?;
        if exists {
            checks::require_keys(directory, &keys, "the embedded store holds data")?;
        }
        if kind == StoreKind::Etcd {
            let options = EtcdOptions {
                tls: checked.tls.clone(),
                patience: PATIENCE,
                ..EtcdOptions::new(self.datastore_endpoint.clone(), "")
            };
            let owner =
                EtcdStore::owner(&options).await.context("cannot use the etcd of --datastore-endpoint")?;
            exists = owner.is_some();
            if let Some(owner) = owner {
                checks::require_keys(directory, &keys, &format!("this etcd belongs to cluster {owner:?}"))?;
            }
        }
        if !exists {
            checks::allow_new_store(directory, kind)?;
        } else if kind == StoreKind::Embedded {
            checks::refuse_superseded_store(directory)?;
        }
        if directory.join(ENCRYPTION_KEYS).exists() {
            encryption(directory)?;
        }
        Ok(checked)
    }

    async fn connect(&self, data_dir: Option<&Path>, ca: &str, tls: Option<EtcdTls>) -> Result<Datastore> {
        if self.datastore_endpoint.is_empty() {
            let data_dir = data_dir.context("--data-dir is needed for a store of our own")?;
            return match embedded_store(data_dir) {
                Err(error) => Err(explained(error, data_dir)),
                Ok(store) => Ok(Datastore::Embedded(store)),
            };
        }
        let (encryption, shared) = match data_dir {
            Some(data_dir) => {
                warn_of_unused_store(data_dir);
                let folder = data_dir.join("server");
                (
                    encryption(data_dir)?,
                    format!("servers of one cluster share the files below {}", folder.display()),
                )
            }
            None => {
                let words = "without --data-dir nothing is encrypted there; --adopt-etcd takes over what a stock API server left";
                (Encryption::default(), words.to_owned())
            }
        };
        let others = Foreign::new(Catalog::built_in());
        let options = EtcdOptions {
            tls,
            adopt: self.adopt,
            translate: Some(Arc::new(move |key, value| others.read(key, value))),
            encryption,
            patience: PATIENCE,
            ..EtcdOptions::new(self.datastore_endpoint.clone(), identity(ca)?)
        };
        let store = EtcdStore::open(options).await;
        let store =
            store.with_context(|| format!("cannot use the etcd of --datastore-endpoint ({shared})"))?;
        Ok(Datastore::Etcd(Arc::new(store)))
    }

    fn tls(&self) -> Result<Option<EtcdTls>> {
        let read = |flag: &str, path: &Path| {
            std::fs::read(path).with_context(|| format!("{flag}: cannot read {}", path.display()))
        };
        let Some(ca) = &self.datastore_cafile else {
            if self.datastore_certfile.is_some() {
                bail!("--datastore-certfile needs --datastore-cafile");
            }
            return Ok(None);
        };
        let ca = read("--datastore-cafile", ca)?;
        let tls = EtcdTls::from_pem(&ca, None).context("the way to etcd")?;
        let (Some(certificate), Some(key)) = (&self.datastore_certfile, &self.datastore_keyfile) else {
            return Ok(Some(tls));
        };
        let identity =
            Identity::from_files(certificate, key).context("--datastore-certfile, --datastore-keyfile")?;
        Ok(Some(tls.with_certificate_resolver(identity)))
    }
}

fn warn_of_unused_store(data_dir: &Path) {
    let unused = data_dir.join(EMBEDDED_STORE);
    if unused.is_dir() {
        tracing::warn!(
            "{} holds a store of an earlier start without --datastore-endpoint; it is left alone, and what is in it is not in \
             etcd",
            unused.display()
        );
    }
}

/// The keys of what is encrypted at rest, made at the first start.
fn encryption(data_dir: &Path) -> Result<Encryption> {
    let random = store::system_random();
    Ok(Encryption::from_key_file(&data_dir.join(ENCRYPTION_KEYS), vec![ENCRYPTED.to_owned()], &random)?)
}

/// What a cluster is known by: its certificate authority.
fn identity(ca: &str) -> Result<String> {
    let certificate = CertificateDer::from_pem_slice(ca.as_bytes()).context("the cluster's CA")?;
    Ok(format!("{:x}", Sha256::digest(&certificate)))
}

/// What to do about a data directory that is taken.
fn explained(error: anyhow::Error, data_dir: &Path) -> anyhow::Error {
    let taken = error.chain().any(|cause| matches!(cause.downcast_ref(), Some(StoreError::InUse(_))));
    if !taken {
        return error;
    }
    error.context(format!(
        "another server runs on {}; stop it first, or give this one a --data-dir of its own, or let several servers share an \
         etcd with --datastore-endpoint",
        data_dir.display()
    ))
}

/// The store below a data directory. Opening it takes it: there is one server at a time.
fn embedded_store(data_dir: &Path) -> Result<Arc<EmbeddedStore>> {
    let folder = data_dir.join(EMBEDDED_STORE);
    let encryption = encryption(data_dir)?;
    let disk = FileDisk::new(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
    let options = Options { encryption, ..Options::default() };
    let store = EmbeddedStore::open(Arc::new(disk), options).context("cannot open the store")?;
    Ok(Arc::new(store))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_second_server_on_a_data_directory_hears_what_to_do() {
        let folder = tempfile::tempdir().expect("a folder");
        let flags = DatastoreFlags::default();
        let first = flags.open(Some(folder.path()), "").await.expect("the first one");
        assert!(!first.is_shared());
        let Err(error) = flags.open(Some(folder.path()), "").await else {
            panic!("a second one must be refused")
        };
        let words = format!("{error:#}");
        for expected in
            ["another server runs on", "--data-dir", "--datastore-endpoint", "in use by another process"]
        {
            assert!(words.contains(expected), "{expected}: {words}");
        }
        first.close().await.expect("closed");
        flags.open(Some(folder.path()), "").await.expect("free again");
    }

    #[tokio::test]
    async fn flags_that_make_no_sense_are_refused() {
        let folder = tempfile::tempdir().expect("a folder");
        let flags = DatastoreFlags { datastore_cafile: Some("/ca".into()), ..DatastoreFlags::default() };
        let Err(error) = flags.open(Some(folder.path()), "").await else { panic!("refused") };
        assert!(error.to_string().contains("--datastore-endpoint"), "{error}");
        let endpoint = vec!["https://127.0.0.1:1".to_owned()];
        let flags = DatastoreFlags { datastore_endpoint: endpoint, ..flags };
        let Err(error) = flags.open(Some(folder.path()), "").await else { panic!("refused") };
        assert!(error.to_string().contains("--datastore-cafile: cannot read /ca"), "{error}");
    }
}
