//! The snapshots in the volume repository. They hold the key of its backups, so it needs only the passphrase for a recovery.
//!
//! They are called `cluster-ID-NUMBER`. The number is the time, unless an earlier snapshot has a higher one, so no clock decides
//! which is the latest.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use api_machinery::clock::Clock;
use api_machinery::cron::Schedule;
use datastore::Datastore;
use jiff::Timestamp;
use small_code::StableSort;

use crate::archive::Header;
use crate::flags::ScheduleFlags;
use crate::repository::{ListedFile, Store};
use crate::save::Installation;
use crate::source::OpenStore;

/// No namespace has this directory, since theirs have an underscore.
const DIRECTORY: &str = "cluster-snapshots";
const PREFIX: &str = "cluster-";
/// Stands for the newest one in `skiff snapshot`.
pub(crate) const LATEST: &str = "latest-in-repository";
const SECONDS_PER_DAY: i64 = 24 * 60 * 60;

/// A snapshot in the repository.
pub(crate) struct Entry {
    pub(crate) name: String,
    pub(crate) size: u64,
    number: i64,
}

pub(crate) fn path_of(name: &str) -> String {
    format!("{DIRECTORY}/{name}")
}

fn number_in(name: &str) -> Option<i64> {
    name.strip_prefix(PREFIX)?.rsplit_once('-')?.1.parse().ok()
}

/// Whether a snapshot in the repository can have this name.
pub(crate) fn is_name(name: &str) -> bool {
    number_in(name).is_some()
}

/// The newest first.
pub(crate) fn list(repository: &Store) -> Result<Vec<Entry>> {
    let mut entries = Vec::new();
    for ListedFile { name, size, .. } in repository.list(DIRECTORY)? {
        if let Some(number) = number_in(&name) {
            entries.push(Entry { name, size, number });
        }
    }

    entries.stable_sort_by_key(|entry| std::cmp::Reverse(entry.number));
    Ok(entries)
}

/// The names beyond the newest `retention`, and beyond the newest of each of that many days. Any user can cause a snapshot by a
/// backup, and must not push out yesterday's. `snapshots` has the newest first.
fn expired(snapshots: Vec<(String, Header)>, retention: usize) -> Vec<String> {
    let mut days = BTreeSet::new();
    let mut expired = Vec::new();
    for (position, (name, header)) in snapshots.into_iter().enumerate() {
        let is_last_of_day =
            days.len() < retention && days.insert(header.created.div_euclid(SECONDS_PER_DAY));
        if retention > 0 && position >= retention && !is_last_of_day {
            expired.push(name);
        }
    }
    expired
}

/// A snapshot that was saved in the repository.
#[derive(Clone, Debug)]
pub struct RepositorySnapshot {
    name: String,
    size: u64,
    /// Whether its Secrets need an EncryptionConfiguration that it does not have.
    pub needs_providers: bool,
}

impl RepositorySnapshot {
    /// Whether the repository still has it. Blocks.
    pub fn is_in(&self, repository: &Store) -> Result<bool> {
        Ok(repository.size(&path_of(&self.name))? == Some(self.size))
    }
}

/// Saves a running server's snapshots in the repository. The caller has checked that this is the cluster's. All of this blocks.
#[derive(Clone)]
pub struct RepositorySnapshots {
    installation: Installation,
    store: OpenStore,
    /// When one is due without a backup. `None` if scheduled snapshots are disabled.
    pub schedule: Option<Schedule>,
}

impl RepositorySnapshots {
    /// `None` without a passphrase, unless the user has chosen plain text.
    pub fn new(installation: Installation, flags: &ScheduleFlags, datastore: &Datastore) -> Option<Self> {
        if !installation.may_leave_machine() {
            return None;
        }
        Some(Self { installation, store: OpenStore::new(datastore), schedule: flags.schedule().cloned() })
    }

    /// When the newest snapshot was taken, unless there is none that can be read.
    pub fn newest_time(repository: &Store) -> Result<Option<Timestamp>> {
        let Some(newest) = list(repository)?.into_iter().next() else { return Ok(None) };
        let header = repository.read_header(&path_of(&newest.name))?;
        Ok(header.and_then(|header| Timestamp::from_second(header.created).ok()))
    }

    /// Saves one. On its way to S3 it is written to `work_dir`.
    pub fn save(&self, repository: &Store, work_dir: &Path) -> Result<RepositorySnapshot> {
        repository.check_capacity(&self.installation.data_dir)?;
        self.installation.refresh_record(&self.store);

        let after_newest = list(repository)?.first().map_or(0, |newest| newest.number.saturating_add(1));
        let number = Clock::system().now().as_second().max(after_newest);
        let cluster = self.installation.cluster_id().unwrap_or_else(|| "unknown".to_owned());
        let name = format!("{PREFIX}{cluster}-{number}");

        let saved = match repository {
            Store::Directory(root) => {
                crate::repository::require_root(root)?;
                self.installation.save_from_store(&root.join(path_of(&name)), &self.store)?
            }
            Store::S3(bucket) => {
                let saved = self.installation.save_from_store(&work_dir.join(&name), &self.store)?;
                let uploaded = bucket.upload(&path_of(&name), &saved.path);
                let removed = offload::fs::remove_file(&saved.path);
                uploaded?;
                removed.with_context(|| format!("cannot remove {}", saved.path.display()))?;
                saved
            }
        };

        // A sealed one has that file among its server's settings.
        let needs_providers =
            saved.contents.provider_encrypted > 0 && !self.installation.storage.has_passphrase();
        let snapshot = RepositorySnapshot { name, size: saved.size, needs_providers };
        ensure!(snapshot.is_in(repository)?, "the repository has not kept {}", snapshot.name);
        tracing::info!(
            name = snapshot.name,
            contents = saved.summary,
            "saved a snapshot in the volume repository"
        );
        Ok(snapshot)
    }

    /// Applies the retention to this cluster's snapshots.
    pub fn prune(&self, repository: &Store) -> Result<()> {
        let retention = self.installation.storage.etcd_snapshot_retention;
        let Some(cluster) = self.installation.cluster_id() else { return Ok(()) };
        if retention == 0 {
            return Ok(());
        }

        let own_prefix = format!("{PREFIX}{cluster}-");
        let mut own = Vec::new();
        for Entry { name, .. } in
            list(repository)?.into_iter().filter(|entry| entry.name.starts_with(&own_prefix))
        {
            if let Some(header) = repository.read_header(&path_of(&name))?
                && header.cluster.as_ref() == Some(&cluster)
            {
                own.push((name, header));
            }
        }

        for name in expired(own, retention) {
            repository.delete(&path_of(&name))?;
            tracing::info!(name, "removed an old snapshot from the volume repository");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_snapshots_of_one_day_do_not_push_out_those_of_earlier_days() {
        let snapshots = [("a", 9), ("b", 9), ("c", 9), ("d", 8), ("e", 8), ("f", 7)].map(|(name, day)| {
            let mut header = Header::new(1, "node", None, &Clock::system());
            header.created = day * SECONDS_PER_DAY;
            (name.to_owned(), header)
        });

        assert_eq!(expired(snapshots.to_vec(), 2), ["c", "e", "f"]);
        assert_eq!(expired(snapshots.to_vec(), 1), ["b", "c", "d", "e", "f"]);
        assert_eq!(expired(snapshots.to_vec(), 0), [""; 0]);
    }

    #[test]
    fn names_of_format_1_are_listed_by_their_numbers() {
        let directory = tempfile::tempdir().expect("a directory");
        for name in ["cluster-bb-9", "cluster-aa-10", ".cluster-aa-11.skiff-partial", "notes-12"] {
            pki::write_private(&directory.path().join("cluster-snapshots").join(name), b"").expect("written");
        }

        let entries = list(&Store::Directory(directory.path().to_owned())).expect("listed");
        assert_eq!(
            Vec::from_iter(entries.iter().map(|entry| &entry.name)),
            ["cluster-aa-10", "cluster-bb-9"]
        );
    }
}
