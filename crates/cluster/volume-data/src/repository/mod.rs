//! The cluster's repository: a restic repository for each PVC, at `NAMESPACE_UID/PVC`, with a password of its own.
//!
//! The passwords derive from one key, which is a Secret and therefore in every snapshot. A marker at the top names that key. It
//! tells this cluster's repository from another's, and from an empty mount point. Sealed snapshots of the cluster lie beside it.

mod gateway;
mod snapshots;

use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::{Api, Context};
use backup::repository::{Location, Store};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use pod_rules::volumes::annotation;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

pub use self::gateway::{Access, Gateway};
pub use self::snapshots::{Maintenance, Snapshot, tags};
use crate::protocol::blocking;

const SECRET: &str = "skiff-volume-backup";
const SECRET_NAMESPACE: &str = "kube-system";
const SECRET_FIELD: &str = "key";
/// The Secret's annotation with the location at which the marker has been seen.
const USED_LOCATION: &str = "volume.skiff.dev/repository";

const MARKER: &str = "skiff-repository.json";
const MARKER_VERSION: u64 = 1;
const MAX_MARKER_BYTES: u64 = 4 << 10;

fn secrets(context: &Context) -> Api<Secret> {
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

/// The repository, checked to be this cluster's.
pub struct Repository {
    store: Arc<Store>,
    key: String,
}

/// One PVC's part of it.
#[derive(Clone)]
pub struct ClaimRepository {
    store: Arc<Store>,
    directory: String,
    pub password: String,
}

impl Repository {
    /// `may_create` allows a location that has never been used. `server` names this machine in errors.
    pub async fn open(
        context: &Context,
        location: &Location,
        server: &str,
        may_create: bool,
    ) -> Result<Repository> {
        let secret = secrets(context).get_opt(SECRET).await?.with_context(|| {
            format!("the Secret {SECRET_NAMESPACE}/{SECRET} with the backups' key does not exist; restore it, or restart the server for a new key")
        })?;
        let key = secret.data.as_ref().and_then(|data| data.get(SECRET_FIELD));
        let key =
            key.map(|key| String::from_utf8_lossy(&key.0).trim().to_owned()).filter(|key| !key.is_empty());
        let key = key
            .with_context(|| format!("the Secret {SECRET_NAMESPACE}/{SECRET} has no field {SECRET_FIELD}"))?;

        let name = location.name();
        let used_at = annotation(&secret.metadata, USED_LOCATION).map(str::to_owned);
        let was_used = used_at.as_ref() == Some(&name);
        let check = MarkerCheck { key_id: key_id(&key), server: server.to_owned(), used_at, may_create };
        let location = location.clone();
        let store = blocking(move || check.open(&location)).await?;

        if !was_used {
            secrets(context)
                .merge(SECRET, json!({"metadata": {"annotations": {USED_LOCATION: name}}}))
                .await?;
        }
        Ok(Repository { store: Arc::new(store), key })
    }

    /// Its files.
    pub fn store(&self) -> Arc<Store> {
        self.store.clone()
    }

    /// Names its key without revealing it.
    pub fn key_id(&self) -> String {
        key_id(&self.key)
    }

    /// A namespace that is created again may be another team's, so its UID is a part of the path.
    pub fn of_claim(&self, namespace: &str, namespace_uid: &str, claim: &str) -> ClaimRepository {
        let directory = format!("{namespace}_{namespace_uid}/{claim}");
        ClaimRepository { store: self.store.clone(), password: password(&self.key, &directory), directory }
    }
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
    may_create: bool,
}

impl MarkerCheck {
    fn open(&self, location: &Location) -> Result<Store> {
        let store = location.open()?;
        let name = location.name();
        let Some(size) = store.size(MARKER)? else {
            self.create(&store, &name)?;
            return Ok(store);
        };

        let text =
            if size == 0 { Default::default() } else { store.read(MARKER, 0..size.min(MAX_MARKER_BYTES))? };
        let marker: Value = serde_json::from_slice(&text).with_context(|| {
            format!("{name}/{MARKER} is damaged; remove it and the annotation {USED_LOCATION} of the Secret {SECRET}")
        })?;
        ensure!(marker["version"] == MARKER_VERSION, "the repository {name} needs a later Skiff");
        ensure!(
            marker["keyId"] == self.key_id,
            "the repository {name} has another key than this cluster. Restore a snapshot of its cluster, put its key into the \
             Secret {SECRET_NAMESPACE}/{SECRET}, or choose another repository"
        );
        Ok(store)
    }

    fn create(&self, store: &Store, name: &str) -> Result<()> {
        if let Some(used_at) = &self.used_at {
            let remedy = if used_at == name {
                "Mount its disk; several servers must share the directory".to_owned()
            } else {
                format!("The backups are at {used_at}; correct --volume-backup-repository, or copy them")
            };
            bail!(
                "server {} does not find the repository at {name}. {remedy}. To start an empty one, run: kubectl annotate \
                 secret {SECRET} -n {SECRET_NAMESPACE} {USED_LOCATION}-",
                self.server
            );
        }
        ensure!(
            self.may_create,
            "server {} finds no repository at {name}; the first backup creates it",
            self.server
        );

        store.create()?;
        store.write(MARKER, json!({"version": MARKER_VERSION, "keyId": self.key_id}).to_string().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(directory: &std::path::Path, key: &str, was_used: bool) -> Result<Store> {
        let used_at = was_used.then(|| "/mnt/backup".to_owned());
        let check = MarkerCheck { key_id: key_id(key), server: "a".to_owned(), used_at, may_create: true };
        check.open(&Location::Directory(directory.to_owned()))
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
