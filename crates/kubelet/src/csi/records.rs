//! Where CSI volumes are staged and published, and the records in the pods' directories from which they are unpublished.

use std::io;
use std::path::{Path, PathBuf};

use pod_rules::attachments;
use serde::{Deserialize, Serialize};
use small_code::StableSort;

use crate::paths::Paths;

const VOLUMES_DIR: &str = "volumes/kubernetes.io~csi";
const MOUNT_DIR: &str = "mount";
const RECORD_FILE: &str = "vol_data.json";
const PLUGIN_DIR: &str = "plugins/kubernetes.io/csi";
/// Below [`PLUGIN_DIR`]. Some drivers recognise a block volume by upstream's path.
const BLOCK_PUBLISH_DIR: &str = "volumeDevices/publish";
const BLOCK_STAGING_DIR: &str = "volumeDevices/staging";

/// The on-disk record of one volume of one pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct VolumeRecord {
    pub driver_name: String,
    pub volume_handle: String,
    /// An inline volume, which lives as long as its pod.
    pub ephemeral: bool,
    /// `volumeMode: Block`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub block: bool,
    /// The PVC's capacity when this node last mounted or expanded the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capacity_bytes: Option<i64>,
}

impl VolumeRecord {
    /// Its name in the Node's `volumesInUse`.
    pub fn unique_name(&self) -> String {
        attachments::volume(&self.driver_name, &self.volume_handle)
    }
}

/// A volume of a pod, whose driver may have been called.
#[derive(Clone, Debug)]
pub(super) struct PodVolume {
    pub uid: String,
    /// The name of the PersistentVolume, or of the inline volume.
    pub name: String,
    pub record: VolumeRecord,
}

impl PodVolume {
    /// The volume that is published at `target`. Never touches `target` itself, which may be a hung mount.
    pub fn at(paths: &Paths, target: &Path) -> Option<Self> {
        let below = |directory: PathBuf| target.strip_prefix(directory).ok()?.to_str();
        let (uid, name) = match below(paths.agent_dir().join(PLUGIN_DIR).join(BLOCK_PUBLISH_DIR)) {
            Some(below) => below.split_once('/').map(|(name, uid)| (uid, name))?,
            None => (below(paths.pods_dir())?.split_once('/')?.0, target.parent()?.file_name()?.to_str()?),
        };
        Self::read(paths, uid, name).ok()?.filter(|volume| volume.target(paths) == target)
    }

    /// `None` without a record: the driver was not called yet.
    fn read(paths: &Paths, uid: &str, name: &str) -> io::Result<Option<Self>> {
        let mut volume = Self { uid: uid.to_owned(), name: name.to_owned(), record: VolumeRecord::default() };
        match std::fs::read(volume.directory(paths).join(RECORD_FILE)) {
            Ok(text) => volume.record = serde_json::from_slice(&text)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        }
        Ok(Some(volume))
    }

    pub fn write(&self, paths: &Paths) -> io::Result<()> {
        let directory = self.directory(paths);
        host::files::make_dir(&directory, 0o750)?;
        host::files::write_atomic(&directory.join(RECORD_FILE), &serde_json::to_vec(&self.record)?, 0o600)
    }

    pub fn remove(&self, paths: &Paths) -> io::Result<()> {
        std::fs::remove_file(self.directory(paths).join(RECORD_FILE))
    }

    fn directory(&self, paths: &Paths) -> PathBuf {
        paths.pod_dir(&self.uid).join(VOLUMES_DIR).join(&self.name)
    }

    /// Where the driver publishes the volume: a directory, or for a block volume a file.
    pub fn target(&self, paths: &Paths) -> PathBuf {
        if self.record.block {
            return paths
                .agent_dir()
                .join(PLUGIN_DIR)
                .join(BLOCK_PUBLISH_DIR)
                .join(&self.name)
                .join(&self.uid);
        }
        self.directory(paths).join(MOUNT_DIR)
    }

    /// The directory that exists from before the volume is staged until after it is unstaged.
    pub fn staging_dir(&self, paths: &Paths) -> PathBuf {
        let plugin = paths.agent_dir().join(PLUGIN_DIR);
        if self.record.block {
            return plugin.join(BLOCK_STAGING_DIR).join(&self.name);
        }
        plugin.join(&self.record.driver_name).join(attachments::digest(&[&self.record.volume_handle]))
    }

    /// Where the driver stages the volume.
    pub fn staging_target(&self, paths: &Paths) -> PathBuf {
        let directory = self.staging_dir(paths);
        if self.record.block { directory } else { directory.join("globalmount") }
    }
}

/// The names in a directory.
fn entries(directory: &Path) -> io::Result<Vec<String>> {
    match std::fs::read_dir(directory) {
        // A stray file among the pod directories has no volumes.
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
    }
}

/// The CSI volumes of one pod.
pub(super) fn of_pod(paths: &Paths, uid: &str) -> io::Result<Vec<PodVolume>> {
    let names = entries(&paths.pod_dir(uid).join(VOLUMES_DIR))?;
    names.iter().filter_map(|name| PodVolume::read(paths, uid, name).transpose()).collect()
}

/// The persistent CSI volumes of all pods.
pub(super) fn persistent(paths: &Paths) -> io::Result<Vec<PodVolume>> {
    let mut found = Vec::new();
    for uid in entries(&paths.pods_dir())? {
        found.extend(of_pod(paths, &uid)?.into_iter().filter(|volume| !volume.record.ephemeral));
    }
    Ok(found)
}

/// The volumes for the Node's `volumesInUse`, which must not be detached.
pub(crate) fn in_use(paths: &Paths) -> io::Result<Vec<String>> {
    let mut found: Vec<_> = persistent(paths)?.iter().map(|volume| volume.record.unique_name()).collect();
    found.stable_sort();
    found.dedup();
    Ok(found)
}

/// Whether CSI drivers publish volumes at such a path.
pub(crate) fn is_target(paths: &Paths, path: &Path) -> bool {
    path.starts_with(paths.agent_dir().join(PLUGIN_DIR).join(BLOCK_PUBLISH_DIR))
        || (path.starts_with(paths.pods_dir()) && path.ends_with(MOUNT_DIR))
}

/// Whether tearing a pod down may need a CSI driver.
pub(crate) fn has_volumes(paths: &Paths, uid: &str) -> bool {
    paths.pod_dir(uid).join(VOLUMES_DIR).exists()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn records_of_the_first_release_are_read_and_volumes_are_found_by_their_targets() {
        let data = tempfile::tempdir().unwrap();
        let paths = Config::new("n", data.path()).paths();
        let old = paths.pod_dir("u").join("volumes/kubernetes.io~csi/old");
        std::fs::create_dir_all(&old).unwrap();
        let text = r#"{"driverName":"d","volumeHandle":"1","ephemeral":false}"#;
        std::fs::write(old.join("vol_data.json"), text).unwrap();
        let found = PodVolume::at(&paths, &old.join("mount")).unwrap();
        assert_eq!(serde_json::to_string(&found.record).unwrap(), text);
        let staged = format!("plugins/kubernetes.io/csi/d/{}/globalmount", attachments::digest(&["1"]));
        assert_eq!(found.staging_target(&paths), paths.agent_dir().join(staged));

        let record = VolumeRecord { volume_handle: "2".to_owned(), block: true, ..found.record };
        let block = PodVolume { uid: "u".to_owned(), name: "raw".to_owned(), record };
        block.write(&paths).unwrap();
        let target = paths.agent_dir().join("plugins/kubernetes.io/csi/volumeDevices/publish/raw/u");
        assert_eq!(PodVolume::at(&paths, &target).unwrap().record, block.record);
        for other in [paths.pod_dir("u").join("volumes/kubernetes.io~nfs/old/mount"), "/mnt/old/mount".into()]
        {
            assert!(PodVolume::at(&paths, &other).is_none(), "{other:?}");
        }
        assert_eq!(in_use(&paths).unwrap(), ["kubernetes.io/csi/d^1", "kubernetes.io/csi/d^2"]);
    }
}
