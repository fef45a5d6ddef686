//! Shows a PVC's volume at upstream's place in the pod's directory, where backup tools read it: `volumes/PLUGIN/NAME` or
//! `volumeDevices/PLUGIN/NAME`, with the name of the PersistentVolume.
//!
//! Most volumes are mounted there anyway. The exceptions are devices, and local directories, which containers get directly. As
//! upstream, a hostPath volume has no such place.
//!
//! Stored data: the volumes of pods that an earlier release started are mounted elsewhere too.

use std::io;
use std::path::{Path, PathBuf};

use api_client::events::EventType;
use host::mount::Mounts;
use k8s_openapi::api::core::v1::{Pod, Volume};
use node_files::paths::UPSTREAM_ROOT;
use offload::PathExt;

use super::claim_records::ClaimRecord;
use super::{VolumeManager, local, nfs, pvc, run_blocking};
use crate::rules::pod::{uid, used_volumes};

impl VolumeManager {
    /// Call it for a volume that is set up. The pod's own containers do not depend on the result.
    pub(super) async fn add_upstream_name(&self, pod: &Pod, volume: &Volume) {
        if pvc::uses_pvc(volume)
            && let Err(error) = self.try_add_upstream_name(pod, volume).await
        {
            let note = format!(
                "Backup tools will not find volume {:?} in the pod's directory: {error}",
                volume.name
            );
            self.events.pod_event(pod, EventType::Warning, "VolumeNotExposed", note);
        }
    }

    async fn try_add_upstream_name(&self, pod: &Pod, volume: &Volume) -> io::Result<()> {
        let pod_dir = self.paths.pod_dir(uid(pod));
        let Some((link, target)) = pvc::read_link(&pod_dir, volume) else { return Ok(()) };
        let Some(record) = ClaimRecord::read(&pod_dir, &volume.name)? else { return Ok(()) };
        let name = &record.persistent_volume;
        if link == pvc::device_link(&pod_dir, &volume.name) {
            return self.link_device(&pod_dir, name, target);
        }

        let at = if record.local_path.is_some() {
            local::mount_point(&pod_dir, name)
        } else if target.starts_with(nfs::mount_point(&pod_dir, "")) {
            nfs::mount_point(&pod_dir, name)
        } else {
            return Ok(());
        };
        if target.starts_with(&at) {
            return Ok(());
        }
        let may_be_mounted_there = |other: &Volume| {
            other.name == *name && other.name != volume.name && (other.nfs.is_some() || pvc::uses_pvc(other))
        };
        if used_volumes(pod).any(may_be_mounted_there) {
            return Err(io::Error::other("another volume of the pod has the name of its PersistentVolume"));
        }

        // The teardown must wait for the mount, even if this call is cancelled.
        let lock = self.device_mounts.lock(uid(pod).to_owned()).await;
        let mounts = self.mounts.clone();
        let may_be_replaced = !target.starts_with(&pod_dir);
        run_blocking(move || {
            let _lock = lock;
            bind_once(mounts.as_ref(), &target, &at, may_be_replaced)
        })
        .await
    }

    fn link_device(&self, pod_dir: &Path, persistent_volume: &str, device: PathBuf) -> io::Result<()> {
        // The link is followed in pods, which know only upstream's root.
        let (plugin, device) = match device.strip_prefix(self.paths.agent_dir()) {
            Ok(published) => ("kubernetes.io~csi", Path::new(UPSTREAM_ROOT).join(published)),
            Err(_) => ("kubernetes.io~local-volume", device),
        };

        let link = pod_dir.join("volumeDevices").join(plugin).join(persistent_volume);
        if link.is_link() { Ok(()) } else { pvc::create_link(&device, &link) }
    }
}

/// `may_be_replaced` says that another directory can take the place of `source`, as when a disk is mounted there.
fn bind_once(mounts: &dyn Mounts, source: &Path, at: &Path, may_be_replaced: bool) -> io::Result<()> {
    if !mounts.under(at)?.is_empty() {
        if !may_be_replaced || host::mount::bind_mounts::is_same_file(source, at) {
            return Ok(());
        }
        host::mount::unmount_under(mounts, at)?;
    }

    host::files::create_dir_if_missing(at, 0o750)?;
    // Private, or the pod's teardown would also unmount what an administrator has mounted inside the volume.
    if let Err(error) = mounts.bind_private(source, at) {
        // An empty directory would be backed up without a complaint.
        offload::fs::remove_dir(at)?;
        return Err(error);
    }
    Ok(())
}
