//! Volume usage as CSI drivers report it, with `NodeGetVolumeStats`.

use std::path::Path;

use host::files::disk_usage::DiskUsage;
use host::system::Disk;
use tokio::task::JoinHandle;

use super::messages::{
    GET_VOLUME_STATS, NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse, UNIT_BYTES, UNIT_INODES,
    VolumeUsage,
};
use super::records::PodVolume;
use super::{CsiManager, VOLUME_TIMEOUT};

impl CsiManager {
    /// Starts requesting the capacity and usage of the volume that is mounted at `path`. `None` if that is not a CSI volume, or
    /// if its driver does not report usage.
    pub fn request_usage(&self, path: &Path) -> Option<JoinHandle<Option<(Disk, DiskUsage)>>> {
        let record = PodVolume::published_at(&self.paths, path)?.record;
        let driver = self.driver(&record.driver_name).ok()?;
        if !driver.capabilities.contains(&GET_VOLUME_STATS) {
            return None;
        }

        let request = NodeGetVolumeStatsRequest {
            volume_id: record.volume_handle,
            volume_path: self.path_for_driver(&driver, path),
        };
        let shutdown = self.context.shutdown.clone();
        Some(self.context.tasks.spawn(async move {
            let volume = request.volume_id.clone();
            let call = driver.call::<_, NodeGetVolumeStatsResponse>(
                "/csi.v1.Node/NodeGetVolumeStats",
                request,
                VOLUME_TIMEOUT,
            );
            match shutdown.run_until_cancelled(call).await? {
                Ok(response) => to_disk_usage(&response.usage),
                Err(error) => {
                    tracing::warn!(
                        driver = driver.name,
                        volume,
                        error = error.to_string(),
                        "failed to get the usage of a CSI volume"
                    );
                    None
                }
            }
        }))
    }
}

/// `None` without a count of bytes. Inodes are optional.
fn to_disk_usage(reported: &[VolumeUsage]) -> Option<(Disk, DiskUsage)> {
    let in_unit = |unit| reported.iter().find(|usage| usage.unit == unit).copied();
    let unsigned = |number: i64| u64::try_from(number).unwrap_or(0);
    let bytes = in_unit(UNIT_BYTES)?;
    let inodes = in_unit(UNIT_INODES).unwrap_or_default();

    let disk = Disk {
        total: unsigned(bytes.total),
        available: unsigned(bytes.available),
        reserved: 0,
        inodes: unsigned(inodes.total),
        inodes_free: unsigned(inodes.available),
    };
    Some((disk, DiskUsage { bytes: unsigned(bytes.used), inodes: unsigned(inodes.used) }))
}
