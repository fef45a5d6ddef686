//! The calls of the CSI Node service. Each can be repeated, and the mount table is their only state.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use host::mount::Mounts;
use host::process::Runner;
use offload::PathExt;
use offload::fs::File;

use super::device::{Device, Devices, block_device_at};
use crate::volumes::csi::messages::*;
use crate::volumes::filesystems::{self, Blank, MountSpec, tool_command};

/// A device appears shortly after the cloud reports the attachment. The kubelet retries if it takes longer.
const DEVICE_POLLS: usize = 20;
const DEVICE_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct NodePlugin {
    pub devices: Devices,
    pub mounts: Arc<dyn Mounts>,
    pub runner: Arc<dyn Runner>,
}

/// `None` for a block volume.
fn mount_of(capability: Option<&VolumeCapability>) -> Option<&MountVolume> {
    capability?.mount.as_ref()
}

fn read_mountinfo() -> Result<String> {
    Ok(String::from_utf8_lossy(&offload::fs::read("/proc/self/mountinfo")?).into_owned())
}

fn require_same_device(staged: &Path, device: &Device) -> Result<()> {
    ensure!(
        staged.stat()?.dev() == device.number,
        "the volume was detached while it was mounted; delete the pods that use it on this node"
    );
    Ok(())
}

/// Flushes the file system or the block device that is mounted at a path.
fn flush_to_disk(mount_point: &Path) -> std::io::Result<()> {
    let file = File::open(mount_point)?;
    if mount_point.is_directory() {
        Ok(offload::in_place(|| rustix::fs::syncfs(&file))?)
    } else {
        file.sync_all()
    }
}

impl NodePlugin {
    fn is_mounted(&self, path: &Path) -> Result<bool> {
        // Only the parent is looked at: a file system whose disk is gone fails every call.
        Ok(path.parent().is_some_and(Path::is_present)
            && self.mounts.under(path)?.iter().any(|at| at == path))
    }

    async fn wait_for_device(&self, handle: &str, device_path: Option<&String>) -> Result<Device> {
        let device_path = device_path.map_or("", String::as_str);
        for poll in 0..DEVICE_POLLS {
            if let Some(device) = self.devices.find(&*self.runner, handle, device_path).await? {
                return Ok(device);
            }
            if poll == 0 {
                self.devices.rescan_scsi_hosts();
            }
            tokio::time::sleep(DEVICE_POLL_INTERVAL).await;
        }
        bail!("no device on this node is identifiable as volume {handle}, attached as {device_path}")
    }

    pub async fn stage(&self, request: &NodeStageVolumeRequest) -> Result<Empty> {
        let Some(mount) = mount_of(request.volume_capability.as_ref()) else { return Ok(Empty {}) };
        let context = &request.publish_context;
        let target = Path::new(&request.staging_target_path);

        let device = self.wait_for_device(&request.volume_id, context.get("devicePath")).await?;
        if self.is_mounted(target)? {
            require_same_device(target, &device)?;
            return Ok(Empty {});
        }
        device.require_unmounted(&read_mountinfo()?)?;

        let blank = match context.get("unwrittenBlocks").map(String::as_str) {
            Some("random") => Blank::ZeroesOrNoise,
            _ => Blank::Zeroes,
        };
        let attachment = context.get("attachmentUID").map_or("", String::as_str);
        let desired = MountSpec { fs_type: &mount.fs_type, options: &mount.mount_flags, blank, attachment };
        filesystems::mount(&*self.runner, &device.path, device.current_size()?, &desired, target).await?;
        Ok(Empty {})
    }

    pub async fn publish(&self, request: &NodePublishVolumeRequest) -> Result<Empty> {
        let staged = Path::new(&request.staging_target_path);
        let target = Path::new(&request.target_path);
        if !self.is_mounted(target)? {
            let device =
                self.wait_for_device(&request.volume_id, request.publish_context.get("devicePath")).await?;
            let source = if mount_of(request.volume_capability.as_ref()).is_some() {
                ensure!(self.is_mounted(staged)?, "the volume is not staged");
                require_same_device(staged, &device)?;
                host::files::create_dir(target, 0o750)?;
                staged.to_owned()
            } else {
                device.require_unmounted(&read_mountinfo()?)?;
                File::create(target)?;
                device.path
            };
            self.mounts.bind(&source, target).with_context(|| format!("cannot bind {}", source.display()))?;
        }

        if request.readonly {
            self.runner.run(&tool_command("mount", &["-o", "remount,bind,ro"], target)).await?;
        }
        Ok(Empty {})
    }

    pub async fn unpublish(&self, request: &NodeTeardownRequest) -> Result<Empty> {
        self.unmount(request).await?;

        let target = Path::new(&request.path);
        match target.lstat() {
            Ok(found) if found.is_dir() => offload::fs::remove_dir(target)?,
            Ok(_) => offload::fs::remove_file(target)?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(error.into()),
        }
        Ok(Empty {})
    }

    /// Fails while the mount is busy, so that the disk is not detached.
    pub async fn unmount(&self, request: &NodeTeardownRequest) -> Result<Empty> {
        let path = Path::new(&request.path).to_owned();
        if !self.is_mounted(&path)? {
            return Ok(Empty {});
        }

        // Another mount namespace may keep the file system mounted, and then unmounting writes nothing back.
        let mount_point = path.clone();
        let flush = small_code::spawn_blocking(move || flush_to_disk(&mount_point));
        if let Err(error) = flush.await? {
            tracing::warn!(%error, volume = request.volume_id, "failed to flush a disk before unmounting it");
        }

        self.runner.run(&tool_command("umount", &[], &path)).await?;
        Ok(Empty {})
    }

    pub async fn expand(&self, request: &NodeExpandVolumeRequest) -> Result<NodeExpandVolumeResponse> {
        let published = Path::new(&request.volume_path);
        ensure!(self.is_mounted(published)?, "the volume is not published at {}", published.display());

        let block_device = block_device_at(published);
        let device = self.devices.by_number(block_device.unwrap_or(published.stat()?.dev()))?;
        let size = device.current_size()?;
        let capacity_bytes = i64::try_from(size)?;
        let required = request.capacity_range.map_or(0, |range| range.required_bytes);
        ensure!(
            capacity_bytes >= required,
            "{} has not grown to {required} bytes yet",
            device.path.display()
        );

        if block_device.is_none() {
            filesystems::grow(&*self.runner, &device.path, size, published).await?;
        }
        Ok(NodeExpandVolumeResponse { capacity_bytes })
    }
}
