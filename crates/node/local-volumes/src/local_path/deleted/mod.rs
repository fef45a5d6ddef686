//! Keeps the files of deleted volumes for seven days, or until their disk needs the space (ADR 51).
//!
//! `shelf` has the layout on the disk, `space` decides when a disk is low, `purger` erases, and `publisher` tells the API. Age is
//! the time for which a kubelet has run since the deletion, so no wall clock can shorten it.

mod publisher;
mod purger;
mod shelf;
mod space;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_client::Context;
use api_client::events::{EventType, Recorder, node_reference};
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume};
use offload::{IoMutex, Mutex, PathExt};
use pod_rules::deleted_volumes::DeletedVolume;
use pod_rules::local_path;
use pod_rules::path_pattern::PATTERN_PATH;
use pod_rules::volume_record::{Owner, Sibling};
use pod_rules::volume_usage::{DiskName, Resource};
use pod_rules::volumes;
use tokio::sync::watch;
use tokio::time::Instant;

use self::shelf::{Entry, Record};
pub use self::space::Limits;
use node_files::paths::Paths;

use self::space::{Roles, Verdict};
use super::patterns::PatternPath;
use super::{EvictingDisks, directories, quota};
use crate::volume_inventory;

/// For how long after the start a base directory that has not been read may have something to purge.
const FIRST_SCAN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an entry may lack its files. Nodes may share a base directory, and one node may know it by two paths, so another may be
/// about to rename them there.
const CREATION_TIMEOUT: Duration = Duration::from_mins(10);

/// The deleted volumes of this node. What is not async blocks.
pub struct DeletedVolumes {
    context: Context,
    paths: Paths,
    events: Recorder,
    /// What events are about.
    node: ObjectReference,
    limits: Limits,
    started: Instant,
    state: Mutex<State>,
    /// Follows each change of the state.
    changed: watch::Sender<()>,
    /// The eviction manager writes this.
    pub disks: watch::Sender<EvictingDisks>,
}

#[derive(Default)]
struct State {
    bases: BTreeMap<PathBuf, Base>,
    /// By ID.
    kept: BTreeMap<String, Kept>,
    /// The IDs whose purge has succeeded, until that is published.
    purged: BTreeSet<String>,
}

#[derive(Default)]
struct Base {
    /// As in the mount table; `None` until it has been read.
    device: Option<String>,
    /// Whether its disk was not mounted when it was last read.
    lacks_disk: bool,
    /// The IDs of the entries without files, and when each was first seen so.
    unfilled: BTreeMap<String, Instant>,
    /// Held while an entry is created, given back or condemned. It is not held for as long as erasing or measuring takes.
    lock: Arc<IoMutex<()>>,
}

#[derive(Clone)]
struct Kept {
    base: PathBuf,
    record: Record,
    /// When the record's age was right.
    counted: Instant,
    stage: Stage,
    /// Whether a purge has failed since the base directory was last read. Until then, it is not tried again.
    is_stuck: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Intact,
    /// An administrator has asked for its purge.
    Unwanted,
    /// A purge has begun.
    Condemned(Cause),
}

/// Why an entry is purged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// It never got its files, or has given them back.
    Empty,
    /// An earlier kubelet began the purge.
    Unfinished,
    Requested,
    Expired,
    Low(Resource),
}

impl Kept {
    fn age(&self, now: Instant) -> Duration {
        Duration::from_secs(self.record.volume.kept_seconds).saturating_add(now - self.counted)
    }

    fn entry(&self) -> Entry {
        Entry::new(&self.base, &self.record.volume.id)
    }
}

impl State {
    fn device_of(&self, base: &Path) -> Option<&str> {
        self.bases.get(base)?.device.as_deref()
    }

    /// What a purge could remove from a disk.
    fn purgeable_on<'a>(&'a self, device: &'a str) -> impl Iterator<Item = &'a Kept> {
        self.kept.values().filter(move |kept| !kept.is_stuck && self.device_of(&kept.base) == Some(device))
    }

    fn bytes_on(&self, device: &str) -> u64 {
        self.purgeable_on(device).filter_map(|kept| kept.record.volume.bytes).fold(0, u64::saturating_add)
    }
}

/// What is recorded about a directory of this PV, but for its ID and its time.
fn describe(volume: &PersistentVolume, is_copy: bool, pattern_path: Option<String>) -> DeletedVolume {
    let spec = volume.spec.clone().unwrap_or_default();
    let claim = spec.claim_ref.unwrap_or_default();
    let capacity = spec.capacity.and_then(|mut capacity| capacity.remove("storage")).unwrap_or_default().0;
    let smaller = Owner::of(volume).and_then(|owner| owner.smaller_request);
    DeletedVolume {
        node: volumes::annotation(&volume.metadata, local_path::NODE).unwrap_or_default().to_owned(),
        volume: volume.metadata.name.clone().unwrap_or_default(),
        namespace: claim.namespace.unwrap_or_default(),
        namespace_uid: Owner::of(volume).map(|owner| owner.namespace_uid).unwrap_or_default(),
        claim: claim.name.unwrap_or_default(),
        is_copy,
        class: volumes::class_of_volume(volume).to_owned(),
        smaller_request: smaller
            .filter(|smaller| smaller.capacity == capacity)
            .map(|smaller| smaller.requested),
        capacity,
        access_modes: spec.access_modes.unwrap_or_default(),
        is_host_path: spec.host_path.is_some(),
        is_size_enforced: local_path::is_size_enforced(volume),
        pattern_path,
        revision: volume.metadata.resource_version.as_deref().and_then(|version| version.parse().ok()),
        ..DeletedVolume::default()
    }
}

/// The base directory that keeps `directory`. A rename cannot leave a mount.
fn choose_base(volume: &PersistentVolume, directory: &Path) -> io::Result<PathBuf> {
    let parent = directory.parent().ok_or(io::ErrorKind::InvalidInput)?;

    // It may be a copy beside the path of a pattern, and the PV may have left that since.
    let chosen_name =
        volumes::annotation(&volume.metadata, PATTERN_PATH).and_then(|path| path.rsplit('/').next());
    let chosen = parent.join(chosen_name.unwrap_or_default());
    let Some(pattern) = PatternPath::of(volume, &chosen) else { return Ok(parent.to_owned()) };

    let is_same_mount =
        host::mount::mount_containing(parent)?.at == host::mount::mount_containing(pattern.base)?.at;
    Ok(if is_same_mount { pattern.base } else { parent }.to_owned())
}

impl DeletedVolumes {
    /// Reads nothing yet. Events are recorded about the Node `node_name`.
    pub fn new(
        context: Context,
        node_name: &str,
        paths: Paths,
        events: Recorder,
        limits: Limits,
    ) -> Arc<Self> {
        Arc::new(Self {
            context,
            paths,
            events,
            node: node_reference(node_name),
            limits,
            started: Instant::now(),
            state: Mutex::default(),
            changed: watch::Sender::default(),
            disks: watch::Sender::default(),
        })
    }

    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changed.send_replace(());
        result
    }

    fn lock_of(&self, base: &Path) -> Arc<IoMutex<()>> {
        self.state.lock().bases.entry(base.to_owned()).or_default().lock.clone()
    }

    /// Takes a directory of this PV away, if it exists. It is kept, unless it is an ephemeral volume or an unfinished copy.
    pub fn put_away(&self, volume: &PersistentVolume, directory: &Path, is_copy: bool) -> io::Result<()> {
        volume_inventory::forget(&self.paths, directory)?;

        let name = directory.file_name().unwrap_or_default().to_string_lossy();
        let sibling = Sibling::of(&name, volume.metadata.name.as_deref().unwrap_or_default());
        let is_unfinished = is_copy && matches!(sibling, Some(Sibling::Incoming | Sibling::Instant));
        if is_unfinished || Owner::of(volume).is_some_and(|owner| owner.is_ephemeral) {
            return quota::erase(directory);
        }
        if !crate::local_path::exists(directory)? {
            return Ok(());
        }

        let base = &choose_base(volume, directory)?;
        let has_pattern = !is_copy && PatternPath::of(volume, directory).is_some();
        let relative = directory.strip_prefix(base).map_err(io::Error::other)?.to_string_lossy();
        let described = describe(volume, is_copy, has_pattern.then(|| relative.into_owned()));

        match self.keep(base, directory, described.clone()) {
            // Deleting a volume is how a user gets out of a full disk. It would be purged at once anyway.
            Err(error) if error.kind() == io::ErrorKind::StorageFull && self.is_last_resort(base)? => {
                quota::erase(directory)?;
                self.report_purge(&described, EventType::Warning, "at once, because its disk is full");
                Ok(())
            }
            kept => kept,
        }
    }

    fn keep(&self, base: &Path, directory: &Path, mut volume: DeletedVolume) -> io::Result<()> {
        // The sequence numbers of earlier runs must be known.
        self.scan(base)?;
        directories::record_base(&self.paths, base)?;

        let lock = self.lock_of(base);
        let _held = lock.lock();
        // The volume controller may have had it taken away meanwhile.
        if !crate::local_path::exists(directory)? {
            return Ok(());
        }

        volume.id = self.context.entropy.suffix(shelf::ID_LENGTH);
        volume.deleted = Some(self.context.clock.now());
        let last = self.state.lock().kept.values().map(|kept| kept.record.sequence).max();
        let record = Record::new(last.unwrap_or(0).saturating_add(1), volume);
        Entry::create(base, &record, directory)?;

        let id = record.volume.id.clone();
        tracing::info!(directory = %directory.display(), id, "keeping the files of a deleted volume for seven days");
        let kept = Kept {
            base: base.to_owned(),
            record,
            counted: Instant::now(),
            stage: Stage::Intact,
            is_stuck: false,
        };
        self.update(|state| state.kept.insert(id, kept));
        Ok(())
    }

    /// Whether the disk of `base` is low, and has no older volume to purge.
    fn is_last_resort(&self, base: &Path) -> io::Result<bool> {
        let device = host::mount::mount_containing(base)?.device;
        let is_low = matches!(self.evaluate(base, &device)?, Verdict::Low(_));
        let is_whole = |kept: &Kept| !matches!(kept.stage, Stage::Condemned(_));
        Ok(is_low && !self.state.lock().purgeable_on(&device).any(is_whole))
    }

    fn evaluate(&self, base: &Path, device: &str) -> io::Result<Verdict> {
        let roles = {
            let disks = self.disks.borrow();
            let node_fs = disks.get(&DiskName::NodeFs);
            let image_fs = disks.get(&DiskName::ImageFs).or(node_fs);
            Roles {
                is_node_fs: node_fs.is_some_and(|disk| disk.device == device),
                is_image_fs: image_fs.is_some_and(|disk| disk.device == device),
            }
        };

        let disk = host::system::disk(base)?;
        Ok(self.limits.evaluate(&disk, roles))
    }

    /// Brings the state up to date with a base directory, whose disk may have come or gone.
    fn scan(&self, base: &Path) -> io::Result<()> {
        let lock = self.lock_of(base);
        let _held = lock.lock();
        let ids = shelf::list(base)?;
        let device =
            if base.is_present() { host::mount::mount_containing(base)?.device } else { String::new() };

        let lacks_disk = self.paths.known_mounts().find_missing(base)?.is_some();

        let earlier = self.state.lock().bases.get(base).map(|base| base.unfilled.clone()).unwrap_or_default();
        let mut unfilled = BTreeMap::new();
        let mut found = Vec::new();
        for id in &ids {
            if self.state.lock().kept.contains_key(id) {
                continue;
            }
            let entry = Entry::new(base, id);
            let (record, stage) = if entry.has_data()? {
                (entry.read_record(), Stage::Intact)
            } else if entry.is_condemned()? {
                (entry.read_record(), Stage::Condemned(Cause::Unfinished))
            } else {
                let since = earlier.get(id).copied().unwrap_or_else(Instant::now);
                if since.elapsed() < CREATION_TIMEOUT {
                    unfilled.insert(id.clone(), since);
                    continue;
                }
                (
                    Record::new(0, DeletedVolume { id: id.clone(), ..DeletedVolume::default() }),
                    Stage::Condemned(Cause::Empty),
                )
            };
            found.push((
                id.clone(),
                Kept { base: base.to_owned(), record, counted: Instant::now(), stage, is_stuck: false },
            ));
        }

        self.update(|state| {
            state.kept.retain(|id, kept| kept.base != base || ids.binary_search(id).is_ok());
            state.kept.values_mut().filter(|kept| kept.base == base).for_each(|kept| kept.is_stuck = false);
            state.kept.extend(found);

            let base = state.bases.entry(base.to_owned()).or_default();
            base.device = Some(device);
            base.lacks_disk = lacks_disk;
            base.unfilled = unfilled;
        });
        Ok(())
    }

    /// The deleted volume with this ID, or else the latest that was this PV; and its base directory.
    pub fn find(&self, volume: &str, id: Option<&str>) -> Option<(DeletedVolume, PathBuf)> {
        let is_wanted = |found: &DeletedVolume| match id {
            Some(id) => found.id == id,
            None => found.volume == volume && !found.is_copy,
        };

        let state = self.state.lock();
        let candidates =
            state.kept.values().filter(|kept| kept.stage == Stage::Intact && is_wanted(&kept.record.volume));
        let latest = candidates.max_by_key(|kept| kept.record.sequence)?;
        Some((latest.record.volume.clone(), latest.base.clone()))
    }

    /// Makes a deleted volume's files the directory `path` of this PV.
    pub fn give_back(&self, id: &str, volume: &PersistentVolume, path: &Path) -> io::Result<()> {
        let purged = || io::Error::other("its files have been purged");
        let (_, base) = self.find("", Some(id)).ok_or_else(purged)?;
        let lock = self.lock_of(&base);
        let _held = lock.lock();
        self.find("", Some(id)).ok_or_else(purged)?;

        let entry = Entry::new(&base, id);
        super::put_in_place(&self.paths, volume, &entry.data(), path)?;
        self.update(|state| state.kept.remove(id));
        entry.erase()
    }

    /// Whether a purge frees space on this device when that is low. Does not block.
    pub fn may_free(&self, device: &str) -> bool {
        let state = self.state.lock();
        let has_unread = state.bases.values().any(|base| base.device.is_none());
        (has_unread && self.started.elapsed() < FIRST_SCAN_TIMEOUT)
            || state.purgeable_on(device).next().is_some()
    }

    /// What purges would free on the disk of `path`.
    pub fn bytes_beside(&self, path: &Path) -> io::Result<u64> {
        let device = host::mount::mount_containing(path)?.device;
        Ok(self.state.lock().bytes_on(&device))
    }

    /// Only for files that are gone.
    fn report_purge(&self, volume: &DeletedVolume, kind: EventType, when: &str) {
        let note = format!("Purged {} {when}", describe_files(volume));
        tracing::info!("{note}");
        self.events.event(&self.node, kind, "DeletedVolumePurged", note);
    }
}

fn describe_files(volume: &DeletedVolume) -> String {
    let DeletedVolume { namespace, claim, volume: name, is_copy, .. } = volume;
    let what = if *is_copy { "an earlier copy" } else { "the files" };
    format!("{what} of the deleted volume {name} of PVC {namespace}/{claim}")
}
