//! Tells the measuring of volumes which disks evict pods, and what they are low on.

use std::io;
use std::path::Path;

use local_volumes::local_path::{EvictingDisk, EvictingDisks};
use pod_rules::eviction::Signal;
use pod_rules::volume_usage::{Amount, Disk, DiskName, Resource};

use super::thresholds::Observations;

/// Each disk's signals for bytes and for inodes.
const SIGNALS: [(DiskName, [Signal; 2]); 2] = [
    (DiskName::NodeFs, [Signal::NodeFsAvailable, Signal::NodeFsInodesFree]),
    (DiskName::ImageFs, [Signal::ImageFsAvailable, Signal::ImageFsInodesFree]),
];

/// The devices of the two disks, each of which is looked up once.
#[derive(Default)]
pub(super) struct Devices {
    node_fs: Option<String>,
    image_fs: Option<String>,
}

impl Devices {
    pub fn look_up(&mut self, data_dir: &Path, image_fs: Option<&Path>) -> io::Result<()> {
        for (device, path) in [(&mut self.node_fs, Some(data_dir)), (&mut self.image_fs, image_fs)] {
            if let (None, Some(path)) = (&device, path) {
                *device = Some(host::mount::mount_containing(path)?.device);
            }
        }
        Ok(())
    }

    /// The signals of the disks whose device is chosen.
    pub fn signals_of(&self, is_chosen: impl Fn(&str) -> bool) -> Vec<Signal> {
        let devices = [self.node_fs.as_deref(), self.image_fs.as_deref().or(self.node_fs.as_deref())];
        let chosen = SIGNALS.into_iter().zip(devices).filter(|(_, device)| device.is_some_and(&is_chosen));
        chosen.flat_map(|((_, signals), _)| signals).collect()
    }

    /// `met` has the signals whose threshold was met since DiskPressure began.
    pub fn describe(&self, observations: &Observations, met: &[Signal]) -> EvictingDisks {
        let has_image_fs = self.image_fs.is_some() && self.image_fs != self.node_fs;
        let capacity = |signal| observations.get(&signal).map_or(0, |observation| observation.capacity);

        let mut disks = EvictingDisks::new();
        for (name, [bytes, inodes]) in SIGNALS {
            // On a single disk, the thresholds of imagefs are met first.
            let (name, device) = match name {
                DiskName::ImageFs if has_image_fs => (name, &self.image_fs),
                _ => (DiskName::NodeFs, &self.node_fs),
            };
            let Some(device) = device.clone() else { continue };
            let capacity = Amount { bytes: capacity(bytes), inodes: capacity(inodes) };
            let disk = disks
                .entry(name)
                .or_insert(EvictingDisk { device, state: Disk { capacity, low_on: Vec::new() } });

            for (signal, resource) in [(bytes, Resource::Bytes), (inodes, Resource::Inodes)] {
                if met.contains(&signal) && !disk.state.low_on.contains(&resource) {
                    disk.state.low_on.push(resource);
                }
            }
        }
        disks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_of_imagefs_counts_for_the_disk_that_has_the_images() {
        let low_on = |image_fs: &str| {
            let devices = Devices { node_fs: Some("8:1".to_owned()), image_fs: Some(image_fs.to_owned()) };
            let disks = devices.describe(&Observations::new(), &[Signal::ImageFsInodesFree]);
            Vec::from_iter(disks.into_iter().map(|(name, disk)| (name, disk.state.low_on)))
        };

        assert_eq!(low_on("8:1"), [(DiskName::NodeFs, vec![Resource::Inodes])]);
        assert_eq!(low_on("8:2"), [(DiskName::NodeFs, vec![]), (DiskName::ImageFs, vec![Resource::Inodes])]);
    }
}
