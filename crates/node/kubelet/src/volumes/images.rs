//! Image volumes: pulled like container images and mounted read-only. A pod keeps the image that it first got, even if
//! the tag moves.

use std::collections::BTreeMap;
use std::path::Path;

use cri::messages::{Image, ImageSpec, PodSandboxConfig};
use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use node_files::files;

use super::{VolumeManager, volume_dir};
use crate::images::ImageRequest;
use crate::rules::lifecycle::Waiting;
use crate::rules::pod::{spec, uid};

/// Images that the runtime is to mount itself, by the volume's name.
pub(crate) type RuntimeImageMounts = BTreeMap<String, ImageSpec>;

/// Who mounts an image volume.
#[derive(PartialEq, Eq)]
enum MountedBy {
    Kubelet,
    Runtime,
}

impl VolumeManager {
    /// Pulls and mounts the image volumes of a container.
    pub async fn set_up_image_volumes(
        &self,
        pod: &Pod,
        container: &Container,
        sandbox: &PodSandboxConfig,
    ) -> Result<RuntimeImageMounts, Waiting> {
        let mut by_runtime = RuntimeImageMounts::new();
        for volume in spec(pod).volumes.iter().flatten() {
            let Some(source) = &volume.image else { continue };
            if !container.volume_mounts.iter().flatten().any(|mount| mount.name == volume.name) {
                continue;
            }

            let mount_point = volume_dir(&self.paths.pod_dir(uid(pod)), volume);
            let _lock = self.image_mounts.lock(mount_point.clone()).await;
            if self.mounts.under(&mount_point).map_err(mount_error)?.contains(&mount_point) {
                continue;
            }

            let name = source.reference.as_deref().unwrap_or_default();
            let request = ImageRequest { name, policy: source.pull_policy.as_deref(), container: None };
            let image = self.images.ensure_image(pod, &request, sandbox).await?;
            if self.mount_image(pod, volume, &image, &mount_point).await? == MountedBy::Runtime {
                let image = ImageSpec { image: image.id, ..ImageSpec::default() };
                by_runtime.insert(volume.name.clone(), image);
            }
        }
        Ok(by_runtime)
    }

    /// Mounts an image, unless only the runtime can.
    async fn mount_image(
        &self,
        pod: &Pod,
        volume: &Volume,
        image: &Image,
        mount_point: &Path,
    ) -> Result<MountedBy, Waiting> {
        // Teardown finds views by their directories, so the directory must exist first.
        host::files::create_dir(mount_point, 0o755).map_err(mount_error)?;

        let key = view_key(uid(pod), &volume.name);
        let Some(layers) = self.runtime.view_image(&image.id, &key).await.map_err(mount_error)? else {
            return Ok(MountedBy::Runtime);
        };
        self.mounts.layers(&layers, mount_point).map_err(mount_error)?;
        Ok(MountedBy::Kubelet)
    }

    /// Removes the snapshot views of a pod's image volumes, which must be unmounted.
    pub(super) async fn release_images(&self, uid: &str) -> anyhow::Result<()> {
        let parent = self.paths.pod_dir(uid).join("volumes/kubernetes.io~image");
        for path in files::list(&parent)? {
            let volume = path.file_name().unwrap_or_default();
            let key = view_key(uid, &volume.to_string_lossy());
            self.runtime.remove_view(&key).await?;
        }
        Ok(())
    }
}

fn mount_error(error: impl std::fmt::Display) -> Waiting {
    Waiting::new("CreateContainerError", format!("ImageVolumeMountFailed: {error}"))
}

fn view_key(uid: &str, volume: &str) -> String {
    format!("volume-{uid}-{volume}")
}
