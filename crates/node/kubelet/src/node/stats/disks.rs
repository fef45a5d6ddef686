//! Disk usage of the node, images and pods.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use host::files::disk_usage::{DiskUsage, taken};
use host::system::Disk;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Volume};

use super::{Stats, StatsError};
use crate::rules::pod::{spec, uid};
use crate::rules::podspec::log_directory_name;
use crate::volumes::volume_path;

#[derive(Debug, Clone)]
pub(crate) struct Disks {
    pub at: Timestamp,
    /// nodefs, which holds the volumes and logs of pods.
    pub node: Disk,
    /// imagefs.
    pub images: Option<Filesystem>,
    /// containerfs, if it is separate.
    pub containers: Option<Filesystem>,
    /// By uid.
    pub pods: BTreeMap<String, PodDisks>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Filesystem {
    pub disk: Disk,
    pub used: DiskUsage,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PodDisks {
    pub volumes: Vec<VolumeUse>,
    /// Logs, by container.
    pub logs: BTreeMap<String, DiskUsage>,
    /// Writable layers, by container.
    pub layers: BTreeMap<String, DiskUsage>,
    /// Files that the kubelet creates and containers may write to, such as `/etc/hosts`.
    pub own: DiskUsage,
}

impl PodDisks {
    pub fn ephemeral(&self) -> DiskUsage {
        let volumes = self.volumes.iter().filter(|volume| volume.is_local).map(|volume| volume.used);
        volumes.chain(self.logs.values().copied()).chain(self.layers.values().copied()).sum::<DiskUsage>()
            + self.own
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumeUse {
    pub name: String,
    /// The name of its PVC.
    pub claim: Option<String>,
    /// Whether it counts as local ephemeral storage.
    pub is_local: bool,
    pub used: DiskUsage,
    pub disk: Disk,
}

impl Stats {
    pub(super) async fn measure_disks(&self) -> Result<Disks, StatsError> {
        let mut layers = writable_layer_usage(self.runtime.as_ref(), None).await;
        let (images, containers) = self.runtime_filesystems().await;
        let pods: Vec<Arc<Pod>> = self.workers.without_false_mirrors(self.pods.list());
        let pods_dir = self.pods_dir.clone();
        let logs_dir = self.logs_dir.clone();
        let data_dir = self.data_dir.clone();
        let at = self.context.clock.now();
        let mut external = self.external.measure(&self.csi, &pods_dir, &pods).await;

        let work = move || {
            let mut by_pod = BTreeMap::new();
            for pod in pods {
                let layers = layers.remove(uid(&pod)).unwrap_or_default();
                let mut disks = measure_pod(&pods_dir, &logs_dir, &pod, layers);
                disks.volumes.extend(external.remove(uid(&pod)).unwrap_or_default());
                by_pod.insert(uid(&pod).to_owned(), disks);
            }
            let node = host::system::disk(&data_dir)?;
            io::Result::Ok(Disks { at, node, images, containers, pods: by_pod })
        };
        Ok(small_code::spawn_blocking(work).await??)
    }

    async fn runtime_filesystems(&self) -> (Option<Filesystem>, Option<Filesystem>) {
        match self.runtime.filesystems().await {
            Ok(found) => (
                found.image_filesystems.first().and_then(with_capacity),
                found.container_filesystems.first().and_then(with_capacity),
            ),
            Err(error) => {
                tracing::debug!(%error, "failed to get the image file system from the container runtime");
                (None, None)
            }
        }
    }
}

/// Combines the runtime's usage of a file system with its capacity.
pub(crate) fn with_capacity(reported: &cri::messages::FilesystemUsage) -> Option<Filesystem> {
    let disk = host::system::disk(Path::new(&reported.fs_id.as_ref()?.mountpoint)).ok()?;
    Some(Filesystem { disk, used: to_disk_usage(reported) })
}

fn to_disk_usage(reported: &cri::messages::FilesystemUsage) -> DiskUsage {
    DiskUsage {
        bytes: reported.used_bytes.unwrap_or_default().value,
        inodes: reported.inodes_used.unwrap_or_default().value,
    }
}

type Layers = BTreeMap<String, DiskUsage>;

/// The usage of writable layers by pod and container; of one pod, or of all.
pub(crate) async fn writable_layer_usage(
    runtime: &dyn crate::shared::runtime::Runtime,
    uid: Option<&str>,
) -> BTreeMap<String, Layers> {
    let stats = runtime.container_stats(uid).await.unwrap_or_else(|error| {
        tracing::debug!(%error, "failed to get container disk usage from the container runtime");
        Vec::new()
    });

    let mut by_pod: BTreeMap<String, Layers> = BTreeMap::new();
    for stats in stats {
        let Some((attributes, layer)) = stats.attributes.zip(stats.writable_layer) else { continue };
        let label = |name: &str| attributes.labels.get(name).cloned().unwrap_or_default();
        let pod = by_pod.entry(label(crate::shared::runtime::POD_UID)).or_default();
        let known = pod.entry(label(crate::shared::runtime::CONTAINER_NAME)).or_default();
        // A restarted container has two instances, in no order. The small one must not hide the large one.
        if to_disk_usage(&layer).bytes >= known.bytes {
            *known = to_disk_usage(&layer);
        }
    }
    by_pod
}

/// Measures a pod's ephemeral storage. A path that cannot be read is logged and left out.
pub(crate) fn measure_pod(pods_dir: &Path, logs_dir: &Path, pod: &Pod, layers: Layers) -> PodDisks {
    let directory = pods_dir.join(uid(pod));
    let mut disks = PodDisks { layers, ..PodDisks::default() };
    let volumes = spec(pod).volumes.iter().flatten();
    disks.volumes.extend(volumes.filter_map(|volume| measure_volume(&directory, volume)));

    for entry in read_or_log(&directory, list_directory).unwrap_or_default() {
        let name = entry.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if !name.starts_with("volume") {
            disks.own = disks.own + read_or_log(&entry, measure_path).unwrap_or_default();
        }
    }

    for entry in read_or_log(&logs_dir.join(log_directory_name(pod)), list_directory).unwrap_or_default() {
        let container = entry.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if let Some(used) = read_or_log(&entry, measure_path) {
            disks.logs.insert(container, used);
        }
    }
    disks
}

/// Measures a volume that the kubelet itself creates in the pod directory.
fn measure_volume(directory: &Path, volume: &Volume) -> Option<VolumeUse> {
    // Image volumes count towards the image file system.
    if volume.image.is_some() || volume.host_path.is_some() || is_external(volume) {
        return None;
    }

    let path = volume_path(directory, volume);
    let medium = volume.empty_dir.as_ref().and_then(|source| source.medium.as_deref()).unwrap_or_default();
    let on_disk = volume.empty_dir.is_some() || volume.config_map.is_some() || volume.downward_api.is_some();
    Some(VolumeUse {
        name: volume.name.clone(),
        claim: None,
        is_local: on_disk && medium.is_empty(),
        disk: read_or_log(&path, host::system::disk)?,
        used: read_or_log(&path, taken)?,
    })
}

pub(crate) fn is_external(volume: &Volume) -> bool {
    volume.persistent_volume_claim.is_some()
        || volume.ephemeral.is_some()
        || volume.csi.is_some()
        || volume.nfs.is_some()
}

/// Reads one path's statistics. Missing paths are normal while a pod starts or terminates.
pub(super) fn read_or_log<T>(path: &Path, read: impl FnOnce(&Path) -> io::Result<T>) -> Option<T> {
    match read(path) {
        Ok(statistics) => Some(statistics),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(%error, path = %path.display(), "failed to measure disk usage");
            None
        }
    }
}

fn measure_path(path: &Path) -> io::Result<DiskUsage> {
    use std::os::unix::fs::MetadataExt;
    let found = offload::fs::symlink_metadata(path)?;
    if found.is_dir() { taken(path) } else { Ok(DiskUsage { bytes: found.blocks() * 512, inodes: 1 }) }
}

fn list_directory(directory: &Path) -> io::Result<Vec<PathBuf>> {
    offload::fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.path())).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unreadable_paths_do_not_hide_the_rest_of_a_pod() {
        let volumes = json!([{"name": "broken", "emptyDir": {}}, {"name": "good", "emptyDir": {}}]);
        let pod = json!({"metadata": {"uid": "u"}, "spec": {"containers": [], "volumes": volumes}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let root = tempfile::tempdir().unwrap();
        let volumes = root.path().join("u/volumes/kubernetes.io~empty-dir");
        std::fs::create_dir_all(volumes.join("good")).unwrap();
        std::fs::write(volumes.join("good/file"), vec![1; 100_000]).unwrap();
        std::os::unix::fs::symlink("broken", volumes.join("broken")).unwrap();
        std::fs::write(root.path().join(log_directory_name(&pod)), "not a directory").unwrap();
        let disks = measure_pod(root.path(), root.path(), &pod, Layers::new());
        assert_eq!(disks.volumes.len(), 1);
        assert!(disks.ephemeral().bytes >= 100_000, "{disks:?}");
    }
}
