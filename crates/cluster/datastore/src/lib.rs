//! Opens the control plane's store: the embedded one in the data directory, or an etcd that several servers share.

mod damage;
mod etcd;
mod identity;
mod providers;
mod recovery;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_client::identity::Identity;
use api_client::options::refuse_url_credentials;
use apiserver::Foreign;
use apiserver::catalog::Catalog;
use clap::{ArgAction, Args};
use data_dir::checks::{self, StoreKind};
use data_dir::layout::{CA, EMBEDDED_STORE, ENCRYPTION_KEYS};
use offload::PathExt;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use sha2::{Digest as _, Sha256};
use store::{
    EmbeddedStore, Encryption, EtcdOptions, EtcdStore, EtcdTls, FileDisk, Options, Store, StoreError,
};

pub use crate::damage::{blame_keys, load_encryption_keys, verify_files};

/// How long to wait for an etcd that is still starting.
const ETCD_STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Flags that select the store.
#[derive(Args, Clone, Debug, Default)]
pub struct DatastoreFlags {
    /// Comma-separated etcd endpoints, such as https://10.0.0.1:2379; by default the embedded store is used
    #[arg(long, env = "SKIFF_DATASTORE_ENDPOINT", hide_env_values = true, value_delimiter = ',')]
    pub datastore_endpoint: Vec<String>,
    /// CA file for verifying etcd's certificates
    #[arg(long, env = "SKIFF_DATASTORE_CAFILE")]
    pub datastore_cafile: Option<PathBuf>,
    /// Client certificate file for etcd
    #[arg(long, env = "SKIFF_DATASTORE_CERTFILE", requires = "datastore_keyfile")]
    pub datastore_certfile: Option<PathBuf>,
    /// Private key file for --datastore-certfile
    #[arg(long, env = "SKIFF_DATASTORE_KEYFILE", requires = "datastore_certfile")]
    pub datastore_keyfile: Option<PathBuf>,
    /// User name for etcd's password authentication
    #[arg(long, env = "SKIFF_DATASTORE_USERNAME", requires = "datastore_password_file")]
    pub datastore_username: Option<String>,
    /// File with the password of --datastore-username
    #[arg(long, env = "SKIFF_DATASTORE_PASSWORD_FILE", requires = "datastore_username")]
    pub datastore_password_file: Option<PathBuf>,
    /// Prefix of all keys in etcd, so that several clusters can share one; /registry by default
    #[arg(long, env = "SKIFF_DATASTORE_PREFIX")]
    pub datastore_prefix: Option<String>,
    /// Whether to take over an etcd that an upstream API server left.
    #[arg(skip)]
    pub adopt: bool,
    /// Where these settings come from.
    #[arg(skip)]
    pub origin: Origin,
    /// While etcd has no quorum, let administrators ask for the last known state
    #[arg(long, default_value_t = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    pub stale_reads_without_quorum: bool,
}

/// The flags that selected an etcd, for error messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Origin {
    /// `--datastore-*` of `skiff server`.
    #[default]
    Datastore,
    /// `--etcd-*` of `skiff kube-apiserver`.
    KubeApiserver,
    /// The member that `skiff server` runs itself.
    Managed,
}

/// How error messages name the settings of an etcd.
struct FlagNames {
    endpoints: &'static str,
    cafile: &'static str,
    certfile: &'static str,
    keyfile: &'static str,
}

impl Origin {
    fn flag_names(self) -> FlagNames {
        match self {
            Origin::Datastore => FlagNames {
                endpoints: "--datastore-endpoint",
                cafile: "--datastore-cafile",
                certfile: "--datastore-certfile",
                keyfile: "--datastore-keyfile",
            },
            Origin::KubeApiserver => FlagNames {
                endpoints: "--etcd-servers",
                cafile: "--etcd-cafile",
                certfile: "--etcd-certfile",
                keyfile: "--etcd-keyfile",
            },
            Origin::Managed => FlagNames {
                endpoints: "this server",
                cafile: "etcd's CA",
                certfile: "etcd's client certificate",
                keyfile: "etcd's client key",
            },
        }
    }
}

/// An open store.
#[derive(Clone)]
pub enum Datastore {
    /// In the data directory, for one server.
    Embedded(Arc<EmbeddedStore>),
    /// Shared with other servers.
    Etcd(Arc<dyn Store>),
}

impl Datastore {
    /// The store itself, in which the values of an EncryptionConfiguration are still encrypted.
    pub fn store(&self) -> Arc<dyn Store> {
        match self {
            Datastore::Embedded(store) => store.clone(),
            Datastore::Etcd(store) => store.clone(),
        }
    }

    /// The store as the API server uses it. `has_data_dir` says whether it was opened with a data directory.
    pub async fn api_store(
        &self,
        flags: &DatastoreFlags,
        config: &apiserver::Config,
        has_data_dir: bool,
    ) -> Result<Arc<dyn Store>> {
        if config.encryption.is_none() {
            if let Datastore::Embedded(store) = self {
                providers::require_no_encrypted_objects(store)?;
                return Ok(self.store());
            }
            providers::require_no_encrypted_secrets(&*self.store()).await?;
        }

        let prefix = store::etcd_key(flags.prefix(), apiserver::storage_keys::REGISTRY)?;
        let decrypting = providers::wrap(self.store(), config.encryption.clone(), prefix, has_data_dir).await;
        if self.is_shared() && config.encryption.is_some() {
            providers::require_the_keys_of_other_servers(&*self.store(), &*decrypting).await?;
        }
        Ok(decrypting)
    }

    /// Records in etcd the CAs that are added to the file of `bundle`, so that a later start recognizes it. Never returns.
    pub async fn follow_authorities(&self, path: Option<&Path>, bundle: &str) {
        if let Some(path) = path
            && self.is_shared()
        {
            identity::follow_ca_file(&*self.store(), path, bundle).await;
        }
        std::future::pending().await
    }

    /// Whether other servers may use it too.
    pub fn is_shared(&self) -> bool {
        matches!(self, Datastore::Etcd(_))
    }

    /// Finishes pending writes and closes the embedded store.
    pub async fn close(&self) -> Result<()> {
        match self {
            Datastore::Embedded(store) => store.close().await.context("cannot close the store"),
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

fn read_ca(data_dir: &Path) -> Result<String> {
    let path = data_dir.join(CA);
    offload::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
}

impl DatastoreFlags {
    /// Checks and opens the store of this CA's cluster. Without a data directory nothing is encrypted in etcd.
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
        let FlagNames { endpoints, cafile, certfile, .. } = self.origin.flag_names();
        refuse_url_credentials(&self.datastore_endpoint).context(endpoints)?;
        self.validate()?;

        let kind = if self.datastore_endpoint.is_empty() { StoreKind::Embedded } else { StoreKind::Etcd };
        if kind == StoreKind::Embedded
            && (self.datastore_cafile.is_some() || self.datastore_certfile.is_some())
        {
            bail!("{cafile} and {certfile} require {endpoints}");
        }
        let checked = CheckedDatastore { flags: self, data_dir, kind, tls: self.tls()? };

        let Some(directory) = data_dir else { return Ok(checked) };
        checks::refuse_interrupted_restore(directory)?;

        let keys = [keys, &[ENCRYPTION_KEYS]].concat();
        let mut exists = checks::has_embedded_store(directory)?;
        if exists {
            checks::require_keys(directory, &keys, "the embedded store holds data")?;
        }
        if kind == StoreKind::Etcd {
            let options = self.options_with(checked.tls.clone());
            let owner = EtcdStore::owner(&options)
                .await
                .with_context(|| format!("cannot use the etcd of {endpoints}"))?;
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

        if directory.join(ENCRYPTION_KEYS).is_present() {
            load_encryption_keys(directory)?;
        }
        Ok(checked)
    }

    /// The options for the etcd of the cluster with this data directory and CA.
    fn cluster_etcd_options(&self, data_dir: &Path, ca: &str) -> Result<EtcdOptions> {
        Ok(EtcdOptions {
            encryption: load_encryption_keys(data_dir)?,
            identity: identity(ca)?,
            ..self.etcd_options()?
        })
    }

    /// Copies the data directory's embedded store, which stays as it is, to this empty etcd. Returns the number of keys.
    pub async fn import_embedded(&self, data_dir: &Path) -> Result<usize> {
        let options = self.cluster_etcd_options(data_dir, &read_ca(data_dir)?)?;
        let etcd = EtcdStore::open(options).await?;
        let embedded = open_embedded_store(data_dir)?;

        let copied = store::offset::copy(&*embedded, &etcd).await;
        embedded.close().await.context("cannot close the store")?;
        Ok(copied?)
    }

    async fn connect(&self, data_dir: Option<&Path>, ca: &str, tls: Option<EtcdTls>) -> Result<Datastore> {
        let endpoints = self.origin.flag_names().endpoints;
        if self.datastore_endpoint.is_empty() {
            let data_dir = data_dir.context("the embedded store requires --data-dir")?;
            return match open_embedded_store(data_dir) {
                Err(error) => Err(explain_store_in_use(error, data_dir, endpoints)),
                Ok(store) => Ok(Datastore::Embedded(store)),
            };
        }

        let (encryption, hint) = match data_dir {
            Some(data_dir) => {
                if self.origin != Origin::Managed {
                    warn_of_unused_store(data_dir);
                }
                let directory = data_dir.join("server");
                let hint = format!("servers of one cluster share the files below {}", directory.display());
                (load_encryption_keys(data_dir)?, hint)
            }
            None => {
                let hint = "without --data-dir Secrets are not encrypted; --adopt-etcd adopts an upstream API server's data";
                (Encryption::default(), hint.to_owned())
            }
        };

        let foreign = Foreign::new(Catalog::built_in());
        let options = EtcdOptions {
            adopt: self.adopt,
            resource_names: foreign.resource_names(),
            translate: Some(Arc::new(move |key, value| foreign.read(key, value))),
            encryption,
            identity: identity(ca)?,
            ..self.options_with(tls)
        };

        let store = identity::open(options, ca).await;
        let store = store.with_context(|| format!("cannot use the etcd of {endpoints} ({hint})"))?;
        Ok(Datastore::Etcd(store::offset::apply(Arc::new(store)).await?))
    }

    /// The TLS settings for etcd, with a client certificate that is reloaded when its files change.
    pub fn tls(&self) -> Result<Option<EtcdTls>> {
        let FlagNames { cafile, certfile, keyfile, .. } = self.origin.flag_names();
        let Some(ca_path) = &self.datastore_cafile else {
            if self.datastore_certfile.is_some() {
                bail!("{certfile} needs {cafile}");
            }
            return Ok(None);
        };

        let ca = offload::fs::read(ca_path)
            .with_context(|| format!("{cafile}: cannot read {}", ca_path.display()))?;
        let tls = EtcdTls::from_pem(&ca, None).with_context(|| format!("{cafile}: invalid CA bundle"))?;
        let (Some(certificate), Some(key)) = (&self.datastore_certfile, &self.datastore_keyfile) else {
            return Ok(Some(tls));
        };

        let identity =
            Identity::from_files(certificate, key).with_context(|| format!("{certfile}, {keyfile}"))?;
        Ok(Some(tls.with_certificate_resolver(identity)))
    }
}

fn warn_of_unused_store(data_dir: &Path) {
    let unused = data_dir.join(EMBEDDED_STORE);
    if unused.is_directory() {
        tracing::warn!(
            "ignoring the embedded store in {}; its objects are not migrated to etcd",
            unused.display()
        );
    }
}

/// The cluster's ID: the hash of its CA certificate.
pub fn identity(ca: &str) -> Result<String> {
    let certificate =
        CertificateDer::from_pem_slice(ca.as_bytes()).context("invalid cluster CA certificate")?;
    Ok(hex::encode(Sha256::digest(&certificate)))
}

fn explain_store_in_use(error: anyhow::Error, data_dir: &Path, endpoints: &str) -> anyhow::Error {
    let is_in_use = error.chain().any(|cause| matches!(cause.downcast_ref(), Some(StoreError::InUse(_))));
    if !is_in_use {
        return error;
    }

    error.context(format!(
        "another server runs on {}; stop it first, or give this one a --data-dir of its own, or let several servers share an \
         etcd with {endpoints}",
        data_dir.display()
    ))
}

fn open_embedded_store(data_dir: &Path) -> Result<Arc<EmbeddedStore>> {
    let directory = data_dir.join(EMBEDDED_STORE);
    let encryption = load_encryption_keys(data_dir)?;
    let disk = FileDisk::new(&directory).with_context(|| format!("cannot create {}", directory.display()))?;

    let options = Options { encryption, ..Options::default() };
    let store = EmbeddedStore::open(Arc::new(disk), options).map_err(|error| blame_keys(error, data_dir));
    Ok(Arc::new(store.context("cannot open the store")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_second_server_on_a_data_directory_gets_advice() {
        let directory = tempfile::tempdir().expect("a directory");
        let flags = DatastoreFlags::default();
        let first = flags.open(Some(directory.path()), "").await.expect("the first one");
        assert!(!first.is_shared());
        let Err(error) = flags.open(Some(directory.path()), "").await else {
            panic!("a second one must be refused")
        };
        let words = format!("{error:#}");
        for expected in
            ["another server runs on", "--data-dir", "--datastore-endpoint", "in use by another process"]
        {
            assert!(words.contains(expected), "{expected}: {words}");
        }
        first.close().await.expect("closed");
        flags.open(Some(directory.path()), "").await.expect("free again");
    }

    #[tokio::test]
    async fn errors_of_kube_apiserver_name_its_own_flags() {
        let flags = |endpoint: &str, ca: Option<&str>| DatastoreFlags {
            datastore_endpoint: endpoint.split_terminator(',').map(str::to_owned).collect(),
            datastore_cafile: ca.map(PathBuf::from),
            origin: Origin::KubeApiserver,
            ..DatastoreFlags::default()
        };
        let directory = tempfile::tempdir().expect("a directory");
        for (flags, expected) in [
            (flags("https://user:password@etcd", None), "--etcd-servers"),
            (flags("ftp://etcd", None), "--etcd-servers"),
            (flags("", Some("/ca")), "require --etcd-servers"),
            (flags("https://etcd", Some("/ca")), "--etcd-cafile: cannot read /ca"),
        ] {
            let Err(error) = flags.open(Some(directory.path()), "").await else { panic!("{expected}") };
            let error = format!("{error:#}");
            assert!(error.contains(expected) && !error.contains("datastore"), "{error}");
        }
    }

    #[tokio::test]
    async fn contradictory_flags_are_rejected() {
        let directory = tempfile::tempdir().expect("a directory");
        let flags = DatastoreFlags { datastore_cafile: Some("/ca".into()), ..DatastoreFlags::default() };
        let Err(error) = flags.open(Some(directory.path()), "").await else { panic!("refused") };
        assert!(error.to_string().contains("--datastore-endpoint"), "{error}");
        let endpoint = vec!["https://127.0.0.1:1".to_owned()];
        let flags = DatastoreFlags { datastore_endpoint: endpoint, ..flags };
        let Err(error) = flags.open(Some(directory.path()), "").await else { panic!("refused") };
        assert!(error.to_string().contains("--datastore-cafile: cannot read /ca"), "{error}");
    }
}
