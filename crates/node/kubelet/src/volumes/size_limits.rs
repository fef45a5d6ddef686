//! Keeps volumes whose size is enforced from being used without their limit. `local_path::quota` sets it.

use std::io;
use std::path::Path;

use anyhow::Result;
use host::mount::project_quota;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod, Volume};
use local_volumes::local_path;
use pod_rules::local_path::is_size_enforced;

use super::VolumeManager;
use super::claim_records::ClaimRecord;
use crate::rules::pod::{uid, used_volumes};

impl VolumeManager {
    /// Sets or raises the limit of the volume's directory, if its size is enforced.
    pub(super) async fn enforce_size(&self, volume: &PersistentVolume, directory: &Path) -> Result<()> {
        if !is_size_enforced(volume) {
            return Ok(());
        }

        let (paths, volume, directory) = (self.paths.clone(), volume.clone(), directory.to_owned());
        small_code::spawn_blocking(move || local_path::quota::enforce(&paths, &volume, &directory)).await?
    }

    fn has_enforced_size(&self, pod: &Pod, volume: &Volume) -> io::Result<bool> {
        let record = ClaimRecord::read(&self.paths.pod_dir(uid(pod)), &volume.name)?;
        Ok(record.is_some_and(|record| record.is_size_enforced))
    }

    /// Whether a volume that was set up at `target` has lost its limit, as by a reboot without `prjquota`. Needs no API server.
    pub(super) fn has_lost_size_limit(&self, pod: &Pod, volume: &Volume, target: &Path) -> io::Result<bool> {
        Ok(self.has_enforced_size(pod, volume)? && !project_quota::is_limited(target)?)
    }

    /// Whether the size of one of the pod's volumes is enforced.
    pub fn has_size_limits(&self, pod: &Pod) -> io::Result<bool> {
        for volume in used_volumes(pod).filter(|volume| super::pvc::uses_pvc(volume)) {
            if self.has_enforced_size(pod, volume)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
