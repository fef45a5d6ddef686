//! A node's part of a backup. A backup has the files as they were at one instant, which is what a database recovers from.

mod instant;
mod manifests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use http::Method;
use kubelet::volume_sessions::Pause;
use offload::Mutex;
use pod_rules::volume_record::Sibling;

use self::instant::{Backup, Node, Saved};
use self::manifests::Manifests;
use super::transfer::describe_mounts;
use super::{Session, Volume};
use crate::protocol::{BackupOrder, Contents, HOLES, REPOSITORY, Reply, TOTAL, describe_error};
use crate::restic::{Backend, Restic, Side};

impl Session {
    /// `saved` gets the ID of each snapshot that restic saves.
    pub(super) async fn start_restic(
        &self,
        volume: &Volume,
        password: String,
        saved: Arc<Mutex<Option<String>>>,
    ) -> Result<Restic> {
        let link = self.link.clone();
        let backend = note_snapshots(Arc::new(move |request| Box::pin(link.clone().forward(request))), saved);

        let work_dir = self.restic.work_dirs(Side::Agent).join(&volume.name);
        Restic::start(self.restic.find().await?, password, work_dir, backend, &self.volumes.context.entropy)
            .await
    }

    pub(super) async fn back_up(&self, volume: &Volume, path: PathBuf, order: BackupOrder) -> Result<Reply> {
        let BackupOrder { password, parent, max_pause, label } = order;
        let last_saved = Arc::default();
        let restic = self.start_restic(volume, password, Arc::clone(&last_saved)).await?;

        let boot_id = self.blocking(|| Ok(host::system::machine()?.boot_id)).await?;
        let manifests = Manifests::new(&self.restic.data_dir, &volume.name, boot_id);
        let parent_id = parent.map(|parent| parent.id);
        let (store, id) = (manifests.clone(), parent_id.clone());
        let parent = self.blocking(move || Ok(id.and_then(|id| store.load(&id)))).await?;

        let scratch = volume.sibling(Sibling::Instant, &path, "backup");
        let node = SessionNode { session: self, volume, path: &path, scratch: &scratch };
        let backup = Backup {
            node: &node,
            restic: &restic,
            last_saved: &last_saved,
            volume: &volume.name,
            path: &path,
            scratch: &scratch,
            max_pause,
            label,
        };

        let Saved { snapshot, survey, paused } = backup.run(parent).await?;
        if let Err(error) = self.blocking(move || manifests.store(&snapshot, parent_id.as_deref())).await {
            tracing::warn!(
                volume = volume.name,
                error = describe_error(&error),
                "failed to note which files a backup has; the next one reads them all"
            );
        }

        Ok(Reply {
            paused,
            contents: Some(Contents { bytes: survey.bytes, has_holes: survey.has_holes }),
            left_out: describe_mounts(&survey.mounts),
            ..Reply::default()
        })
    }
}

fn note_snapshots(backend: Backend, saved: Arc<Mutex<Option<String>>>) -> Backend {
    Arc::new(move |request| {
        let path = request.uri().path().strip_prefix(REPOSITORY).unwrap_or_default();
        if let Some(id) = path.strip_prefix("/snapshots/")
            && request.method() == Method::POST
        {
            *saved.lock() = Some(id.to_owned());
        }
        backend(request)
    })
}

/// Removes the scratch directory when dropped.
struct SessionNode<'a> {
    session: &'a Session,
    volume: &'a Volume,
    path: &'a Path,
    scratch: &'a Path,
}

impl Node for SessionNode<'_> {
    type Pause = Pause;

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.session.blocking(work).await
    }

    async fn announce(&self, bytes: u64, hole_bytes: u64) -> Result<()> {
        self.session.link.report(TOTAL, bytes).await?;
        self.session.link.report(HOLES, hole_bytes).await
    }

    async fn create_scratch(&self) -> Result<()> {
        self.remove_scratch().await?;
        let (volumes, scratch) = (self.session.volumes.clone(), self.scratch.to_owned());
        self.blocking(move || volumes.create(&scratch)).await
    }

    async fn remove_scratch(&self) -> Result<()> {
        let (volumes, scratch) = (self.session.volumes.clone(), self.scratch.to_owned());
        self.blocking(move || volumes.remove(&scratch)).await
    }

    async fn pause(&self, limit: Duration) -> Result<Option<Pause>> {
        let pods = self.session.volumes.pods_using(&self.volume.name, self.path)?;
        if pods.is_empty() { Ok(None) } else { self.session.volumes.pause(pods, limit).await.map(Some) }
    }

    async fn resume(&self, pause: Pause) -> Result<bool> {
        pause.resume().await
    }
}

impl Drop for SessionNode<'_> {
    fn drop(&mut self) {
        let (volumes, lock, scratch) =
            (self.session.volumes.clone(), self.session.lock.clone(), self.scratch.to_owned());
        self.session.volumes.context.tasks.spawn_blocking(move || {
            let _held = lock;
            if let Err(error) = volumes.remove(&scratch) {
                tracing::warn!(error = describe_error(&error), "failed to remove the copy of a volume");
            }
        });
    }
}

#[cfg(test)]
mod tests;
