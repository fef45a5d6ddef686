//! Usage of PVC, CSI and NFS volumes. They can be huge or on a hung network mount, so each is measured on a thread of its own
//! and a slow one reports its previous value instead of delaying metrics and eviction.

use std::collections::BTreeMap;
use std::io::{self, Seek};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use host::files::disk_usage::{DiskUsage, taken};
use host::system::Disk;
use k8s_openapi::api::core::v1::{Pod, Volume};
use offload::PathExt;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::disks::{VolumeUse, is_external, read_or_log};
use crate::rules::pod::{spec, uid};
use crate::volumes::csi::CsiManager;
use crate::volumes::{claim_name, volume_path};

/// How long one round waits for all volumes together.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);

type Usage = Option<(Disk, DiskUsage)>;

/// Measurements by volume path.
#[derive(Default)]
pub(super) struct ExternalVolumes(Mutex<BTreeMap<PathBuf, Measurement>>);

#[derive(Default)]
struct Measurement {
    running: Option<JoinHandle<Usage>>,
    latest: Usage,
}

struct MountedVolume<'a> {
    pod: &'a Pod,
    volume: &'a Volume,
    path: PathBuf,
}

impl ExternalVolumes {
    /// The usage of these pods' volumes, by pod UID. A CSI driver that reports usage is preferred to the file system.
    pub async fn measure(
        &self,
        csi: &CsiManager,
        pods_dir: &Path,
        pods: &[Arc<Pod>],
    ) -> BTreeMap<String, Vec<VolumeUse>> {
        let mut volumes = Vec::new();
        for pod in pods {
            for volume in spec(pod).volumes.iter().flatten().filter(|volume| is_external(volume)) {
                let path = volume_path(&pods_dir.join(uid(pod)), volume);
                volumes.push(MountedVolume { pod, volume, path });
            }
        }

        let mut measurements = self.0.lock().await;
        measurements.retain(|known, _| volumes.iter().any(|volume| volume.path == *known));
        for volume in &volumes {
            let path = volume.path.clone();
            let measurement = measurements.entry(path.clone()).or_default();
            if measurement.running.is_none() {
                measurement.running = csi.request_usage(&path);
            }
            measurement.start(move || read_or_log(&path, measure_usage));
        }

        let deadline = Instant::now() + MEASURE_TIMEOUT;
        let mut by_pod: BTreeMap<String, Vec<VolumeUse>> = BTreeMap::new();
        for MountedVolume { pod, volume, path } in volumes {
            let Some((disk, used)) = measurements.entry(path).or_default().result(deadline).await else {
                continue;
            };
            let name = volume.name.clone();
            let claim = claim_name(pod, volume);
            let usage = VolumeUse { name, claim, is_local: false, used, disk };
            by_pod.entry(uid(pod).to_owned()).or_default().push(usage);
        }
        by_pod
    }
}

impl Measurement {
    /// Starts measuring, unless an earlier measurement is still outstanding.
    fn start(&mut self, measure: impl FnOnce() -> Usage + Send + 'static) {
        self.running.get_or_insert_with(|| tokio::task::spawn_blocking(measure));
    }

    async fn result(&mut self, deadline: Instant) -> Usage {
        if let Some(running) = &mut self.running
            && let Ok(result) = tokio::time::timeout_at(deadline, running).await
        {
            self.running = None;
            self.latest =
                result.inspect_err(|error| tracing::error!(%error, "volume measurement failed")).ok()?;
        }
        self.latest
    }
}

/// A file system of its own knows its usage; a directory on a shared one is walked. A block device has only a size.
fn measure_usage(path: &Path) -> io::Result<(Disk, DiskUsage)> {
    let path = path.real_path()?;
    let metadata = path.stat()?;
    if metadata.file_type().is_block_device() {
        let total = offload::fs::File::open(&path)?.seek(io::SeekFrom::End(0))?;
        return Ok((Disk { total, ..Disk::default() }, DiskUsage::default()));
    }

    let disk = host::system::disk(&path)?;
    let used = if !metadata.is_dir() {
        DiskUsage { bytes: metadata.len(), inodes: 1 }
    } else if metadata.dev() == path.join("..").stat()?.dev() {
        taken(&path)?
    } else {
        DiskUsage {
            bytes: disk.total.saturating_sub(disk.available).saturating_sub(disk.reserved),
            inodes: disk.inodes.saturating_sub(disk.inodes_free),
        }
    };
    Ok((disk, used))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_hung_volume_reports_its_previous_value_and_holds_one_thread() {
        let used = |bytes| Some((Disk::default(), DiskUsage { bytes, inodes: 1 }));
        let mut measurement = Measurement { running: None, latest: used(1) };
        let (release, hung) = std::sync::mpsc::channel();
        measurement.start(move || hung.recv().unwrap());
        assert_eq!(measurement.result(Instant::now()).await, used(1));
        measurement.start(move || used(3));
        release.send(used(2)).unwrap();
        assert_eq!(measurement.result(Instant::now() + Duration::from_secs(60)).await, used(2));
    }
}
