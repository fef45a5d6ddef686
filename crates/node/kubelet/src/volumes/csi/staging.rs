//! Stages a volume for its first pod on the node, and unstages it after its last one.
//!
//! Unstaging runs in the background, so a driver that fails it keeps no pod from being deleted. Until it succeeds the
//! volume stays in the Node's `volumesInUse`, and so stays attached.

use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;

use node_files::files;
use node_files::paths::unmount_and_remove;
use offload::PathExt;
use small_code::SpawnBoxed;
use transport::retry::Backoff;

use super::calls::{VolumeLock, is_final};
use super::messages::{Empty, NodeStageVolumeRequest, NodeTeardownRequest};
use super::records::{self, PodVolume, Publication};
use super::{CsiManager, Driver, PublishError, UnregisteredDriver};

const UNSTAGE_RETRY: Backoff = Backoff::from_millis(500, 30_000);

#[derive(Debug, thiserror::Error)]
enum UnstageError {
    #[error(transparent)]
    Unregistered(#[from] UnregisteredDriver),
    #[error(transparent)]
    Driver(#[from] grpc::Error),
    #[error(transparent)]
    Files(#[from] io::Error),
}

impl CsiManager {
    pub(super) fn is_staged(&self, volume: &PodVolume) -> bool {
        self.lock().staged.contains(&volume.staging_dir(&self.paths))
    }

    pub(super) async fn stage(
        &self,
        lock: &VolumeLock,
        driver: &Driver,
        volume: &PodVolume,
        request: NodeStageVolumeRequest,
    ) -> Result<(), PublishError> {
        create_staging_target(&volume.staging_target(&self.paths))?;

        let method = "/csi.v1.Node/NodeStageVolume";
        if let Err(error) = self.call_locked::<_, Empty>(lock, driver, method, request).await {
            if is_final(&error) {
                self.forget_failed_staging(volume)?;
            }
            return Err(PublishError::Stage(error));
        }

        self.lock().staged.insert(volume.staging_dir(&self.paths));
        Ok(())
    }

    /// A driver that refused to stage a volume is not asked to unstage it, unless it had staged it for an earlier kubelet.
    fn forget_failed_staging(&self, volume: &PodVolume) -> io::Result<()> {
        if volume.users(&self.paths)?.iter().any(|user| user.record.publication != Publication::Absent) {
            return Ok(());
        }

        match offload::fs::remove_dir(volume.staging_target(&self.paths)) {
            // The driver has left a mount or files there, which only unstaging removes.
            Err(error)
                if matches!(error.kind(), io::ErrorKind::ResourceBusy | io::ErrorKind::DirectoryNotEmpty) =>
            {
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Starts unstaging a volume that its last pod releases. The caller holds its lock.
    pub(super) fn release_staging(self: &Arc<Self>, volume: &PodVolume) -> io::Result<()> {
        if self.is_staged(volume) || volume.may_be_staged(&self.paths)? {
            volume.write_unstage_file(&self.paths)?;
            self.unstage_in_background(volume.clone());
            return Ok(());
        }
        host::files::remove::remove_tree(&volume.staging_dir(&self.paths))
    }

    /// Continues the unstaging that an earlier kubelet left unfinished.
    pub fn resume_unstaging(self: &Arc<Self>) {
        match records::pending_unstage(&self.paths) {
            Ok(volumes) => {
                for volume in volumes {
                    self.unstage_in_background(volume);
                }
            }
            Err(error) => tracing::error!(%error, "failed to read which CSI volumes must be unstaged"),
        }
    }

    fn unstage_in_background(self: &Arc<Self>, volume: PodVolume) {
        let csi = self.clone();
        let retry = async move {
            let mut backoff = UNSTAGE_RETRY;
            while let Err(error) = csi.unstage(&volume).await {
                tracing::warn!(%error, volume = volume.name, "failed to unstage a CSI volume; retrying");
                backoff.wait().await;
            }
        };
        self.context.tasks.spawn_boxed(self.context.shutdown.clone().run_until_cancelled_owned(retry));
    }

    async fn unstage(&self, volume: &PodVolume) -> Result<(), UnstageError> {
        let paths = &self.paths;
        let lock = self.lock_volume(&volume.record).await;
        let file = volume.unstage_file(paths);
        if !file.try_is_present()? {
            return Ok(());
        }

        // A new pod takes the volume over, and releases it in its turn.
        if volume.users(paths)?.is_empty() {
            let driver = self.driver(&volume.record.driver_name)?;
            // Even a call that fails may undo part of the staging, so the next pod stages again.
            self.lock().staged.remove(&volume.staging_dir(paths));
            let request = NodeTeardownRequest {
                volume_id: volume.record.volume_handle.clone(),
                path: self.path_for_driver(&driver, &volume.staging_target(paths)),
            };
            self.call_locked::<_, Empty>(&lock, &driver, "/csi.v1.Node/NodeUnstageVolume", request).await?;
            unmount_and_remove(self.mounts.as_ref(), &volume.staging_dir(paths))?;
        }

        files::remove_file(&file)?;
        self.notify_volumes_in_use_changed();
        Ok(())
    }
}

/// An existing directory is not touched: it may be the root of the volume, staged for another pod, or a hung mount.
fn create_staging_target(path: &Path) -> io::Result<()> {
    host::files::create_dir(path.parent().unwrap_or(path), 0o750)?;
    match offload::in_place(|| std::fs::DirBuilder::new().mode(0o750).create(path)) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}
