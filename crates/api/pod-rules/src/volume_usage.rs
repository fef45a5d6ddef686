//! What the local-path volumes of a node hold, as its kubelet publishes it in an annotation of the Node.
//!
//! Every write of a Node reaches all who watch it. So a figure is rewritten only when it has changed significantly, and a node
//! without volumes has no annotation.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};
use small_code::StableSort;

use crate::volume_record::Sibling;
use crate::volumes::annotation;

/// The Node annotation with a [`Usage`].
pub const USAGE: &str = "local-path.skiff.dev/usage";
const VERSION: u32 = 1;
/// The limit of the annotation's value, which is enough for about 300 volumes. The smallest are left out.
pub const MAX_BYTES: usize = 32 << 10;
/// A change is significant if it exceeds a twentieth of the figure, and also this much.
const LEAST_CHANGE: Amount = Amount { bytes: 256 << 10, inodes: 100 };

/// The volumes of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Usage {
    version: u32,
    /// The version of the kubelet that wrote it. The annotation outlives a downgrade, after which nothing updates it.
    kubelet: String,
    /// The disks whose pressure evicts pods.
    pub disks: BTreeMap<DiskName, Disk>,
    /// By the name of their PV.
    pub volumes: BTreeMap<String, Volume>,
}

/// A file system as eviction signals name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskName {
    /// That of the kubelet's data directory.
    NodeFs,
    /// That of the images, if it is another one.
    ImageFs,
}

/// A disk whose pressure evicts pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Disk {
    /// What it can hold. It has no inodes if the file system does not limit them.
    pub capacity: Amount,
    /// What it has run low on since the node's DiskPressure began.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub low_on: Vec<Resource>,
}

/// What a disk can run out of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Resource {
    /// Space.
    Bytes,
    /// Files and directories.
    Inodes,
}

/// What one volume has on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Its own directory, unless the node has only copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own: Option<Amount>,
    /// The copies that restores have kept, and those that are being received.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<Amount>,
    /// Its disk, if that is one whose pressure evicts pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskName>,
}

/// Space and inodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amount {
    /// Bytes on the disk, in whole blocks.
    pub bytes: u64,
    /// Inodes.
    pub inodes: u64,
}

impl Amount {
    /// One of its two figures.
    pub fn of(self, resource: Resource) -> u64 {
        match resource {
            Resource::Bytes => self.bytes,
            Resource::Inodes => self.inodes,
        }
    }

    /// The sum, which saturates.
    pub fn plus(self, other: Amount) -> Amount {
        Amount {
            bytes: self.bytes.saturating_add(other.bytes),
            inodes: self.inodes.saturating_add(other.inodes),
        }
    }

    fn is_near(self, other: Amount) -> bool {
        [Resource::Bytes, Resource::Inodes].into_iter().all(|resource| {
            let tolerance = LEAST_CHANGE.of(resource).max(other.of(resource) / 20);
            self.of(resource).abs_diff(other.of(resource)) <= tolerance
        })
    }
}

impl Volume {
    /// Its own directory and its copies.
    pub fn total(&self) -> Amount {
        self.own.unwrap_or_default().plus(self.copies.unwrap_or_default())
    }
}

impl Usage {
    /// The report of a kubelet of this version, without the smallest volumes if it would exceed [`MAX_BYTES`].
    pub fn new(kubelet: &str, disks: BTreeMap<DiskName, Disk>, volumes: BTreeMap<String, Volume>) -> Usage {
        let mut usage =
            Usage { version: VERSION, kubelet: kubelet.to_owned(), disks, volumes: BTreeMap::new() };

        // An inode counts as a block, so that a volume of many empty files is not the first to be left out.
        let weight = |amount: Amount| amount.bytes.max(amount.inodes.saturating_mul(4096));
        let mut by_size = Vec::from_iter(volumes);
        by_size.stable_sort_by_key(|(_, volume)| std::cmp::Reverse(weight(volume.total())));

        let mut length = usage.encode().len();
        for entry in by_size {
            length += serde_json::to_string(&entry).expect("it has no map").len();
            if length > MAX_BYTES {
                break;
            }
            usage.volumes.insert(entry.0, entry.1);
        }
        usage
    }

    /// What the node's current kubelet has published.
    pub fn of(node: &Node) -> Option<Usage> {
        let info = node.status.as_ref()?.node_info.as_ref()?;
        Usage::written_by(node, &info.kubelet_version)
    }

    /// The node's annotation, if a kubelet of this version has written it.
    pub fn written_by(node: &Node, kubelet: &str) -> Option<Usage> {
        let text = annotation(&node.metadata, USAGE).filter(|text| text.len() <= MAX_BYTES)?;
        let usage: Usage = serde_json::from_str(text).ok()?;
        if usage.version == VERSION && usage.kubelet == kubelet { Some(usage) } else { None }
    }

    /// The annotation's value.
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("it has only strings as keys")
    }

    /// This report, but with the published figures wherever they are still near enough.
    pub fn keeping_near_figures(mut self, published: &Usage) -> Usage {
        for (name, disk) in &mut self.disks {
            if let Some(old) = published.disks.get(name)
                && disk.capacity.is_near(old.capacity)
            {
                disk.capacity = old.capacity;
            }
        }

        for (name, volume) in &mut self.volumes {
            let Some(old) = published.volumes.get(name) else { continue };
            for (new, old) in [(&mut volume.own, old.own), (&mut volume.copies, old.copies)] {
                if new.zip(old).is_some_and(|(new, old)| new.is_near(old)) {
                    *new = old;
                }
            }
        }

        // An earlier figure may have more digits.
        Usage::new(&self.kubelet, self.disks, self.volumes)
    }
}

/// What a volume's own directory on this node holds, as last measured.
pub fn used_bytes(node: &Node, volume: &str) -> Option<u64> {
    Some(Usage::of(node)?.volumes.get(volume)?.own?.bytes)
}

/// How a directory counts for its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// As [`Volume::own`].
    Own,
    /// As [`Volume::copies`].
    Copy,
}

/// The PV for which a directory of this name counts. A [`Sibling::Instant`] shares the volume's blocks, and does not count.
pub fn classify(directory: &str) -> Option<(&str, Part)> {
    let (volume, rest) = directory.split_once('_').filter(|(volume, _)| !volume.is_empty())?;
    // Only the volume's own name has a namespace and a PVC, and a namespace may be named like a sibling.
    if rest.contains('_') {
        return Some((volume, Part::Own));
    }

    let is_copy = matches!(Sibling::of(directory, volume), Some(Sibling::Incoming | Sibling::Replaced));
    is_copy.then_some((volume, Part::Copy))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const FORMAT_1: &str = include_str!("../../../testing/e2e/fixtures/node-state/volume-usage.json");
    const KUBELET: &str = "v1.34.0+example";

    fn node(kubelet: &str, usage: &str) -> Node {
        let status = json!({"nodeInfo": {"kubeletVersion": kubelet}});
        serde_json::from_value(json!({"metadata": {"annotations": {USAGE: usage}}, "status": status}))
            .expect("a Node")
    }

    fn holding(bytes: u64, inodes: u64) -> Volume {
        Volume { own: Some(Amount { bytes, inodes }), ..Volume::default() }
    }

    #[test]
    fn format_1_is_read_and_written() {
        let node = node(KUBELET, FORMAT_1);

        assert_eq!(used_bytes(&node, "pvc-1"), Some(300 << 20));
        assert_eq!(used_bytes(&node, "pvc-2"), None, "only a copy is here");
        assert_eq!(Usage::of(&node).expect("valid").encode(), FORMAT_1.trim_end());
    }

    #[test]
    fn a_value_of_another_kubelet_or_format_is_ignored() {
        let later_format = FORMAT_1.replace(r#""version":1"#, r#""version":2"#);
        let oversized = format!("{FORMAT_1}{}", " ".repeat(MAX_BYTES));

        assert_eq!(Usage::of(&node("v1.33.0+earlier", FORMAT_1)), None);
        for value in [later_format.as_str(), &oversized, "{"] {
            assert_eq!(Usage::of(&node(KUBELET, value)), None);
        }
    }

    #[test]
    fn the_smallest_volumes_are_left_out() {
        let mut volumes: BTreeMap<_, _> =
            (0..2000).map(|number| (format!("pvc-{number:036}"), holding(number << 20, 1))).collect();
        volumes.insert("empty-files".to_owned(), holding(0, 1_000_000));
        let usage = Usage::new(KUBELET, BTreeMap::new(), volumes);

        assert!((MAX_BYTES - 1000..=MAX_BYTES).contains(&usage.encode().len()));
        assert!(usage.volumes.contains_key(&format!("pvc-{:036}", 1999)));
        assert!(usage.volumes.contains_key("empty-files"));
    }

    #[test]
    fn only_a_significant_change_is_published() {
        let usage = |volume| Usage::new(KUBELET, BTreeMap::new(), [("pvc-1".to_owned(), volume)].into());
        let is_published = |old, new| usage(new).keeping_near_figures(&usage(old)) != usage(old);

        assert!(!is_published(holding(100 << 20, 10), holding(104 << 20, 50)));
        assert!(!is_published(holding(4096, 1), holding(40960, 9)));
        assert!(is_published(holding(100 << 20, 10), holding(106 << 20, 10)));
        assert!(is_published(holding(100 << 20, 10), holding(4096, 10)));
        assert!(is_published(holding(4096, 10), holding(4096, 500)));
        assert!(is_published(holding(4096, 1), Volume::default()));
    }

    #[test]
    fn directories_count_as_the_volume_or_a_copy() {
        assert_eq!(classify("pvc-1_default_db"), Some(("pvc-1", Part::Own)));
        assert_eq!(classify("pvc-1_replaced-a_db"), Some(("pvc-1", Part::Own)));
        assert_eq!(classify("pvc-1_replaced-a"), Some(("pvc-1", Part::Copy)));
        assert_eq!(classify("pvc-1_incoming-a"), Some(("pvc-1", Part::Copy)));
        for other in ["pvc-1_instant-a", "lost+found", "my_files", "_a_b"] {
            assert_eq!(classify(other), None, "{other}");
        }
    }
}
