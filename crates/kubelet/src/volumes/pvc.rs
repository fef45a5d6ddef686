//! PVC volumes. The pod's directory gets a symlink to the PersistentVolume's path, so it stays known while the API
//! server is down, and teardown removes the link and no data.
//!
//! CSI volumes are mounted by [`crate::csi`]. Only hostPath and local volumes are handled here; no device is attached,
//! formatted or mounted.

use std::path::{Path, PathBuf};

use component::Api;
use component::events::EventType;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use pod_rules::volumes;

use super::{VolumeError, VolumeManager};
use crate::api::request;
use crate::csi;
use crate::pod::{name, namespace};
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

impl VolumeManager {
    /// Links the PVC's volume to `place`. Fails until the PVC is bound. Sets `plugin` once the volume's type is known.
    pub(super) async fn prepare_claim(
        &self,
        pod: &Pod,
        volume: &Volume,
        place: &Path,
        plugin: &mut Option<String>,
    ) -> Result<(), VolumeError> {
        let Some(claim) = claim_name(pod, volume) else { return Ok(()) };
        let about = volume.name.clone();
        let plugin_of =
            |driver: Option<&str>| Some(driver.map_or_else(|| LOCAL_PLUGIN.to_owned(), csi::plugin_name));
        if let Ok(there) = std::fs::read_link(place) {
            let text = |error: std::io::Error| VolumeError::SetUp {
                volume: about.clone(),
                reason: error.to_string(),
            };
            if self.csi.is_published(&there).map_err(text)?.unwrap_or(true) {
                *plugin = plugin_of(self.csi.driver_at(&there).as_deref());
                return Ok(());
            }
            std::fs::remove_file(place).map_err(text)?;
        }
        let found = match self.bound_volume(pod, volume, &claim).await {
            Ok(found) => found,
            Err(reason) => {
                let reason = format!("error processing PVC {}/{claim}: {reason}", namespace(pod));
                return Err(VolumeError::Unprocessed { volume: about, reason });
            }
        };
        *plugin = plugin_of(found.spec.as_ref().and_then(|spec| Some(spec.csi.as_ref()?.driver.as_str())));
        let is_block = found.spec.as_ref().is_some_and(|spec| spec.volume_mode.as_deref() == Some("Block"));
        let there = match csi::of_volume(&found, is_read_only(volume)) {
            // A CSI driver that is asked for a file system would format the device.
            _ if is_block => Err("volumeMode Block is not supported".to_owned()),
            Some(wanted) => self.csi.publish(pod, &wanted).await,
            None => self.local_directory(pod, &found, is_read_only(volume)).await,
        };
        there
            .and_then(|there| link(&there, place))
            .map_err(|reason| VolumeError::SetUp { volume: found.metadata.name.unwrap_or(about), reason })
    }

    async fn bound_volume(
        &self,
        pod: &Pod,
        volume: &Volume,
        claim: &str,
    ) -> Result<PersistentVolume, String> {
        let client = &self.context.client;
        let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), namespace(pod));
        let claim = request(claims.get(claim))
            .await
            .map_err(|why| format!("failed to fetch PVC from API server: {why}"))?;
        if volume.ephemeral.is_some() {
            volumes::made_for(pod, &claim)?;
        }
        if claim.metadata.deletion_timestamp.is_some() {
            return Err("PVC is being deleted".to_owned());
        }
        // The phase is not checked: it only follows the binding of both sides.
        let Some(name) = volumes::volume_name(&claim).filter(|_| volumes::is_bound(&claim)) else {
            return Err("PVC is not bound".to_owned());
        };
        let found = request(Api::<PersistentVolume>::all(client.clone()).get(name)).await;
        let found = found.map_err(|why| format!("failed to fetch PV {name} from API server: {why}"))?;
        if !volumes::is_promised(&found, &claim) {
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
        Err("this PersistentVolume type is not supported; use hostPath, local or csi".to_owned())
    }

    /// Only CSI drivers apply mount options. Those that restrict access fail closed.
    fn check_mount_options(&self, pod: &Pod, volume: &str, options: &[String]) -> Result<(), String> {
        if options.is_empty() {
            return Ok(());
        }
        let note = format!(
            "mountOptions {options:?} of PersistentVolume {volume} are supported only for CSI volumes"
        );
        let mut each = options.iter().flat_map(|option| option.split(','));
        if each.any(|option| matches!(option, "ro" | "noexec" | "nosuid" | "nodev" | "nosymfollow")) {
            return Err(note);
        }
        self.events.pod_event(pod, EventType::Warning, "UnsupportedMountOption", note);
        Ok(())
    }
}

fn link(directory: &Path, place: &Path) -> Result<(), String> {
    let parent = place.parent().unwrap_or(place);
    host::files::make_dir(parent, 0o755)
        .and_then(|()| std::os::unix::fs::symlink(directory, place))
        .map_err(|error| error.to_string())
}
