//! What is known of the volumes' directories, and which of them to read next. Pure.
//!
//! A read that has not returned is never repeated, so a disk that hangs holds only a few threads.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use pod_rules::volume_usage::{self, Amount, Part, Usage, Volume};
use small_code::{CollectBTree, StableSort};
use tokio::time::Instant;

use super::EvictingDisks;

/// The interval for a small directory grows from the first to the second, since a new one is soon filled.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
const USUAL_INTERVAL: Duration = Duration::from_secs(55);
/// The ratio of rest to walking, which keeps the cost of huge trees small.
const REST_FACTOR: u32 = 200;
const REST_FACTOR_UNDER_PRESSURE: u32 = 10;
/// The directories of a parent are walked one at a time, but one that takes longer than this holds up the others no further.
const SLOW_WALK: Duration = Duration::from_secs(5);
const MAX_WALKS_PER_PARENT: usize = 4;

/// The inodes of a parent's directories, by name. Another inode means that a directory was renamed into place.
pub(super) type Listing = BTreeMap<String, u64>;

#[derive(Clone, Debug)]
pub(super) struct Measurement {
    pub amount: Amount,
    pub device: String,
    /// An earlier storage directory may be a symlink to the current one.
    pub real_path: PathBuf,
}

#[derive(Default)]
pub(super) struct Survey {
    disks: EvictingDisks,
    parents: BTreeMap<PathBuf, Parent>,
    listings: BTreeSet<PathBuf>,
    /// The walks that are running, by directory.
    walks: BTreeMap<PathBuf, Walk>,
}

#[derive(Default)]
struct Parent {
    contents: Contents,
    directories: BTreeMap<String, Directory>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Contents {
    #[default]
    NotListedYet,
    Listed,
    Unlistable,
}

struct Walk {
    started: Instant,
    inode: u64,
}

struct Directory {
    inode: u64,
    first_seen: Instant,
    /// Whether it is to be walked without a rest.
    is_urgent: bool,
    /// When its last walk ended, and how long that took.
    last_walk: Option<(Instant, Duration)>,
    measurement: Option<Measurement>,
}

impl Directory {
    fn cost(&self) -> Duration {
        self.last_walk.map_or(Duration::ZERO, |(_, cost)| cost)
    }
}

impl Survey {
    /// Returns whether a shortage has begun or ended. The volumes on that disk are then measured at once.
    pub fn set_disks(&mut self, disks: EvictingDisks) -> bool {
        let mut has_changed = false;
        for (name, disk) in &disks {
            let was_low_on = self.disks.get(name).map_or(&[][..], |old| &old.state.low_on);
            if was_low_on == disk.state.low_on {
                continue;
            }

            has_changed = true;
            for directory in self.parents.values_mut().flat_map(|parent| parent.directories.values_mut()) {
                directory.is_urgent |=
                    directory.measurement.as_ref().is_none_or(|last| last.device == disk.device);
            }
        }
        self.disks = disks;
        has_changed
    }

    /// Takes the current parents, and returns those to list now.
    pub fn start_listings(&mut self, parents: &[PathBuf]) -> Vec<PathBuf> {
        self.parents.retain(|path, _| parents.contains(path));

        let mut started = Vec::new();
        for path in parents {
            self.parents.entry(path.clone()).or_default();
            if self.listings.insert(path.clone()) {
                started.push(path.clone());
            }
        }
        started
    }

    pub fn is_unlistable(&self, parent: &Path) -> bool {
        self.parents.get(parent).is_some_and(|parent| parent.contents == Contents::Unlistable)
    }

    /// `listing` is `None` after a failure.
    pub fn finish_listing(&mut self, path: &Path, listing: Option<Listing>, now: Instant) {
        self.listings.remove(path);
        let Some(parent) = self.parents.get_mut(path) else { return };
        parent.contents = if listing.is_some() { Contents::Listed } else { Contents::Unlistable };

        let listing = listing.unwrap_or_default();
        parent.directories.retain(|name, directory| listing.get(name) == Some(&directory.inode));
        for (name, inode) in listing {
            let new =
                Directory { inode, first_seen: now, is_urgent: true, last_walk: None, measurement: None };
            parent.directories.entry(name).or_insert(new);
        }
    }

    /// Returns the directories to walk now.
    pub fn start_measurements(&mut self, now: Instant) -> Vec<PathBuf> {
        let mut started = Vec::new();
        for path in Vec::from_iter(self.parents.keys().cloned()) {
            let Some(name) = self.next_directory(&path, now) else { continue };
            let directory = self.parents.get_mut(&path).and_then(|parent| parent.directories.get_mut(&name));
            let directory = directory.expect("it was just chosen");

            directory.is_urgent = false;
            self.walks.insert(path.join(&name), Walk { started: now, inode: directory.inode });
            started.push(path.join(name));
        }
        started
    }

    fn next_directory(&self, path: &Path, now: Instant) -> Option<String> {
        let running = Vec::from_iter(self.walks.iter().filter(|(walked, _)| walked.parent() == Some(path)));
        if running.len() >= MAX_WALKS_PER_PARENT
            || running.iter().any(|(_, walk)| now < walk.started + SLOW_WALK)
        {
            return None;
        }

        let directories = &self.parents.get(path)?.directories;
        let total_cost: Duration = directories.values().map(Directory::cost).sum();
        let count = u32::try_from(directories.len()).unwrap_or(u32::MAX);
        let is_due = |directory: &Directory| {
            // All of them together get the time that one would, yet a cheap one does not wait for a costly one.
            let shared_cost = directory.cost().saturating_mul(count).min(total_cost);
            let rested =
                directory.last_walk.map(|(ended, _)| ended + self.rest(directory, shared_cost, ended));
            directory.is_urgent || rested.is_none_or(|rested| rested <= now)
        };

        let mut due = Vec::from_iter(directories.iter().filter(|(_, directory)| is_due(directory)));
        due.stable_sort_by_key(|(_, directory)| (!directory.is_urgent, directory.cost()));
        let (name, _) = due.into_iter().find(|(name, _)| !self.walks.contains_key(&path.join(name)))?;
        Some(name.clone())
    }

    fn rest(&self, directory: &Directory, cost: Duration, walked_at: Instant) -> Duration {
        let device = directory.measurement.as_ref().map(|last| &last.device);
        if self.disks.values().any(|disk| Some(&disk.device) == device && !disk.state.low_on.is_empty()) {
            return MIN_INTERVAL.max(cost * REST_FACTOR_UNDER_PRESSURE);
        }

        let age = walked_at - directory.first_seen;
        age.clamp(MIN_INTERVAL, USUAL_INTERVAL).max(cost * REST_FACTOR)
    }

    /// `measurement` is `None` after a failure.
    pub fn finish_measurement(&mut self, path: &Path, measurement: Option<Measurement>, now: Instant) {
        let Some(walk) = self.walks.remove(path) else { return };
        if let Some(parent) = path.parent().and_then(|parent| self.parents.get_mut(parent))
            && let Some(directory) =
                path.file_name().and_then(|name| parent.directories.get_mut(name.to_str()?))
            && directory.inode == walk.inode
        {
            directory.last_walk = Some((now, now - walk.started));
            directory.measurement = measurement;
        }
    }

    /// What to publish; nothing without volumes. A volume keeps its published figures until it has been measured.
    pub fn report(&self, kubelet: &str, published: Option<&Usage>) -> Option<Usage> {
        let mut volumes = BTreeMap::<String, Volume>::new();
        let mut unmeasured = BTreeSet::new();
        let mut counted = BTreeSet::new();
        for (volume, part, directory) in self.directories() {
            match &directory.measurement {
                Some(measurement) if counted.insert(&measurement.real_path) => {
                    self.add(volumes.entry(volume.to_owned()).or_default(), part, measurement);
                }
                None if directory.last_walk.is_none() => {
                    unmeasured.insert(volume);
                }
                _ => {}
            }
        }

        let may_have_others = self.parents.values().any(|parent| parent.contents == Contents::NotListedYet);
        for (name, old) in published.iter().flat_map(|published| &published.volumes) {
            if unmeasured.contains(name.as_str()) || (may_have_others && !volumes.contains_key(name)) {
                volumes.insert(name.clone(), *old);
            }
        }
        if volumes.is_empty() {
            return None;
        }

        let disks = self.disks.iter().map(|(name, disk)| (*name, disk.state.clone())).collect_btree();
        let usage = Usage::new(kubelet, disks, volumes);
        Some(match published {
            Some(published) => usage.keeping_near_figures(published),
            None => usage,
        })
    }

    /// With their volumes. The copies come last.
    fn directories(&self) -> Vec<(&str, Part, &Directory)> {
        let mut all = Vec::new();
        // Backwards, so that the record of a `pathPattern`, which names the right PV, comes before its base directory.
        for (name, directory) in self.parents.values().rev().flat_map(|parent| &parent.directories) {
            all.extend(volume_usage::classify(name).map(|(volume, part)| (volume, part, directory)));
        }
        all.stable_sort_by_key(|(_, part, _)| *part == Part::Copy);
        all
    }

    fn add(&self, volume: &mut Volume, part: Part, measurement: &Measurement) {
        let disk =
            self.disks.iter().find(|(_, disk)| disk.device == measurement.device).map(|(name, _)| *name);
        // Copies on another disk than the volume's must not count for that one.
        if *volume != Volume::default() && volume.disk != disk {
            return;
        }

        volume.disk = disk;
        let sum = if part == Part::Own { &mut volume.own } else { &mut volume.copies };
        *sum = Some(sum.unwrap_or_default().plus(measurement.amount));
    }
}

#[cfg(test)]
mod tests {
    use pod_rules::volume_usage::{Disk, DiskName, Resource};

    use super::super::EvictingDisk;
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A survey with a clock. `/storage` is on the node's disk, and `/nas` is not.
    struct Node {
        survey: Survey,
        now: Instant,
    }

    fn disks(low_on: &[Resource]) -> EvictingDisks {
        let state = Disk { low_on: low_on.to_vec(), ..Disk::default() };
        [(DiskName::NodeFs, EvictingDisk { device: "/storage".to_owned(), state })].into()
    }

    impl Node {
        fn new() -> Node {
            let mut survey = Survey::default();
            survey.set_disks(disks(&[]));
            survey.start_listings(&["/nas".into(), "/storage".into()]);
            Node { survey, now: Instant::now() }
        }

        fn list(&mut self, parent: &str, directories: &[(&str, u64)]) {
            let listing = directories.iter().map(|(name, inode)| (name.to_string(), *inode)).collect();
            self.survey.finish_listing(Path::new(parent), Some(listing), self.now);
        }

        fn walks_after(&mut self, seconds: u64) -> Vec<String> {
            self.now += Duration::from_secs(seconds);
            self.survey.start_measurements(self.now).iter().map(|path| path.display().to_string()).collect()
        }

        fn finish(&mut self, directory: &str, bytes: u64) {
            let path = Path::new(directory);
            let device = path.parent().expect("a parent").display().to_string();
            let measurement =
                Measurement { amount: Amount { bytes, inodes: 1 }, device, real_path: path.into() };
            self.survey.finish_measurement(path, Some(measurement), self.now);
        }

        fn measure_all(&mut self, bytes: u64) {
            while let started = self.walks_after(0)
                && !started.is_empty()
            {
                for directory in started {
                    self.finish(&directory, bytes);
                }
            }
        }

        fn report(&self, published: Option<&Usage>) -> Usage {
            self.survey.report("v1", published).expect("it has volumes")
        }
    }

    #[test]
    fn copies_are_kept_apart_and_the_disk_is_recorded() {
        let mut node = Node::new();
        node.list(
            "/storage",
            &[("a_shop_db", 1), ("a_replaced-1", 2), ("a_incoming-2", 3), ("b_incoming-3", 4)],
        );
        node.list("/nas", &[("c_shop_files", 1), ("a_replaced-0", 2)]);
        node.measure_all(MIB);

        let amount = |count| Some(Amount { bytes: count * MIB, inodes: count });
        let disk = Some(DiskName::NodeFs);
        let volumes = node.report(None).volumes;
        assert_eq!(volumes["a"], Volume { own: amount(1), copies: amount(2), disk });
        assert_eq!(volumes["b"], Volume { own: None, copies: amount(1), disk });
        assert_eq!(volumes["c"], Volume { own: amount(1), copies: None, disk: None });
    }

    #[test]
    fn a_huge_tree_rests_until_it_is_replaced_or_its_disk_runs_low() {
        let mut node = Node::new();
        node.list("/storage", &[("a_shop_db", 1)]);
        node.list("/nas", &[("c_shop_files", 1)]);
        assert_eq!(node.walks_after(0).len(), 2);
        assert!(node.walks_after(30).is_empty());
        node.finish("/storage/a_shop_db", MIB);
        node.finish("/nas/c_shop_files", MIB);

        assert!(node.walks_after(3000).is_empty(), "30 s of walking earn 100 minutes of rest");

        assert!(node.survey.set_disks(disks(&[Resource::Inodes])));
        assert_eq!(node.walks_after(0), ["/storage/a_shop_db"]);

        node.list("/nas", &[("c_shop_files", 2)]);
        assert_eq!(node.walks_after(0), ["/nas/c_shop_files"]);
    }

    #[test]
    fn a_small_volume_is_measured_often_at_first_and_then_every_minute() {
        let mut node = Node::new();
        node.list("/storage", &[("a_shop_db", 1)]);

        let mut measured_at = Vec::new();
        for tick in 0..=20 {
            if !node.walks_after(if tick == 0 { 0 } else { 10 }).is_empty() {
                node.finish("/storage/a_shop_db", MIB);
                measured_at.push(tick * 10);
            }
        }
        assert_eq!(measured_at, [0, 10, 20, 40, 80, 140, 200]);
    }

    #[test]
    fn reads_that_hang_are_not_repeated_and_hold_up_no_other_disk() {
        let mut node = Node::new();
        assert!(node.survey.start_listings(&["/nas".into(), "/storage".into()]).is_empty());

        let names = ["a_x_y", "b_x_y", "c_x_y", "d_x_y", "e_x_y", "f_x_y"];
        node.list("/nas", &names.map(|name| (name, 1)));
        let hanging = Vec::from_iter((0..100).flat_map(|_| node.walks_after(10)));
        assert_eq!(hanging, ["/nas/a_x_y", "/nas/b_x_y", "/nas/c_x_y", "/nas/d_x_y"]);

        node.list("/storage", &[("g_x_y", 1)]);
        node.measure_all(MIB);
        assert_eq!(Vec::from_iter(node.report(None).volumes.into_keys()), ["g"]);
    }

    #[test]
    fn a_restart_keeps_the_figures_until_it_has_new_ones() {
        let mut earlier = Node::new();
        earlier.list("/storage", &[("a_shop_db", 1)]);
        earlier.measure_all(100 * MIB);
        let published = earlier.report(None);

        let mut node = Node::new();
        assert_eq!(node.report(Some(&published)), published, "nothing is listed");
        node.list("/nas", &[]);
        node.list("/storage", &[("a_shop_db", 1)]);
        assert_eq!(node.report(Some(&published)), published, "nothing is measured");
        node.measure_all(101 * MIB);
        assert_eq!(node.report(Some(&published)), published, "the change is small");

        node.list("/storage", &[]);
        assert_eq!(node.survey.report("v1", Some(&published)), None);
    }
}
