//! The cluster's repository: a restic repository for each PVC, at `NAMESPACE_UID/PVC`, with a password of its own.
//!
//! The passwords derive from one key, which is a Secret and therefore in every snapshot. A marker at the top names that key. It
//! tells this cluster's repository from another's, and from an empty mount point. Of the clusters that have the key, one is
//! its writer. Sealed snapshots of that lie beside the marker.

mod catalog;
mod claim;
mod damage;
mod files;
mod gateway;
mod locks;
mod pruning;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use anyhow::{Context as _, Result, bail, ensure};
use api_client::{Api, Context};
use backup::RepositoryWriter;
use backup::repository::{Location, Store};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use offload::Mutex;
use pod_rules::volumes::annotation;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::sync::RwLock;

pub use self::catalog::{Catalog, Entry, PERIODS, content_tags};
pub use self::claim::ClaimRepository;
pub use self::damage::Extent;
pub use self::files::{Files, WriteRefused, is_id};
pub use self::gateway::{Access, Gateway};
use crate::progress::Progress;
use crate::protocol::blocking;
use crate::restic::{ResticSources, Side};

pub const SECRET: &str = "skiff-volume-backup";
pub const SECRET_NAMESPACE: &str = "kube-system";
const SECRET_FIELD: &str = "key";
/// The Secret's annotation with the location at which the marker has been seen.
const USED_LOCATION: &str = "volume.skiff.dev/repository";
/// Its annotation with the ID of a request to become the repository's writer, and that with the request's outcome.
pub const TAKE_OVER: &str = "volume.skiff.dev/take-over";
pub const TAKE_OVER_OUTCOME: &str = "volume.skiff.dev/take-over-outcome";

const MARKER: &str = "skiff-repository.json";
const MARKER_VERSION: u64 = 1;
const MAX_MARKER_BYTES: u64 = 4 << 10;

pub fn secrets(context: &Context) -> Api<Secret> {
    Api::namespaced(context.client.clone(), SECRET_NAMESPACE)
}

fn hex_digest(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

/// Creates the key unless it exists.
pub async fn create_key(context: &Context) -> Result<()> {
    if secrets(context).get_opt(SECRET).await?.is_some() {
        return Ok(());
    }

    let mut random = [0; 32];
    context.entropy.fill(&mut random);
    let key = hex::encode(Sha256::digest(random));
    let secret = Secret {
        metadata: ObjectMeta { name: Some(SECRET.to_owned()), ..ObjectMeta::default() },
        data: Some([(SECRET_FIELD.to_owned(), ByteString(key.into_bytes()))].into()),
        immutable: Some(true),
        ..Secret::default()
    };
    secrets(context).create(&PostParams::default(), &secret).await?;
    Ok(())
}

/// The cluster as a user of its repository.
pub struct Repositories {
    context: Context,
    location: Location,
    writer: RepositoryWriter,
    /// Names this machine in errors.
    server: String,
    restic: ResticSources,
    /// By a PVC's directory.
    data_locks: Mutex<BTreeMap<String, Weak<RwLock<()>>>>,
}

/// Why the repository is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Read,
    /// Fails with [`backup::ReadOnly`] unless the cluster is its writer. A location that was never used gets one.
    Write,
    /// Makes the cluster its writer.
    TakeOver,
}

/// No backup has created the repository yet.
#[derive(Debug, thiserror::Error)]
#[error("server {server} finds no repository at {name}; the first backup creates it")]
pub struct NotCreated {
    server: String,
    name: String,
}

/// The repository, checked to have this cluster's key.
pub struct Repository {
    store: Arc<Store>,
    key: String,
    may_write: bool,
}

impl Repositories {
    pub fn new(
        context: &Context,
        location: Location,
        writer: RepositoryWriter,
        server: String,
        restic: ResticSources,
    ) -> Repositories {
        Repositories {
            context: context.clone(),
            location,
            writer,
            server,
            restic,
            data_locks: Mutex::default(),
        }
    }

    /// The ID of this cluster.
    pub async fn cluster(&self) -> Result<String> {
        self.writer.cluster().await
    }

    pub async fn open(&self, purpose: Purpose) -> Result<Repository> {
        let secret = secrets(&self.context).get_opt(SECRET).await?.with_context(|| {
            format!("the Secret {SECRET_NAMESPACE}/{SECRET} with the backups' key does not exist; restore it, or restart the server for a new key")
        })?;
        let key = secret.data.as_ref().and_then(|data| data.get(SECRET_FIELD));
        let key =
            key.map(|key| String::from_utf8_lossy(&key.0).trim().to_owned()).filter(|key| !key.is_empty());
        let key = key
            .with_context(|| format!("the Secret {SECRET_NAMESPACE}/{SECRET} has no field {SECRET_FIELD}"))?;

        let name = self.location.name();
        let used_at = annotation(&secret.metadata, USED_LOCATION).map(str::to_owned);
        let was_used = used_at.as_ref() == Some(&name);
        let check = MarkerCheck { key_id: key_id(&key), server: self.server.clone(), used_at };
        let (location, writer) = (self.location.clone(), self.writer.clone());
        let (store, may_write) = blocking(move || enter(&location, &check, &writer, purpose)).await?;

        if !was_used {
            secrets(&self.context)
                .merge(SECRET, json!({"metadata": {"annotations": {USED_LOCATION: name}}}))
                .await?;
        }
        Ok(Repository { store: Arc::new(store), key, may_write })
    }

    /// The part in this directory, for the job of the PV `volume`.
    pub async fn open_claim(
        &self,
        purpose: Purpose,
        directory: String,
        volume: &str,
        progress: Arc<Progress>,
    ) -> Result<ClaimRepository> {
        let Repository { store, key, may_write } = self.open(purpose).await?;
        Ok(ClaimRepository {
            password: password(&key, &directory),
            cluster: self.cluster().await?,
            may_write,
            data_lock: self.data_lock(&directory),
            files: Files::new(store, directory, progress).guarded_by(self.writer.clone()),
            context: self.context.clone(),
            restic: self.restic.clone(),
            work_dir: self.restic.work_dirs(Side::Server).join(volume),
        })
    }

    fn data_lock(&self, directory: &str) -> Arc<RwLock<()>> {
        let mut locks = self.data_locks.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);

        let lock = locks.get(directory).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(directory.to_owned(), Arc::downgrade(&lock));
        lock
    }
}

/// Returns the store, and whether the cluster may write to it.
fn enter(
    location: &Location,
    check: &MarkerCheck,
    writer: &RepositoryWriter,
    purpose: Purpose,
) -> Result<(Store, bool)> {
    let (store, name) = (location.open()?, location.name());
    let is_new = !check.is_created(&store, &name)?;
    if purpose == Purpose::Read {
        ensure!(!is_new, NotCreated { server: check.server.clone(), name });
        let may_write = writer.check(&store)?.is_ok();
        return Ok((store, may_write));
    }

    if is_new {
        store.create()?;
    }
    match purpose {
        Purpose::TakeOver => writer.take_over(&store)?,
        _ => writer.enter(&store, is_new)?,
    }
    if is_new {
        check.write(&store)?;
    }
    Ok((store, true))
}

impl Repository {
    /// Its files.
    pub fn store(&self) -> Arc<Store> {
        self.store.clone()
    }

    /// Names its key without revealing it.
    pub fn key_id(&self) -> String {
        key_id(&self.key)
    }
}

/// A namespace that is created again may be another team's, so its UID is a part of the path.
pub fn claim_directory(namespace: &str, namespace_uid: &str, claim: &str) -> String {
    format!("{namespace}_{namespace_uid}/{claim}")
}

/// The manual has this as a shell command.
fn password(key: &str, directory: &str) -> String {
    hex_digest(&format!("{directory} {key}"))
}

fn key_id(key: &str) -> String {
    hex_digest(&format!("id {key}"))
}

struct MarkerCheck {
    key_id: String,
    server: String,
    /// Where the cluster has last seen its marker.
    used_at: Option<String>,
}

impl MarkerCheck {
    /// Whether the store has this key's marker. It may lack one only if the cluster has never had a repository.
    fn is_created(&self, store: &Store, name: &str) -> Result<bool> {
        let Some(text) = store.read_whole(MARKER, MAX_MARKER_BYTES)? else {
            return self.refuse_loss(name).map(|()| false);
        };

        let marker: Value = serde_json::from_slice(&text).with_context(|| {
            format!("{name}/{MARKER} is damaged; remove it and the annotation {USED_LOCATION} of the Secret {SECRET}")
        })?;
        ensure!(marker["version"] == MARKER_VERSION, "the repository {name} needs a later Skiff");
        ensure!(
            marker["keyId"] == self.key_id,
            "the repository {name} has another key than this cluster. Restore a snapshot of its cluster, put its key into the \
             Secret {SECRET_NAMESPACE}/{SECRET}, or choose another repository"
        );
        Ok(true)
    }

    fn refuse_loss(&self, name: &str) -> Result<()> {
        let Some(used_at) = &self.used_at else { return Ok(()) };
        let remedy = if used_at == name {
            "Mount its disk; several servers must share the directory".to_owned()
        } else {
            format!("The backups are at {used_at}; correct --volume-backup-repository, or copy them")
        };
        bail!(
            "server {} does not find the repository at {name}. {remedy}. To start an empty one, run: kubectl annotate \
             secret {SECRET} -n {SECRET_NAMESPACE} {USED_LOCATION}-",
            self.server
        )
    }

    fn write(&self, store: &Store) -> Result<()> {
        store.write(MARKER, json!({"version": MARKER_VERSION, "keyId": self.key_id}).to_string().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(directory: &std::path::Path, key: &str, was_used: bool) -> Result<()> {
        let used_at = was_used.then(|| "/mnt/backup".to_owned());
        let check = MarkerCheck { key_id: key_id(key), server: "a".to_owned(), used_at };
        let store = Store::Directory(directory.to_owned());
        if check.is_created(&store, "/mnt/backup")? {
            return Ok(());
        }
        store.create().and_then(|()| check.write(&store))
    }

    #[test]
    fn a_marker_and_a_password_of_format_1_are_accepted() {
        let directory = tempfile::tempdir().unwrap();
        let marker = include_str!("../../../../testing/e2e/fixtures/volumes/skiff-repository.json");
        std::fs::write(directory.path().join(MARKER), marker).unwrap();

        assert!(open(directory.path(), "key", true).is_ok());
        assert_eq!(
            password("key", "team_1/data"),
            "bef14126107ea7824a770d34fd2c3587b06538d25ce0ec885622225158e5396c"
        );
    }

    #[test]
    fn a_secret_of_format_1_has_the_key_and_the_location() {
        let fixture = include_str!("../../../../testing/e2e/fixtures/volumes/key-secret.json");
        let Secret { metadata, data, .. } = serde_json::from_str(fixture).unwrap();

        assert_eq!(metadata.namespace.as_deref(), Some(SECRET_NAMESPACE));
        assert_eq!(metadata.name.as_deref(), Some(SECRET));
        assert_eq!(annotation(&metadata, USED_LOCATION), Some("/mnt/backup"));
        assert_eq!(data.unwrap()[SECRET_FIELD].0, b"key");
    }

    #[test]
    fn a_lost_repository_and_that_of_another_key_are_refused() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("backup");

        assert!(open(&directory, "key", true).is_err());
        assert!(!directory.exists(), "an empty repository has taken the place of the lost one");

        open(&directory, "key", false).unwrap();
        assert!(open(&directory, "key", true).is_ok());
        assert!(open(&directory, "other", false).is_err());
    }
}
