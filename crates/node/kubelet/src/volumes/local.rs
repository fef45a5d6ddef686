//! `local` PersistentVolumes with a file system. A directory is used where it is, unless it has mount options. A block device is
//! formatted if it is blank, and mounted for each pod: the kernel shares the file system between those mounts.

use std::io::{Seek, SeekFrom};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::ensure;
use api_client::events::EventType;
use host::process::{LinuxRunner, Runner};
use k8s_openapi::api::core::v1::{LocalVolumeSource, Pod, Volume};
use offload::PathExt;
use offload::fs::File;
use pod_rules::local_path::is_local_path;

use super::claim_records::ClaimRecord;
use super::pvc::{self, BoundVolume};
use super::{VolumeError, VolumeManager, nfs};
use crate::rules::pod::{full_name, uid};
use crate::volumes::csi;
use crate::volumes::filesystems::{self, Blank, MountSpec, tool_command};
use crate::volumes::ownership::{ChangePolicy, apply_fs_group, fs_group};

pub(super) fn mount_point(pod_dir: &Path, volume: &str) -> PathBuf {
    pod_dir.join("volumes/kubernetes.io~local-volume").join(volume)
}

fn device_size(device: &Path) -> std::io::Result<u64> {
    File::open(device)?.seek(SeekFrom::End(0))
}

/// The files of a local-path volume keep their modes from one pod to the next, as on k3s's hostPath volumes. Manifests rely on
/// that: PostgreSQL does not start once its directory is writable by the group.
fn default_change_policy(bound: &BoundVolume<'_>) -> ChangePolicy {
    if is_local_path(&bound.persistent) { ChangePolicy::OnRootMismatch } else { ChangePolicy::Always }
}

impl VolumeManager {
    /// Returns the directory that containers mount. The caller holds the volume's lock in `claim_locks`.
    pub(super) async fn set_up_local_volume(
        &self,
        pod: &Pod,
        bound: &BoundVolume<'_>,
        source: &LocalVolumeSource,
    ) -> Result<PathBuf, VolumeError> {
        let name = bound.name();
        let path = Path::new(&source.path);
        let metadata = path.stat().map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => {
                VolumeError::set_up(name, format!("path {:?} does not exist", source.path))
            }
            _ => VolumeError::set_up(name, format!("path {:?}: {error}", source.path)),
        })?;

        let options = nfs::mount_options(&bound.persistent);
        let mut target = mount_point(&self.paths.pod_dir(uid(pod)), bound.mount_name(pod));
        if metadata.file_type().is_block_device() {
            let mounted = self.mount_device(pod, bound, source, options, &target).await;
            mounted.map_err(|error| VolumeError::mount_device(name, error))?;
        } else if !metadata.is_dir() {
            return Err(VolumeError::set_up(name, "only directory and block device are supported"));
        } else if options.is_empty() {
            path.clone_into(&mut target);
        } else {
            self.bind_with_options(path, &options, &target)
                .await
                .map_err(|error| VolumeError::set_up(name, error))?;
        }

        let owned = self.apply_fs_group_if_first(pod, bound, path, &target).await;
        owned.map_err(|error| VolumeError::set_up(name, error))?;
        self.expand_local_volume(pod, bound, &target).await;
        Ok(target)
    }

    async fn mount_device(
        &self,
        pod: &Pod,
        bound: &BoundVolume<'_>,
        source: &LocalVolumeSource,
        mut options: Vec<String>,
        target: &Path,
    ) -> anyhow::Result<()> {
        let lock = self.device_mounts.lock(uid(pod).to_owned()).await;
        if self.is_mount_point(target)? {
            return Ok(());
        }

        host::files::create_dir(target, 0o750)?;
        let device = PathBuf::from(&source.path);
        let fs_type = source.fs_type.clone().unwrap_or_default();
        let target = target.to_owned();

        // A pod that only reads never formats the device. Any other file system is mounted writable, since it cannot be
        // mounted both ways; the pod's containers get it read-only.
        if pvc::is_read_only(bound.volume) && !filesystems::has_signature(&LinuxRunner, &device).await? {
            options.push("ro".to_owned());
        }

        // In a task, so that deleting the pod kills no `mkfs` or `fsck`.
        let mount = self.context.tasks.spawn(async move {
            let size = device_size(&device)?;
            let desired =
                MountSpec { fs_type: &fs_type, options: &options, blank: Blank::AnyContent, attachment: "" };
            let mounted = filesystems::mount(&LinuxRunner, &device, size, &desired, &target).await;
            drop(lock);
            mounted
        });
        mount.await?
    }

    async fn bind_with_options(
        &self,
        directory: &Path,
        options: &[String],
        target: &Path,
    ) -> anyhow::Result<()> {
        if !self.is_mount_point(target)? {
            host::files::create_dir(target, 0o750)?;
            self.mounts.bind(directory, target)?;
        }

        // A bind mount takes options only on remount. No container gets the mount before that has succeeded.
        let options = format!("remount,bind,{}", options.join(","));
        LinuxRunner.run(&tool_command("mount", &["-o", &options], target)).await?;
        Ok(())
    }

    /// Changing the group under a running pod would take its access away.
    async fn apply_fs_group_if_first(
        &self,
        pod: &Pod,
        bound: &BoundVolume<'_>,
        local_path: &Path,
        target: &Path,
    ) -> std::io::Result<()> {
        let Some(requested_gid) = fs_group(pod) else { return Ok(()) };
        if !self.is_mounted_by_another_pod(pod, local_path)? {
            if !pvc::is_read_only(bound.volume) {
                let policy = default_change_policy(bound);
                apply_fs_group(&self.events, pod, bound.name(), target, policy).await;
            }
            return Ok(());
        }

        let actual_gid = target.stat()?.gid();
        if actual_gid != requested_gid {
            let note = format!(
                "The requested fsGroup is {requested_gid}, but the volume {} has GID {actual_gid}. The volume may not be shareable.",
                bound.name()
            );
            self.events.pod_event(pod, EventType::Warning, "AlreadyMountedVolume", note);
        }
        Ok(())
    }

    /// Whether the kubelet expands the volume: it is `local`, or its size is enforced.
    pub(super) fn is_local_volume(&self, pod: &Pod, volume: &Volume) -> bool {
        match ClaimRecord::read(&self.paths.pod_dir(uid(pod)), &volume.name) {
            Ok(record) => record.is_some_and(|record| record.local_path.is_some() || record.is_size_enforced),
            Err(error) => {
                tracing::warn!(%error, pod = full_name(pod), volume = volume.name, "failed to read a volume's record");
                false
            }
        }
    }

    /// The periodic check of a volume that is set up at `target`. A failure never keeps containers from starting.
    pub(super) async fn check_local_volume(&self, pod: &Pod, volume: &Volume, target: &Path) {
        if let Err(error) = self.expand_if_requested(pod, volume, target).await {
            tracing::warn!(
                error = error.to_string(),
                pod = full_name(pod),
                volume = volume.name,
                "failed to check a local volume"
            );
        }
    }

    async fn expand_if_requested(&self, pod: &Pod, volume: &Volume, target: &Path) -> anyhow::Result<()> {
        let Some(claim_name) = pvc::claim_name(pod, volume) else { return Ok(()) };
        let claim = self.read_claim(pod, &claim_name).await?;
        let has_lost_limit = self.has_lost_size_limit(pod, volume, target)?;
        if !has_lost_limit && !csi::may_need_expansion(&claim) {
            return Ok(());
        }

        let persistent = self.bound_volume(&claim).await?;
        if has_lost_limit && let Err(error) = self.enforce_size(&persistent, target).await {
            let note =
                format!("The running containers can write beyond the size of PVC {claim_name}: {error}");
            self.events.pod_event(pod, EventType::Warning, "VolumeSizeNotEnforced", note);
        }
        self.expand_local_volume(pod, &BoundVolume { volume, claim, persistent }, target).await;
        Ok(())
    }

    /// Completes an expansion, after an administrator has grown the storage and raised the PersistentVolume's capacity, or
    /// the provisioner has raised that of a volume whose size is enforced.
    pub(super) async fn expand_local_volume(&self, pod: &Pod, bound: &BoundVolume<'_>, target: &Path) {
        let Some(size) = csi::pending_size(&bound.claim, &bound.persistent) else { return };
        let grown = match self.enforce_size(&bound.persistent, target).await {
            Ok(()) => grow_file_system(bound, target).await,
            Err(error) => Err(error),
        };
        self.csi.conclude_expansion(pod, &bound.claim, grown.map(|()| size)).await;
    }
}

/// A directory and a raw block volume need nothing.
async fn grow_file_system(bound: &BoundVolume<'_>, target: &Path) -> anyhow::Result<()> {
    let Some(path) = ClaimRecord::of(&bound.persistent).local_path else { return Ok(()) };
    if bound.is_block() || path.is_directory() {
        return Ok(());
    }

    ensure!(!pvc::is_read_only(bound.volume), "requested read-only file system");
    let size = device_size(&path)?;
    filesystems::grow(&LinuxRunner, &path, size, target).await
}
