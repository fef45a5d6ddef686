//! Measures the directories of local-path volumes, and publishes what they hold in an annotation of the Node.
//!
//! `survey` decides what to read and when, and is pure. Each read has a thread, for which nothing waits: a disk that hangs keeps
//! its last figures, and holds up no other.

mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::DirEntryExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api_client::informer::Informer;
use api_client::{Api, Context, ObjectKey};
use api_machinery::VERSION;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use node_files::paths::Paths;
use offload::PathExt;
use pod_rules::path_pattern::OWNERS_DIRECTORY;
use pod_rules::volume_usage::{self, Amount, DiskName, USAGE, Usage};
use pod_rules::volumes::annotation;
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior};

use self::survey::{Listing, Measurement, Survey};

/// How soon a new or replaced directory is noticed.
const LISTING_INTERVAL: Duration = Duration::from_secs(10);
/// The results that arrive within this time are published together.
const PUBLISHING_DELAY: Duration = Duration::from_millis(100);
/// The most directories that are measured in one parent.
const MAX_DIRECTORIES: usize = 10_000;

/// The disks whose pressure evicts pods, as the eviction manager sees them.
pub type EvictingDisks = BTreeMap<DiskName, EvictingDisk>;

/// A disk as the eviction manager last saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvictingDisk {
    /// As in the mount table, where the subvolumes of one btrfs have the same.
    pub device: String,
    /// Its capacity and levels.
    pub state: volume_usage::Disk,
}

/// The directories that hold volumes. A `nodePath` may hold other data too, so it has the PVs that this node created there.
type Parents = BTreeMap<PathBuf, Option<BTreeSet<String>>>;

enum Finished {
    Listing(PathBuf, io::Result<Listing>),
    Measurement(PathBuf, io::Result<Measurement>),
}

/// Measures this node's local-path volumes, and publishes their usage.
pub struct UsagePublisher {
    /// The node's client and tasks.
    pub context: Context,
    /// Watches this Node.
    pub own_node: Informer<Node>,
    /// Its name.
    pub node_name: String,
    /// The node's files.
    pub paths: Paths,
    /// What the eviction manager sees.
    pub disks: watch::Receiver<EvictingDisks>,
}

impl UsagePublisher {
    /// Runs until shutdown.
    pub async fn run(mut self) {
        // Earlier, it could not say which disk a volume is on.
        if self.disks.changed().await.is_err() {
            return;
        }

        let mut survey = Survey::default();
        survey.set_disks(self.disks.borrow().clone());
        // It holds at most one result for each read that is running.
        let (results, mut finished) = mpsc::unbounded_channel();
        let mut ticks = tokio::time::interval(LISTING_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut publish_at = None;

        // Until its parents are known, an empty survey would pass for a node without volumes.
        let mut has_parents = false;
        loop {
            tokio::select! {
                _ = ticks.tick() => match self.start_listings(&mut survey, &results) {
                    Ok(()) => has_parents = true,
                    Err(error) => tracing::warn!(%error, "failed to read the records of nodePath volumes"),
                },
                Ok(()) = self.disks.changed() => {
                    if survey.set_disks(self.disks.borrow().clone()) {
                        ticks.reset_immediately();
                    }
                }
                Some(result) = finished.recv() => record(&mut survey, result),
                () = tokio::time::sleep_until(publish_at.unwrap_or_else(Instant::now)), if publish_at.is_some() => {
                    publish_at = None;
                    if let Err(error) = self.publish(&survey).await {
                        tracing::warn!(%error, "failed to publish the usage of local-path volumes; retrying");
                    }
                    continue;
                }
            }

            for directory in survey.start_measurements(Instant::now()) {
                start(&results, move || {
                    let measurement = measure(&directory);
                    Finished::Measurement(directory, measurement)
                });
            }
            if has_parents {
                publish_at.get_or_insert(Instant::now() + PUBLISHING_DELAY);
            }
        }
    }

    fn start_listings(
        &self,
        survey: &mut Survey,
        results: &mpsc::UnboundedSender<Finished>,
    ) -> io::Result<()> {
        let mut parents = parents(&self.paths)?;
        for parent in survey.start_listings(&Vec::from_iter(parents.keys().cloned())) {
            let volumes = parents.remove(&parent).flatten();
            start(results, move || {
                let listing = list(&parent, volumes.as_ref());
                Finished::Listing(parent, listing)
            });
        }
        Ok(())
    }

    async fn publish(&self, survey: &Survey) -> anyhow::Result<()> {
        let Some(node) = self.own_node.get(&ObjectKey::new("", &self.node_name)) else { return Ok(()) };
        let published = Usage::written_by(&node, VERSION);
        let value = survey.report(VERSION, published.as_ref()).as_ref().map(Usage::encode);
        if value.as_deref() == annotation(&node.metadata, USAGE) {
            return Ok(());
        }

        let patch = json!({"metadata": {"uid": node.metadata.uid, "annotations": {USAGE: value}}});
        Api::<Node>::all(self.context.client.clone())
            .patch(&self.node_name, &PatchParams::default(), &Patch::Merge(patch))
            .await?;
        Ok(())
    }
}

fn start(results: &mpsc::UnboundedSender<Finished>, read: impl FnOnce() -> Finished + Send + 'static) {
    let results = results.clone();
    // The read goes on without its handle. Sending fails only after shutdown.
    drop(small_code::spawn_blocking(move || results.send(read()).is_ok()));
}

fn record(survey: &mut Survey, result: Finished) {
    match result {
        Finished::Listing(parent, listing) => {
            if let Err(error) = &listing
                && !survey.is_unlistable(&parent)
            {
                tracing::warn!(directory = %parent.display(), %error, "failed to list local-path volumes");
            }
            survey.finish_listing(&parent, listing.ok(), Instant::now());
        }
        Finished::Measurement(directory, measurement) => {
            // One that is missing has just been removed or renamed.
            if let Err(error) = &measurement
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(directory = %directory.display(), %error, "failed to measure a local-path volume");
            }
            survey.finish_measurement(&directory, measurement.ok(), Instant::now());
        }
    }
}

/// Reads only the agent's own directory.
fn parents(paths: &Paths) -> io::Result<Parents> {
    let mut parents = Parents::new();
    for storage in paths.all_storage_dirs() {
        parents.insert(storage, None);
    }

    for base in super::directories::all_bases(paths)? {
        parents.insert(base.join(OWNERS_DIRECTORY), None);
    }

    for link in node_files::files::list(&paths.node_path_links())? {
        let directory = match offload::fs::read_link(&link) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            directory => directory?,
        };
        if let Some(parent) = directory.parent()
            && let Some((volume, _)) =
                directory.file_name().and_then(|name| volume_usage::classify(name.to_str()?))
            && let Some(volumes) = parents.entry(parent.to_owned()).or_insert(Some(BTreeSet::new()))
        {
            volumes.insert(volume.to_owned());
        }
    }
    Ok(parents)
}

/// Does not look into the directories, one of which may be a mount that hangs.
fn list(parent: &Path, volumes: Option<&BTreeSet<String>>) -> io::Result<Listing> {
    let entries = match offload::fs::read_dir(parent) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Listing::new()),
        entries => entries?,
    };

    let mut listing = Listing::new();
    for entry in entries {
        let entry = entry?;
        let Ok(name) = entry.file_name().into_string() else { continue };
        let Some((volume, _)) = volume_usage::classify(&name) else { continue };
        let is_volume = parent.ends_with(OWNERS_DIRECTORY) || entry.file_type()?.is_dir();
        if volumes.is_none_or(|volumes| volumes.contains(volume)) && is_volume {
            listing.insert(name, entry.ino());
        }
        if listing.len() == MAX_DIRECTORIES {
            break;
        }
    }
    Ok(listing)
}

fn measure(directory: &Path) -> io::Result<Measurement> {
    // A volume of a `pathPattern` is listed by its record, which is a link to it.
    let used = host::files::disk_usage::taken(&directory.real_path()?)?;
    // These fail if it has gone meanwhile, when the walk may have found only a part.
    let device = host::mount::mount_containing(directory)?.device;
    let real_path = directory.real_path()?;
    Ok(Measurement { amount: Amount { bytes: used.bytes, inodes: used.inodes }, device, real_path })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_found_in_storage_directories_and_among_other_data() {
        let root = tempfile::tempdir().expect("a directory");
        let paths = Paths::under(&root.path().join("data"));
        let node_path = root.path().join("disk");
        for name in ["pvc-1_shop_db", "pvc-1_instant-a", "lost+found"] {
            std::fs::create_dir_all(paths.storage_dir().join(name)).expect("created");
        }
        for name in ["pvc-2_shop_files", "pvc-2_replaced-a", "holiday_2020_photos"] {
            std::fs::create_dir_all(node_path.join(name)).expect("created");
        }
        std::os::unix::fs::symlink("/usr", paths.storage_dir().join("pvc-3_shop_link")).expect("linked");
        std::fs::create_dir_all(paths.node_path_links()).expect("created");
        let link = paths.node_path_links().join("pvc-2_shop_files");
        std::os::unix::fs::symlink(node_path.join("pvc-2_shop_files"), link).expect("linked");

        let mut found = Vec::new();
        for (parent, volumes) in parents(&paths).expect("readable") {
            found.extend(list(&parent, volumes.as_ref()).expect("readable").into_keys());
        }

        assert_eq!(found, ["pvc-1_shop_db", "pvc-2_replaced-a", "pvc-2_shop_files"]);
    }
}
