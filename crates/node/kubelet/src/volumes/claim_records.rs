//! Which PersistentVolume each PVC volume of each pod has. The records are in the pods' directories, so a restarted kubelet
//! knows a volume's users before it has set any of them up, and without the API server.

use std::io;
use std::path::{Path, PathBuf};

use host::files::damage;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use node_files::files;
use node_files::paths::{Paths, agent_dir_in};
use offload::PathExt;
use pod_rules::volumes::annotation;
use serde::{Deserialize, Serialize};

use super::VolumeManager;
use crate::rules::pod::uid;

const VERSION: u32 = 1;
/// Below a pod's directory. Has each volume's link, and beside it the record.
pub(crate) const CLAIMS_DIR: &str = "volume-claims";
const GID_ANNOTATION: &str = "pv.beta.kubernetes.io/gid";

/// Stored data: volumes that an earlier release set up have none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ClaimRecord {
    version: u32,
    pub persistent_volume: String,
    /// The path of a `local` PersistentVolume.
    pub local_path: Option<PathBuf>,
    /// The group that the PersistentVolume's annotation adds to the pod's containers.
    pub gid: Option<i64>,
    /// No container may get the volume without its quota.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_size_enforced: bool,
    /// When the volume's directory was created, in Unix seconds, if it existed before the set-up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory_birth: Option<i64>,
}

impl ClaimRecord {
    pub fn of(volume: &PersistentVolume) -> Self {
        let local = volume.spec.as_ref().and_then(|spec| spec.local.as_ref());
        Self {
            version: VERSION,
            persistent_volume: volume.metadata.name.clone().unwrap_or_default(),
            local_path: local.map(|local| PathBuf::from(&local.path)),
            gid: annotation(&volume.metadata, GID_ANNOTATION).and_then(|gid| gid.parse().ok()),
            is_size_enforced: pod_rules::local_path::is_size_enforced(volume),
            directory_birth: None,
        }
    }

    pub fn read(pod_dir: &Path, volume: &str) -> io::Result<Option<Self>> {
        Self::read_file(&record_file(pod_dir, volume))
    }

    fn read_file(file: &Path) -> io::Result<Option<Self>> {
        // Setting the volume up again writes a new record.
        let pod_dir = file.parent().and_then(Path::parent).unwrap_or(file);
        Ok(damage::or_set_aside(damage::read_json(file, None), pod_dir)?)
    }

    pub fn write(&self, pod_dir: &Path, volume: &str) -> io::Result<()> {
        if Self::read(pod_dir, volume)?.as_ref() == Some(self) {
            return Ok(());
        }

        host::files::create_dir(&pod_dir.join(CLAIMS_DIR), 0o755)?;
        files::write_record(&record_file(pod_dir, volume), self)
    }
}

/// Volume names have no dots, so this is never the name of a link.
fn record_file(pod_dir: &Path, volume: &str) -> PathBuf {
    pod_dir.join(CLAIMS_DIR).join(format!("{volume}.json"))
}

fn is_record(entry: &Path) -> bool {
    entry.extension().is_some_and(|extension| extension == "json")
}

/// The UIDs of the pods that have finished setting up this PersistentVolume, or another with this path.
pub(crate) fn pods_with_volume(
    paths: &Paths,
    persistent_volume: &str,
    path: &Path,
) -> io::Result<Vec<String>> {
    let mut uids = Vec::new();
    for pod_dir in files::list(&paths.pods_dir())?.iter().filter(|pod_dir| pod_dir.is_directory()) {
        for link in files::list(&pod_dir.join(CLAIMS_DIR))?.iter().filter(|entry| entry.is_link()) {
            let record = ClaimRecord::read_file(&link.with_extension("json"))?;
            if record.is_some_and(|record| record.persistent_volume == persistent_volume)
                || offload::fs::read_link(link).is_ok_and(|target| target == path)
            {
                uids.push(pod_dir.file_name().unwrap_or_default().to_string_lossy().into_owned());
                break;
            }
        }
    }
    Ok(uids)
}

/// The paths of the hostPath and local PersistentVolumes that the pods of a data directory have.
pub fn host_volumes_of_pods(data_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for pod_dir in
        files::list(&agent_dir_in(data_dir).join("pods"))?.iter().filter(|entry| entry.is_directory())
    {
        for link in files::list(&pod_dir.join(CLAIMS_DIR))?.iter().filter(|entry| entry.is_link()) {
            let recorded =
                ClaimRecord::read_file(&link.with_extension("json"))?.and_then(|record| record.local_path);
            let path = recorded.map_or_else(|| offload::fs::read_link(link), Ok)?;

            // What the kubelet or a CSI driver mounts has the pod's UID in its path.
            if !path.iter().any(|name| Some(name) == pod_dir.file_name()) {
                found.push(path);
            }
        }
    }
    Ok(found)
}

impl VolumeManager {
    /// The groups that the pod's PersistentVolumes add to its containers. NFS provisioners grant access that way.
    pub fn supplemental_groups(&self, pod: &Pod) -> io::Result<Vec<i64>> {
        let mut groups = Vec::new();
        for entry in files::list(&self.paths.pod_dir(uid(pod)).join(CLAIMS_DIR))? {
            if is_record(&entry) {
                groups.extend(ClaimRecord::read_file(&entry)?.and_then(|record| record.gid));
            }
        }
        Ok(groups)
    }

    /// Whether another pod has this PersistentVolume, or is setting it up.
    pub(super) fn is_claimed_by_another_pod(&self, pod: &Pod, persistent_volume: &str) -> io::Result<bool> {
        for entry in self.claim_files_of_other_pods(pod)?.iter().filter(|entry| is_record(entry)) {
            if ClaimRecord::read_file(entry)?
                .is_some_and(|record| record.persistent_volume == persistent_volume)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether another pod has finished setting up a local volume with this path.
    pub(super) fn is_mounted_by_another_pod(&self, pod: &Pod, local_path: &Path) -> io::Result<bool> {
        for link in self.claim_files_of_other_pods(pod)?.iter().filter(|entry| entry.is_link()) {
            let recorded =
                ClaimRecord::read_file(&link.with_extension("json"))?.and_then(|record| record.local_path);
            if recorded.or_else(|| offload::fs::read_link(link).ok()).as_deref() == Some(local_path) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn claim_files_of_other_pods(&self, pod: &Pod) -> io::Result<Vec<PathBuf>> {
        let own = self.paths.pod_dir(uid(pod));
        let mut found = Vec::new();
        for pod_dir in files::list(&self.paths.pods_dir())? {
            if pod_dir != own && pod_dir.is_directory() {
                found.extend(files::list(&pod_dir.join(CLAIMS_DIR))?);
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_of_version_1_are_read() {
        let pod_dir = tempfile::tempdir().unwrap();
        let directory = pod_dir.path().join(CLAIMS_DIR);
        std::fs::create_dir_all(&directory).unwrap();
        let text = include_str!("../../../../testing/e2e/fixtures/node-state/claim.json");
        std::fs::write(directory.join("data.json"), text).unwrap();
        let volume = serde_json::json!({
            "metadata": {"name": "disk", "annotations": {GID_ANNOTATION: "4000"}}, "spec": {"local": {"path": "/mnt"}},
        });
        let expected = ClaimRecord::of(&serde_json::from_value(volume).unwrap());
        assert_eq!(ClaimRecord::read(pod_dir.path(), "data").unwrap(), Some(expected));
        assert_eq!(ClaimRecord::read(pod_dir.path(), "other").unwrap(), None);

        std::fs::write(
            directory.join("later.json"),
            r#"{"version":1,"persistentVolume":"a","directoryBirth":7}"#,
        )
        .unwrap();
        assert_eq!(ClaimRecord::read(pod_dir.path(), "later").unwrap().unwrap().directory_birth, Some(7));
    }
}
