//! PVC volumes. The pod's directory gets a symlink to the PersistentVolume's path, so it stays known while the API
//! server is down, and teardown removes the link and no data.
//!
//! CSI volumes are mounted by [`crate::csi`], and NFS volumes by [`super::nfs`]. hostPath and local volumes are used where they
//! are. The link of a block volume is in a directory of its own, so that it is never taken for a file system.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use component::Api;
use component::events::EventType;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use pod_rules::volumes;

use super::{VolumeError, VolumeManager, nfs, volume_dir};
use crate::api::request;
use crate::csi;
use crate::pod::{all_containers, name, namespace, uid};
use crate::volume_ownership::apply_fs_group;

/// The plugin name of hostPath and local PersistentVolumes in metrics.
const LOCAL_PLUGIN: &str = "kubernetes.io/local-volume";

pub(crate) fn claim_name(pod: &Pod, volume: &Volume) -> Option<String> {
    match &volume.persistent_volume_claim {
        Some(source) => Some(source.claim_name.clone()),
        None => volume.ephemeral.is_some().then(|| volumes::ephemeral_name(name(pod), &volume.name)),
    }
}

/// Whether the volume is a PVC or a generic ephemeral volume.
pub(super) fn is_claimed(volume: &Volume) -> bool {
    volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some()
}

pub(super) fn is_read_only(volume: &Volume) -> bool {
    volume.persistent_volume_claim.as_ref().is_some_and(|source| source.read_only == Some(true))
}

/// The link to the device of a block volume.
pub(super) fn device_link(pod_dir: &Path, volume: &str) -> PathBuf {
    pod_dir.join("volumeDevices").join(volume)
}

/// The link of a PVC volume that is set up, and where it leads.
pub(super) fn read_link(pod_dir: &Path, volume: &Volume) -> Option<(PathBuf, PathBuf)> {
    let links = [volume_dir(pod_dir, volume), device_link(pod_dir, &volume.name)];
    links.into_iter().find_map(|link| std::fs::read_link(&link).ok().map(|target| (link, target)))
}

fn is_block(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().is_some_and(|spec| spec.volume_mode.as_deref() == Some("Block"))
}

/// Upstream's message if a container uses a volume in the other mode.
fn check_volume_mode(pod: &Pod, volume: &str, block: bool) -> Result<(), String> {
    for container in all_containers(pod) {
        if block && container.volume_mounts.iter().flatten().any(|mount| mount.name == volume) {
            return Err(mounted_block_volume(volume));
        }
        if !block && container.volume_devices.iter().flatten().any(|device| device.name == volume) {
            return Err(format!(
                "volume {volume} has volumeMode Filesystem, but is specified in volumeDevices"
            ));
        }
    }
    Ok(())
}

pub(super) fn mounted_block_volume(volume: &str) -> String {
    format!("volume {volume} has volumeMode Block, but is specified in volumeMounts")
}

impl VolumeManager {
    /// Links the PVC's volume into the pod's directory. Fails until the PVC is bound. Sets `plugin` once the volume's type
    /// is known.
    pub(super) async fn prepare_claim(
        &self,
        pod: &Pod,
        volume: &Volume,
        plugin: &mut Option<String>,
    ) -> Result<(), VolumeError> {
        let Some(claim_name) = claim_name(pod, volume) else { return Ok(()) };
        let (pod_dir, about) = (self.paths.pod_dir(uid(pod)), &volume.name);
        let set_up = |reason| VolumeError::SetUp { volume: about.clone(), reason };
        let nfs_dir = nfs::mount_point(&pod_dir, about);
        let plugin_of = |driver: Option<&str>, is_nfs: bool| match driver {
            Some(driver) => csi::plugin_name(driver),
            None if is_nfs => nfs::PLUGIN.to_owned(),
            None => LOCAL_PLUGIN.to_owned(),
        };
        if let Some((link, target)) = read_link(&pod_dir, volume) {
            // What the kubelet or a driver mounted is gone after a reboot.
            let is_mount = target == nfs_dir || csi::is_target(&self.paths, &target);
            if !is_mount || self.is_mounted(pod, volume, &target).map_err(set_up)? {
                *plugin = Some(plugin_of(self.csi.driver_at(&target).as_deref(), target == nfs_dir));
                return Ok(());
            }
            std::fs::remove_file(link).map_err(|error| set_up(error.to_string()))?;
        }
        let unprocessed = |reason| VolumeError::Unprocessed { volume: about.clone(), reason };
        let (claim, found) = self.usable_claim(pod, volume, &claim_name).await.map_err(|reason| {
            unprocessed(format!("error processing PVC {}/{claim_name}: {reason}", namespace(pod)))
        })?;
        let (block, read_only) = (is_block(&found), is_read_only(volume));
        check_volume_mode(pod, about, block).map_err(unprocessed)?;
        let spec = found.spec.clone().unwrap_or_default();
        *plugin = Some(plugin_of(spec.csi.as_ref().map(|source| source.driver.as_str()), spec.nfs.is_some()));
        let target = async {
            if let Some(wanted) = csi::of_volume(&found, &claim, read_only) {
                let target = self.csi.publish(pod, &wanted).await?;
                self.csi.expand(pod, &wanted, &claim, &target).await;
                Ok(target)
            } else if block {
                local_device(&found)
            } else if let Some(source) = &spec.nfs {
                self.mount_nfs(source, &nfs::mount_options(&found), read_only, &nfs_dir).await?;
                Ok(nfs_dir.clone())
            } else {
                self.local_directory(pod, &found, read_only).await
            }
        };
        let place = if block { device_link(&pod_dir, about) } else { volume_dir(&pod_dir, volume) };
        let linked = target.await.and_then(|target| link(&target, &place));
        linked
            .map_err(|reason| VolumeError::SetUp { volume: found.metadata.name.unwrap_or_default(), reason })
    }

    pub(super) async fn read_claim(&self, pod: &Pod, name: &str) -> Result<PersistentVolumeClaim, String> {
        let claims: Api<PersistentVolumeClaim> = Api::namespaced(self.context.client.clone(), namespace(pod));
        request(claims.get(name)).await.map_err(|why| format!("failed to fetch PVC from API server: {why}"))
    }

    /// A PVC that the pod may start to use, and its PersistentVolume.
    async fn usable_claim(
        &self,
        pod: &Pod,
        volume: &Volume,
        name: &str,
    ) -> Result<(PersistentVolumeClaim, PersistentVolume), String> {
        let claim = self.read_claim(pod, name).await?;
        if volume.ephemeral.is_some() {
            volumes::made_for(pod, &claim)?;
        }
        if claim.metadata.deletion_timestamp.is_some() {
            return Err("PVC is being deleted".to_owned());
        }
        let found = self.bound_volume(&claim).await?;
        Ok((claim, found))
    }

    pub(super) async fn bound_volume(
        &self,
        claim: &PersistentVolumeClaim,
    ) -> Result<PersistentVolume, String> {
        // The phase is not checked: it only follows the binding of both sides.
        let Some(name) = volumes::volume_name(claim).filter(|_| volumes::is_bound(claim)) else {
            return Err("PVC is not bound".to_owned());
        };
        let found = request(Api::<PersistentVolume>::all(self.context.client.clone()).get(name)).await;
        let found = found.map_err(|why| format!("failed to fetch PV {name} from API server: {why}"))?;
        if !volumes::is_promised(&found, claim) {
            return Err(format!("PV {name} is bound to another claim"));
        }
        Ok(found)
    }

    /// The directory of a hostPath or local PersistentVolume.
    async fn local_directory(
        &self,
        pod: &Pod,
        volume: &PersistentVolume,
        read_only: bool,
    ) -> Result<PathBuf, String> {
        let spec = volume.spec.clone().unwrap_or_default();
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        if spec.host_path.is_some() || spec.local.is_some() {
            self.check_mount_options(pod, name, spec.mount_options.as_deref().unwrap_or_default())?;
        }
        if let Some(source) = spec.host_path {
            let path = PathBuf::from(source.path);
            let mut directories = self.paths.all_storage_dirs().into_iter();
            if let Some(storage) = directories.find(|storage| path.parent() == Some(storage.as_path()))
                && !path.exists()
            {
                // Any container user may write. The parent directory keeps other users of the host out.
                host::files::make_dir_if_missing(&storage, 0o700)
                    .and_then(|()| host::files::make_dir(&path, 0o777))
                    .map_err(|error| error.to_string())?;
            }
            super::host_path(&path, source.type_.as_deref().unwrap_or_default())?;
            return Ok(path);
        }
        if let Some(source) = spec.local {
            let path = PathBuf::from(source.path);
            if !path.is_dir() {
                return Err(format!(
                    "path {:?} does not exist or is not a directory",
                    path.display().to_string()
                ));
            }
            if !read_only {
                apply_fs_group(&self.context, &self.events, pod, name, &path).await;
            }
            return Ok(path);
        }
        Err("this PersistentVolume type is not supported; use csi, hostPath, local or nfs".to_owned())
    }

    /// Only CSI and NFS volumes take mount options. Those that restrict access fail closed.
    fn check_mount_options(&self, pod: &Pod, volume: &str, options: &[String]) -> Result<(), String> {
        if options.is_empty() {
            return Ok(());
        }
        let note = format!(
            "mountOptions {options:?} of PersistentVolume {volume} are supported only for CSI and NFS volumes"
        );
        let mut each = options.iter().flat_map(|option| option.split(','));
        if each.any(|option| matches!(option, "ro" | "noexec" | "nosuid" | "nodev" | "nosymfollow")) {
            return Err(note);
        }
        self.events.pod_event(pod, EventType::Warning, "UnsupportedMountOption", note);
        Ok(())
    }
}

/// The device of a local block volume.
fn local_device(volume: &PersistentVolume) -> Result<PathBuf, String> {
    let Some(source) = volume.spec.as_ref().and_then(|spec| spec.local.as_ref()) else {
        return Err("volumeMode Block is supported only for csi and local PersistentVolumes".to_owned());
    };
    match std::fs::metadata(&source.path) {
        Ok(found) if found.file_type().is_block_device() => Ok(PathBuf::from(&source.path)),
        Ok(_) => Err(format!("path {:?} is not a block device", source.path)),
        Err(error) => Err(format!("path {:?}: {error}", source.path)),
    }
}

fn link(directory: &Path, place: &Path) -> Result<(), String> {
    let parent = place.parent().unwrap_or(place);
    host::files::make_dir(parent, 0o755)
        .and_then(|()| std::os::unix::fs::symlink(directory, place))
        .map_err(|error| error.to_string())
}
