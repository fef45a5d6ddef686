//! Decides when a disk can no longer afford its deleted volumes. Pure.

use std::time::Duration;

use host::system::Disk;
use pod_rules::eviction::{Signal, Threshold};
use pod_rules::volume_usage::{Amount, Resource};

/// The fastest writer that is noticed in time, per second.
const FASTEST_WRITER: Amount = Amount { bytes: 1 << 30, inodes: 100_000 };
const MIN_INTERVAL: Duration = Duration::from_millis(100);
const MAX_INTERVAL: Duration = Duration::from_secs(10);

/// The levels at which the kubelet acts on a disk.
#[derive(Clone, Debug, Default)]
pub struct Limits {
    /// The eviction thresholds.
    pub thresholds: Vec<Threshold>,
}

/// What else a disk holds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Roles {
    pub is_node_fs: bool,
    pub is_image_fs: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Low(Resource),
    /// It cannot become low within this time.
    EnoughFor(Duration),
}

/// What stays free above a threshold, for the writes that go on during a purge.
fn margin(resource: Resource, capacity: u64) -> u64 {
    match resource {
        Resource::Bytes => (capacity / 20).clamp((capacity / 4).min(64 << 20), 4 << 30),
        Resource::Inodes => (capacity / 20).min(100_000),
    }
}

impl Limits {
    /// The highest level at which pods are evicted for this resource.
    fn eviction_level(&self, roles: Roles, resource: Resource, capacity: u64) -> u64 {
        let applies = |signal| match (signal, resource) {
            (Signal::NodeFsAvailable, Resource::Bytes) | (Signal::NodeFsInodesFree, Resource::Inodes) => {
                roles.is_node_fs
            }
            (Signal::ImageFsAvailable, Resource::Bytes) | (Signal::ImageFsInodesFree, Resource::Inodes) => {
                roles.is_image_fs
            }
            _ => false,
        };

        let thresholds = self.thresholds.iter().filter(|threshold| applies(threshold.signal));
        let levels =
            thresholds.map(|one| one.amount.resolve(capacity).saturating_add(one.reclaim.resolve(capacity)));
        levels.max().unwrap_or(0)
    }

    /// The collection of unused images sets in earlier, and does not count: unlike these files, they can be pulled again.
    pub(super) fn evaluate(&self, disk: &Disk, roles: Roles) -> Verdict {
        let bytes = disk.total.saturating_sub(disk.reserved);
        let mut interval = MAX_INTERVAL;
        for (resource, capacity, available) in
            [(Resource::Bytes, bytes, disk.available), (Resource::Inodes, disk.inodes, disk.inodes_free)]
        {
            // Some file systems report no inode limit.
            if capacity == 0 {
                continue;
            }

            let floor =
                self.eviction_level(roles, resource, capacity).saturating_add(margin(resource, capacity));
            let Some(spare) = available.checked_sub(floor) else { return Verdict::Low(resource) };
            interval = interval.min(Duration::from_millis(spare / (FASTEST_WRITER.of(resource) / 1000)));
        }
        Verdict::EnoughFor(interval.max(MIN_INTERVAL))
    }
}

#[cfg(test)]
mod tests {
    use pod_rules::eviction::{EvictionFields, EvictionSettings};

    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn a_disk_is_low_before_pods_would_be_evicted_or_a_write_would_fail() {
        let settings =
            EvictionSettings::new(&EvictionFields { is_in_agent: true, ..EvictionFields::default() });
        let limits = Limits { thresholds: settings.expect("valid").thresholds };
        let (system, other) = (Roles { is_node_fs: true, is_image_fs: true }, Roles::default());
        let enough = |seconds| Verdict::EnoughFor(Duration::from_secs(seconds));

        // The free GiB of 100, and the free inodes of 100 million.
        for (roles, free, inodes_free, expected) in [
            (system, 50, 50_000_000, enough(10)),
            (system, 8, 50_000_000, Verdict::Low(Resource::Bytes)),
            (system, 50, 5_050_000, Verdict::Low(Resource::Inodes)),
            (system, 14, 50_000_000, enough(5)),
            (other, 8, 5_050_000, enough(4)),
            (other, 4, 50_000_000, Verdict::EnoughFor(MIN_INTERVAL)),
            (other, 3, 50_000_000, Verdict::Low(Resource::Bytes)),
            (other, 50, 1000, Verdict::Low(Resource::Inodes)),
        ] {
            let disk = Disk {
                total: 150 * GIB,
                reserved: 50 * GIB,
                available: free * GIB,
                inodes: 100_000_000,
                inodes_free,
            };
            assert_eq!(limits.evaluate(&disk, roles), expected, "{roles:?} {free} {inodes_free}");
        }
    }
}
