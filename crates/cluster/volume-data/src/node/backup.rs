//! Runs restic on a volume. A backup has the files as they were at one instant, which is what a database recovers from.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use file_tree::{Baseline, Cloner, Survey};
use host::process::{LinuxRunner, Runner as _};
use http::Method;
use offload::Mutex;
use pod_rules::volume_record::Sibling;
use pod_rules::volume_status::MAX_PAUSE;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Session, Volume};
use crate::protocol::{BackupOrder, Contents, Label, Parent, REPOSITORY, Reply, describe_error};
use crate::repository::content_tags;
use crate::restic::{self, Backend, Restic, Side};

/// Each pass while the pods run leaves less for the next one.
const MAX_LIVE_PASSES: usize = 3;
/// A pod that starts during the pause is not paused, so the pass may have to be repeated.
const MAX_PAUSES: usize = 3;
/// restic's exit status for a snapshot without some files.
const INCOMPLETE: i32 = 3;
/// A snapshot's time is that of restic's start, which is a little later than the clone's.
const CLONE_LEAD_SECONDS: i64 = 60;

/// Why the last pass was of no use. Another way to copy the files would fare no better.
#[derive(Debug, thiserror::Error)]
enum PauseError {
    #[error(
        "the last changes took longer to read than the {} s for which the pods may be paused. Raise that with the PVC annotation \
         {MAX_PAUSE}, or back up at a quieter time",
        .0.as_secs()
    )]
    TooLong(Duration),
    #[error(
        "the volume kept changing while its pods were paused; something else writes to it, such as a pod with a hostPath"
    )]
    KeptChanging,
}

/// One backup of one directory.
struct Backup<'a> {
    session: &'a Session,
    volume: &'a Volume,
    path: PathBuf,
    max_pause: Duration,
    restic: Restic,
    /// The ID of the newest snapshot, with which restic compares the files.
    parent: Arc<Mutex<Option<String>>>,
    label: Option<Label>,
    /// Of the snapshot that was saved last.
    contents: Mutex<Option<Contents>>,
}

impl Session {
    pub(super) async fn start_restic(
        &self,
        volume: &Volume,
        password: String,
        saved: Arc<Mutex<Option<String>>>,
    ) -> Result<Restic> {
        let link = self.link.clone();
        let backend: Backend = Arc::new(move |request| {
            let path = request.uri().path().strip_prefix(REPOSITORY).unwrap_or_default();
            if let Some(id) = path.strip_prefix("/snapshots/")
                && request.method() == Method::POST
            {
                *saved.lock() = Some(id.to_owned());
            }
            Box::pin(link.clone().forward(request))
        });

        let work_dir = self.restic.work_dirs(Side::Agent).join(&volume.name);
        Restic::start(self.restic.find().await?, password, work_dir, backend, &self.volumes.context.entropy)
            .await
    }

    pub(super) async fn back_up(&self, volume: &Volume, path: PathBuf, order: BackupOrder) -> Result<Reply> {
        let BackupOrder { password, parent, max_pause, label } = order;
        let newest = Arc::new(Mutex::new(parent.as_ref().map(|parent| parent.id.clone())));
        let restic = self.start_restic(volume, password, newest.clone()).await?;
        let instant = volume.sibling(Sibling::Instant, &path, "backup");
        let backup = Backup {
            session: self,
            volume,
            path,
            max_pause,
            restic,
            parent: newest,
            label,
            contents: Mutex::default(),
        };

        let clone = InstantCopy { session: self, path: instant };
        let paused = match backup.clone_volume(&clone.path).await {
            Ok(Some((survey, paused))) => {
                backup.save_clone(&clone.path, &survey, parent).await?;
                paused
            }
            Ok(None) => backup.save_in_passes().await?,
            Err(error) if error.is::<PauseError>() => return Err(error),
            Err(error) => {
                tracing::warn!(
                    volume = volume.name,
                    error = describe_error(&error),
                    "failed to clone a volume; backing it up in passes"
                );
                drop(clone);
                backup.save_in_passes().await?
            }
        };
        let contents = backup.contents.lock().take();
        Ok(Reply { paused, contents, ..Reply::default() })
    }
}

/// Removes the directory of a clone when dropped.
struct InstantCopy<'a> {
    session: &'a Session,
    path: PathBuf,
}

impl Drop for InstantCopy<'_> {
    fn drop(&mut self) {
        let (volumes, lock, path) =
            (self.session.volumes.clone(), self.session.lock.clone(), self.path.clone());
        self.session.volumes.context.tasks.spawn_blocking(move || {
            let _held = lock;
            if let Err(error) = volumes.remove(&path) {
                tracing::warn!(error = describe_error(&error), "failed to remove the clone of a volume");
            }
        });
    }
}

impl Backup<'_> {
    async fn on_volume<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> Result<T, file_tree::Error> + Send + 'static,
    ) -> Result<T> {
        let path = self.path.clone();
        self.session.blocking(move || Ok(work(&path)?)).await
    }

    /// Returns whether the snapshot has all files.
    async fn save(&self, directory: &Path, survey: &Survey, flags: &[&str]) -> Result<Result<()>> {
        self.session.link.report_total(survey.bytes).await?;
        *self.contents.lock() =
            Some(Contents { bytes: survey.bytes, has_holes: survey.has_holes, memo: String::new() });

        let mut options = vec![format!("--tag={}", content_tags(&self.volume.name, survey))];
        // restic would otherwise choose a parent itself, by the clock, and perhaps a damaged one.
        options.push(self.parent.lock().as_ref().map_or("--force".to_owned(), |id| format!("--parent={id}")));
        if let Some(Label { tags, time }) = &self.label {
            options.extend([format!("--tag={tags}"), format!("--time={}", time.strftime("%F %T"))]);
        }

        let mut args = vec!["backup", "--quiet", "--host=skiff"];
        args.extend(options.iter().map(String::as_str));
        args.extend(flags);
        if self.restic.has_sparse_restore() {
            args.push("--no-scan");
        }
        args.push("data");

        let output = LinuxRunner.output(&self.restic.command_on(directory, false, &args)).await?;
        match output.status {
            0 => Ok(Ok(())),
            INCOMPLETE => Ok(Err(restic::describe_failure(&output))),
            _ => Err(restic::describe_failure(&output)),
        }
    }

    /// Runs `pass` while nothing changes the volume. Returns its survey, and for how long pods were paused.
    async fn while_paused<F: Future<Output = Result<()>>>(
        &self,
        pass: impl Fn(Survey) -> F,
    ) -> Result<(Survey, Option<Duration>)> {
        let volumes = &self.session.volumes;
        for _ in 0..MAX_PAUSES {
            let pods = volumes.pods_using(&self.volume.name, &self.path)?;
            let (has_pods, started) = (!pods.is_empty(), Instant::now());
            let pause = volumes.pause(pods, self.max_pause).await?;

            let reading = async {
                let before = self.on_volume(file_tree::survey).await?;
                let passed = pass(before.clone()).await;
                let is_unchanged = self.on_volume(file_tree::survey).await?.fingerprint == before.fingerprint;
                if is_unchanged { passed.map(|()| Some(before)) } else { Ok(None) }
            };
            let limit = if has_pods { self.max_pause } else { restic::NO_LIMIT };
            let read = tokio::time::timeout_at(started + limit, reading).await;

            let has_held = pause.resume().await? || !has_pods;
            let Ok(read) = read else { bail!(PauseError::TooLong(self.max_pause)) };
            ensure!(has_held, PauseError::TooLong(self.max_pause));
            if let Some(survey) = read? {
                return Ok((survey, has_pods.then(|| started.elapsed())));
            }
        }
        Err(anyhow!(PauseError::KeptChanging))
    }

    /// Backs the volume up while its pods run, and pauses them for one more pass if they have written meanwhile.
    async fn save_in_passes(&self) -> Result<Option<Duration>> {
        let mut passes = 0;
        let baseline = loop {
            let baseline = Arc::new(self.on_volume(Baseline::take).await?);
            let started = Instant::now();
            let complete = self.save(&self.path, baseline.survey(), &[]).await?;
            let is_quick = started.elapsed() < self.max_pause / 2;

            let compared = baseline.clone();
            if self.on_volume(move |path| compared.is_unchanged(path)).await? {
                return complete.map(|()| None);
            }
            self.touch_changed(&baseline).await?;

            passes += 1;
            if is_quick || passes == MAX_LIVE_PASSES {
                break baseline;
            }
        };

        let paused =
            self.while_paused(|survey| async move { self.save(&self.path, &survey, &[]).await? }).await;
        self.touch_changed(&baseline).await?;
        Ok(paused?.1)
    }

    /// A write to a mapped page that is already dirty changes no time, so restic would take the file for the one that it has read.
    async fn touch_changed(&self, baseline: &Arc<Baseline>) -> Result<()> {
        let baseline = baseline.clone();
        self.on_volume(move |path| baseline.touch_changed(path)).await
    }

    /// Makes `clone` the volume at one instant, or returns `None` if the file system has no reflinks.
    async fn clone_volume(&self, clone: &Path) -> Result<Option<(Survey, Option<Duration>)>> {
        let (volumes, path, target) = (self.session.volumes.clone(), self.path.clone(), clone.to_owned());
        let started = self.session.blocking(move || {
            volumes.remove(&target)?;
            if !file_tree::can_clone(target.parent().unwrap_or(&target))? {
                return Ok(None);
            }
            volumes.create(&target)?;
            Ok(Some((Baseline::take(&path)?, Cloner::new(&path, &target)?)))
        });
        let Some((baseline, cloner)) = started.await? else { return Ok(None) };

        let cloner = Arc::new(tokio::sync::Mutex::new(cloner));
        let pass = |_| async {
            // The thread stops when this future is dropped.
            let stop = CancellationToken::new();
            let _stop_on_drop = stop.clone().drop_guard();
            let mut cloner = cloner.clone().lock_owned().await;
            self.on_volume(move |_| cloner.pass(&|| stop.is_cancelled())).await
        };

        let survey = baseline.survey().clone();
        pass(survey.clone()).await?;
        if self.on_volume(move |path| baseline.is_unchanged(path)).await? {
            return Ok(Some((survey, None)));
        }
        pass(survey).await?;
        self.while_paused(pass).await.map(Some)
    }

    /// Each clone has new inodes, so restic can go only by sizes and modification times.
    async fn save_clone(&self, clone: &Path, survey: &Survey, parent: Option<Parent>) -> Result<()> {
        if let Some(parent) = parent {
            let since = parent.time.as_second() - CLONE_LEAD_SECONDS;
            if self.on_volume(move |path| file_tree::has_backdated_changes(path, since)).await? {
                *self.parent.lock() = None;
            }
        }
        self.save(clone, survey, &["--ignore-inode"]).await?
    }
}
