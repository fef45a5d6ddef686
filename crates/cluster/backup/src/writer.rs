//! Which cluster writes to the volume repository. Its key does not tell, since every restored copy has that too.
//!
//! A file in the repository names the writer, and counts its visits. The cluster keeps the same count in its store, below a key
//! that no snapshot has. So a restored cluster only reads, and of two copies of one disk the second to come stops.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use store::Txn;
use tokio::sync::Mutex;

use crate::identity;
use crate::repository::Store;
use crate::support::block_on;

const KEY: &str = "/skiff/cluster/volume-repository";
const FILE: &str = "skiff-writer.json";
const FORMAT: u32 = 1;
const MAX_FILE_BYTES: u64 = 4 << 10;

/// What a cluster is to its repository. One that was never restored has none until it first writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Role {
    /// It writes, and has counted this many visits.
    Writer(u64),
    /// It was restored, and the original may be running.
    Copy,
    /// It was restored over the only server of the cluster with this ID, which has therefore ended.
    SuccessorOf(String),
    /// An administrator has said that it replaces the original.
    Replacement,
}

#[derive(Serialize, Deserialize)]
struct StoredRole {
    format: u32,
    role: Role,
}

impl Role {
    /// The entry of the store.
    pub(crate) fn to_entry(&self) -> (Arc<str>, Bytes) {
        let stored = StoredRole { format: FORMAT, role: self.clone() };
        (KEY.into(), serde_json::to_vec(&stored).expect("it has no map").into())
    }
}

/// The contents of [`FILE`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Holder {
    format: u32,
    cluster: String,
    /// For messages.
    server: String,
    visits: u64,
}

/// Why a cluster only reads its repository.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this cluster only reads the volume repository, and takes no backups: {0}. In a rehearsal, leave it so. If this cluster \
     replaces the other, run: skiff volume take-over"
)]
pub struct ReadOnly(Rival);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum Rival {
    #[error("it was restored from a snapshot, and the original may still be running")]
    Original,
    #[error("another cluster, on server {0:?}, writes to it")]
    Cluster(String),
    #[error("a copy of this cluster's disk, on server {0:?}, has written to it")]
    Twin(String),
    #[error("its file {FILE}, which names the cluster that writes to it, is damaged")]
    Unknown,
}

/// `is_new` if the repository is about to be created.
fn check(role: Option<&Role>, cluster: &str, holder: Option<&Holder>, is_new: bool) -> Result<(), Rival> {
    match (role, holder) {
        (Some(Role::Replacement), _) => Ok(()),
        (Some(Role::Writer(own)), Some(holder)) if holder.cluster == cluster && holder.visits > *own => {
            Err(Rival::Twin(holder.server.clone()))
        }
        (_, Some(holder)) if holder.cluster == cluster => Ok(()),
        (Some(Role::SuccessorOf(ended)), Some(holder)) if holder.cluster == *ended => Ok(()),
        (Some(Role::Copy | Role::SuccessorOf(_)), None) if is_new => Ok(()),
        // Stored data: 0.5 leaves no file, so the lack of one does not show that nobody writes.
        (Some(Role::Copy | Role::SuccessorOf(_)), _) => Err(Rival::Original),
        (_, Some(holder)) if holder.cluster.is_empty() => Err(Rival::Unknown),
        (_, Some(holder)) => Err(Rival::Cluster(holder.server.clone())),
        (_, None) => Ok(()),
    }
}

/// A damaged file names no cluster.
fn read_holder(repository: &Store) -> Result<Option<Holder>> {
    let Some(text) = repository.read_whole(FILE, MAX_FILE_BYTES)? else { return Ok(None) };
    let holder: Holder = serde_json::from_slice(&text).unwrap_or_default();
    ensure!(holder.format <= FORMAT, "{FILE} of the repository needs a later Skiff");
    Ok(Some(holder))
}

/// A running cluster as the writer of a repository. All but [`Self::cluster`] blocks.
#[derive(Clone)]
pub struct RepositoryWriter {
    store: Arc<dyn store::Store>,
    server: String,
    /// The file and the role change together.
    turn: Arc<Mutex<()>>,
}

impl RepositoryWriter {
    /// `server` is this machine's name.
    pub fn new(store: Arc<dyn store::Store>, server: String) -> Self {
        Self { store, server, turn: Arc::default() }
    }

    /// The cluster's ID, which a restored copy does not share.
    pub async fn cluster(&self) -> Result<String> {
        identity::cluster_id(&*self.store).await
    }

    /// Whether the cluster may write. Changes nothing.
    pub fn check(&self, repository: &Store) -> Result<Result<(), ReadOnly>> {
        let _turn = self.turn.blocking_lock();
        let (role, holder) = (self.read_role()?, read_holder(repository)?);
        Ok(check(role.as_ref(), &block_on(self.cluster())?, holder.as_ref(), false).map_err(ReadOnly))
    }

    /// Counts a visit before the cluster writes, or fails with [`ReadOnly`]. `is_new` if the repository has no files yet.
    pub fn enter(&self, repository: &Store, is_new: bool) -> Result<()> {
        let _turn = self.turn.blocking_lock();
        let (role, holder) = (self.read_role()?, read_holder(repository)?);
        let cluster = block_on(self.cluster())?;
        check(role.as_ref(), &cluster, holder.as_ref(), is_new).map_err(ReadOnly)?;

        let (Some(Role::Writer(own)), Some(holder)) = (role, &holder) else {
            return self.become_writer(repository, cluster, holder.as_ref());
        };

        // The store first, or a crash would leave the count of a twin.
        let visits = own.max(holder.visits + 1);
        self.save_role(&Role::Writer(visits))?;
        // A full repository must still be pruned.
        if let Err(error) = self.write_holder(repository, cluster, visits) {
            tracing::warn!(error = format!("{error:#}"), "failed to count a visit to the volume repository");
        }
        Ok(())
    }

    /// Makes the cluster the writer, whichever was. That one only reads from then on.
    pub fn take_over(&self, repository: &Store) -> Result<()> {
        let _turn = self.turn.blocking_lock();
        self.become_writer(repository, block_on(self.cluster())?, read_holder(repository)?.as_ref())
    }

    fn become_writer(&self, repository: &Store, cluster: String, holder: Option<&Holder>) -> Result<()> {
        let visits = holder.map_or(0, |holder| holder.visits.saturating_add(1));
        self.write_holder(repository, cluster, visits)?;
        self.save_role(&Role::Writer(visits))
    }

    fn write_holder(&self, repository: &Store, cluster: String, visits: u64) -> Result<()> {
        let holder = Holder { format: FORMAT, cluster, server: self.server.clone(), visits };
        repository.write(FILE, serde_json::to_vec(&holder)?.into())
    }

    fn read_role(&self) -> Result<Option<Role>> {
        let Some(item) = block_on(self.store.get(KEY)).with_context(|| format!("cannot read {KEY}"))? else {
            return Ok(None);
        };
        let stored: Option<StoredRole> = serde_json::from_slice(&item.value).ok();
        // In doubt it only reads, and an administrator can take over.
        Ok(Some(stored.filter(|stored| stored.format == FORMAT).map_or(Role::Copy, |stored| stored.role)))
    }

    fn save_role(&self, role: &Role) -> Result<()> {
        let (key, value) = role.to_entry();
        block_on(self.store.commit(Txn::new().put(key, value)))
            .map(drop)
            .with_context(|| format!("cannot store {KEY}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn cluster(directory: &std::path::Path, name: &str, role: Option<Role>) -> RepositoryWriter {
        let data_dir = directory.join(name);
        std::fs::create_dir(&data_dir).expect("a directory");
        let datastore =
            datastore::DatastoreFlags::default().open(Some(&data_dir), "").await.expect("a store");
        if let Some((key, value)) = role.map(|role| role.to_entry()) {
            datastore.store().commit(Txn::new().put(key, value)).await.expect("written");
        }
        RepositoryWriter::new(datastore.store(), name.to_owned())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_copy_reads_until_it_takes_over_and_then_the_original_does() {
        let directory = tempfile::tempdir().expect("a directory");
        let repository = Store::Directory(directory.path().to_owned());
        let original = cluster(directory.path(), "original", None).await;
        let copy = cluster(directory.path(), "spare", Some(Role::Copy)).await;

        let story = move || {
            let refusal = |writer: &RepositoryWriter| {
                writer
                    .enter(&repository, false)
                    .err()
                    .map(|error| error.downcast::<ReadOnly>().expect("typed").0)
            };
            assert_eq!(refusal(&copy), Some(Rival::Original), "0.5 may be writing");
            assert_eq!([&original, &original].map(refusal), [None, None]);
            assert_eq!(refusal(&copy), Some(Rival::Original));

            copy.take_over(&repository).expect("taken over");
            assert_eq!(refusal(&original), Some(Rival::Cluster("spare".to_owned())));
            assert_eq!([&copy, &copy].map(refusal), [None, None]);
        };
        tokio::task::spawn_blocking(story).await.expect("no panic");
    }

    #[test]
    fn only_the_cluster_that_the_file_names_or_its_successor_writes() {
        let fixture = include_str!("../../../testing/e2e/fixtures/volumes/skiff-writer.json");
        let holder: Holder = serde_json::from_str(fixture).expect("format 1");
        assert_eq!(serde_json::to_string(&holder).expect("JSON"), fixture.trim());

        let writer = "00112233aabbccdd";
        for (role, cluster, may_write) in [
            (Some(Role::Writer(7)), writer, true),
            (Some(Role::Writer(9)), writer, true),
            (Some(Role::Writer(6)), writer, false),
            (None, "new", false),
            (Some(Role::Copy), "new", false),
            (Some(Role::SuccessorOf(writer.to_owned())), "new", true),
            (Some(Role::SuccessorOf("a rehearsal".to_owned())), "new", false),
            (Some(Role::Replacement), "new", true),
        ] {
            assert_eq!(check(role.as_ref(), cluster, Some(&holder), false).is_ok(), may_write, "{role:?}");
        }
    }

    #[test]
    fn format_1_of_a_role_is_in_no_snapshot() {
        let (key, value) = Role::Writer(7).to_entry();
        assert_eq!(value, r#"{"format":1,"role":{"writer":7}}"#);
        assert!(!store::scan::is_cluster_key(&key));
    }
}
