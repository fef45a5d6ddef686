//! Where CSI volumes are staged and published, and the records in the pods' directories from which they are unpublished.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use node_files::files;
use node_files::paths::Paths;
use offload::PathExt;
use pod_rules::attachments;
use serde::{Deserialize, Serialize};
use small_code::StableSort;

const VOLUMES_DIR: &str = "volumes/kubernetes.io~csi";
const MOUNT_DIR: &str = "mount";
const RECORD_FILE: &str = "vol_data.json";
const PLUGIN_DIR: &str = "plugins/kubernetes.io/csi";
/// Below [`PLUGIN_DIR`]. Some drivers recognise a block volume by upstream's path.
const BLOCK_PUBLISH_DIR: &str = "volumeDevices/publish";
const BLOCK_STAGING_DIR: &str = "volumeDevices/staging";
/// Below the agent's directory: a [`UnstageRecord`] for each staged volume whose last pod is gone.
const UNSTAGING_DIR: &str = "csi-unstaging";
const UNSTAGE_RECORD_VERSION: u32 = 1;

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
    #[serde(default, skip_serializing_if = "Publication::is_complete")]
    pub publication: Publication,
    /// The value of the mount option `context`.
    #[serde(default, rename = "seLinuxMountContext", skip_serializing_if = "Option::is_none")]
    pub selinux_label: Option<String>,
}

/// How far NodePublishVolume got. A mount does not tell: a driver may mount a volume and then fail to fill it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Publication {
    /// It was not called, or failed for good. There is nothing to unpublish.
    Absent,
    /// It was called, and may have done any part of its work.
    Uncertain,
    /// Stored data: also assumed for the records of an earlier release, which have no state.
    #[default]
    Complete,
}

impl Publication {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    fn is_complete(&self) -> bool {
        *self == Self::Complete
    }
}

/// The on-disk record of a volume that waits for NodeUnstageVolume.
#[derive(Serialize, Deserialize)]
struct UnstageRecord {
    version: u32,
    name: String,
    volume: VolumeRecord,
}

impl VolumeRecord {
    /// Its name in the Node's `volumesInUse`.
    pub fn unique_name(&self) -> String {
        attachments::unique_volume_name(&self.driver_name, &self.volume_handle)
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
    pub fn published_at(paths: &Paths, target: &Path) -> Option<Self> {
        let below = |directory: PathBuf| target.strip_prefix(directory).ok()?.to_str();
        let volume = if let Some(relative) = below(block_publish_dir(paths)) {
            let (name, uid) = relative.split_once('/')?;
            Self::read(paths, uid, name)
        } else {
            let (uid, _) = below(paths.pods_dir())?.split_once('/')?;
            let name = target.parent()?.file_name()?.to_str()?;
            Self::read(paths, uid, name)
        };
        volume.ok()?.filter(|volume| volume.target(paths) == target)
    }

    /// `None` without a record: the driver was not called yet.
    pub fn read(paths: &Paths, uid: &str, name: &str) -> io::Result<Option<Self>> {
        let mut volume = Self { uid: uid.to_owned(), name: name.to_owned(), record: VolumeRecord::default() };
        let Some(record) = files::read_record_in_use(&volume.directory(paths).join(RECORD_FILE))? else {
            return Ok(None);
        };
        volume.record = record;
        Ok(Some(volume))
    }

    pub fn write(&self, paths: &Paths) -> io::Result<()> {
        let directory = self.directory(paths);
        host::files::create_dir(&directory, 0o750)?;

        // Drivers that remount their volumes after a restart read upstream's fields from this file.
        let mut record = serde_json::to_value(&self.record)?;
        record["specVolID"] = self.name.as_str().into();
        record["volumeLifecycleMode"] = if self.record.ephemeral { "Ephemeral" } else { "Persistent" }.into();
        files::write_record(&directory.join(RECORD_FILE), &record)
    }

    pub fn remove(&self, paths: &Paths) -> io::Result<()> {
        offload::fs::remove_file(self.directory(paths).join(RECORD_FILE))
    }

    /// The file that exists from when the volume's last pod releases it until it is unstaged.
    pub fn unstage_file(&self, paths: &Paths) -> PathBuf {
        let name = if self.record.block { self.name.as_str() } else { "" };
        let digest = attachments::digest(&[&self.record.unique_name(), name]);
        paths.agent_dir().join(UNSTAGING_DIR).join(format!("{digest}.json"))
    }

    pub fn write_unstage_file(&self, paths: &Paths) -> io::Result<()> {
        let record = UnstageRecord {
            version: UNSTAGE_RECORD_VERSION,
            name: self.name.clone(),
            volume: self.record.clone(),
        };
        host::files::create_dir(&paths.agent_dir().join(UNSTAGING_DIR), 0o750)?;
        files::write_record(&self.unstage_file(paths), &record)
    }

    /// Whether the staging target exists. Only its parent is read, since it may be a hung mount.
    pub fn may_be_staged(&self, paths: &Paths) -> io::Result<bool> {
        let target = self.staging_target(paths);
        Ok(files::list(target.parent().unwrap_or(&target))?.contains(&target))
    }

    /// The records of all pods that have this volume, including this one.
    pub fn users(&self, paths: &Paths) -> io::Result<Vec<Self>> {
        let staging = self.staging_dir(paths);
        let mut users = persistent_volumes(paths)?;
        users.retain(|user| user.staging_dir(paths) == staging);
        Ok(users)
    }

    fn directory(&self, paths: &Paths) -> PathBuf {
        paths.pod_dir(&self.uid).join(VOLUMES_DIR).join(&self.name)
    }

    /// Where the driver publishes the volume: a directory, or for a block volume a file.
    pub fn target(&self, paths: &Paths) -> PathBuf {
        if self.record.block {
            return block_publish_dir(paths).join(&self.name).join(&self.uid);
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

fn block_publish_dir(paths: &Paths) -> PathBuf {
    paths.agent_dir().join(PLUGIN_DIR).join(BLOCK_PUBLISH_DIR)
}

/// The names in a directory.
fn entry_names(directory: &Path) -> io::Result<Vec<String>> {
    match offload::fs::read_dir(directory) {
        // A stray file among the pod directories has no volumes.
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
    }
}

/// The CSI volumes of one pod.
pub(super) fn of_pod(paths: &Paths, uid: &str) -> io::Result<Vec<PodVolume>> {
    let names = entry_names(&paths.pod_dir(uid).join(VOLUMES_DIR))?;
    names.iter().filter_map(|name| PodVolume::read(paths, uid, name).transpose()).collect()
}

/// The persistent CSI volumes of all pods.
fn persistent_volumes(paths: &Paths) -> io::Result<Vec<PodVolume>> {
    let mut volumes = Vec::new();
    for uid in entry_names(&paths.pods_dir())? {
        volumes.extend(of_pod(paths, &uid)?.into_iter().filter(|volume| !volume.record.ephemeral));
    }
    Ok(volumes)
}

/// The volumes that wait to be unstaged. They belong to no pod.
pub(super) fn pending_unstage(paths: &Paths) -> io::Result<Vec<PodVolume>> {
    let mut volumes = Vec::new();
    for file in files::list(&paths.agent_dir().join(UNSTAGING_DIR))? {
        // Otherwise it is the temporary file of a write.
        if file.extension().is_none_or(|extension| extension != "json") {
            continue;
        }

        let Some(record) = files::read_record_in_use::<UnstageRecord>(&file)? else { continue };
        if record.version != UNSTAGE_RECORD_VERSION {
            return Err(io::Error::other(format!("{} was written by a newer release", file.display())));
        }
        volumes.push(PodVolume { uid: String::new(), name: record.name, record: record.volume });
    }
    Ok(volumes)
}

/// The volumes for the Node's `volumesInUse`, which must not be detached. As upstream, those of drivers without attachments are
/// left out: an attachment from before the driver's CSIDriver existed could never be deleted otherwise.
pub(crate) fn volumes_in_use(
    paths: &Paths,
    without_attachments: &BTreeSet<String>,
) -> io::Result<Vec<String>> {
    // In the order in which a record moves, so that none is missed.
    let mut volumes = persistent_volumes(paths)?;
    volumes.extend(pending_unstage(paths)?);
    volumes.retain(|volume| !without_attachments.contains(&volume.record.driver_name));

    let mut names: Vec<_> = volumes.iter().map(|volume| volume.record.unique_name()).collect();
    names.stable_sort();
    names.dedup();
    Ok(names)
}

/// Whether CSI drivers publish volumes at such a path.
pub(crate) fn is_target(paths: &Paths, path: &Path) -> bool {
    path.starts_with(block_publish_dir(paths))
        || (path.starts_with(paths.pods_dir()) && path.ends_with(MOUNT_DIR))
}

/// Whether tearing a pod down may need a CSI driver.
pub(crate) fn has_volumes(paths: &Paths, uid: &str) -> bool {
    paths.pod_dir(uid).join(VOLUMES_DIR).is_present()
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
        let found = PodVolume::published_at(&paths, &old.join("mount")).unwrap();
        assert_eq!(serde_json::to_string(&found.record).unwrap(), text);
        let staged = format!("plugins/kubernetes.io/csi/d/{}/globalmount", attachments::digest(&["1"]));
        assert_eq!(found.staging_target(&paths), paths.agent_dir().join(staged));

        let record = VolumeRecord { volume_handle: "2".to_owned(), block: true, ..found.record };
        let block = PodVolume { uid: "u".to_owned(), name: "raw".to_owned(), record };
        block.write(&paths).unwrap();
        let target = paths.agent_dir().join("plugins/kubernetes.io/csi/volumeDevices/publish/raw/u");
        assert_eq!(PodVolume::published_at(&paths, &target).unwrap().record, block.record);
        for other in [paths.pod_dir("u").join("volumes/kubernetes.io~nfs/old/mount"), "/mnt/old/mount".into()]
        {
            assert!(PodVolume::published_at(&paths, &other).is_none(), "{other:?}");
        }
        assert_eq!(
            volumes_in_use(&paths, &BTreeSet::new()).unwrap(),
            ["kubernetes.io/csi/d^1", "kubernetes.io/csi/d^2"]
        );
    }

    #[test]
    fn a_volume_with_an_unstage_record_of_version_1_is_in_use() {
        let data = tempfile::tempdir().unwrap();
        let paths = Config::new("n", data.path()).paths();
        let text =
            r#"{"version":1,"name":"pv","volume":{"driverName":"d","volumeHandle":"1","ephemeral":false}}"#;
        let file = paths.agent_dir().join("csi-unstaging");
        let file = file.join(format!("{}.json", attachments::digest(&["kubernetes.io/csi/d^1"])));
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, text).unwrap();
        assert_eq!(volumes_in_use(&paths, &BTreeSet::new()).unwrap(), ["kubernetes.io/csi/d^1"]);
        assert_eq!(pending_unstage(&paths).unwrap()[0].unstage_file(&paths), file);
    }

    #[test]
    fn an_unstage_record_of_format_1_is_read_and_written_alike() {
        const NAME: &str = "494d56d135a1281c58c338deb22afb39b59889485d49f5b5268936dd016e010f.json";
        let text = include_str!("../../../../../testing/e2e/fixtures/node-state/csi-unstaging.json");
        let data = tempfile::tempdir().unwrap();
        let paths = Config::new("n", data.path()).paths();
        let file = data.path().join("agent/csi-unstaging").join(NAME);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(&file, text).unwrap();
        assert_eq!(volumes_in_use(&paths, &BTreeSet::new()).unwrap(), ["kubernetes.io/csi/mock.example^one"]);
        let volume = pending_unstage(&paths).unwrap().remove(0);
        std::fs::remove_file(&file).unwrap();
        volume.write_unstage_file(&paths).unwrap();
        assert_eq!(std::fs::read(file).unwrap(), host::files::damage::with_checksum(text.into()));
    }
}
