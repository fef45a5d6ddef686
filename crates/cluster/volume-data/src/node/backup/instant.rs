//! Gets one instant of a directory into a snapshot, in one of three ways:
//!
//! 1. restic reads the directory, and nothing changes meanwhile.
//! 2. restic reads a private copy, whose last changes were copied during a short pause.
//! 3. Where a copy would take too much space, restic reads the directory again during a pause.
//!
//! restic reads only the files that it finds changed since a parent snapshot. It gets none without a [`Manifest`], and goes by
//! sizes and mtimes alone only where that proves it right.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use file_tree::{Baseline, Cloner, Forecast, Manifest, Method, Scope, Survey, Uncovered};
use host::process::{LinuxRunner, Runner as _};
use host::system::Disk;
use offload::Mutex;
use pod_rules::volume_status::MAX_PAUSE;
use serde::Deserialize;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::protocol::{Label, describe_error};
use crate::repository::content_tags;
use crate::restic::{self, Restic};

/// Each pass while the pods run leaves less for the next one.
const MAX_LIVE_PASSES: usize = 3;
/// A pod that starts during the pause is not paused, so the pass may have to be repeated.
const MAX_PAUSES: usize = 3;
/// What each pause for a copy visits, until one has been of use.
const COPY_PAUSES: [Scope; 5] =
    [Scope::Hot, Scope::Hot, Scope::Everything, Scope::Everything, Scope::Everything];
/// Without reflinks, a file that keeps changing is written several times. Beyond this, restic's reading it costs less.
const MAX_COPY_BYTES: u64 = 1 << 30;
/// A copy leaves this much of a disk free. The kubelet evicts pods at 10%, and removes images at 15%.
const FREE_PERCENT: u64 = 15;
/// For an inode and its name.
const ENTRY_BYTES: u64 = 1024;
/// restic's exit status for a snapshot without some files.
const INCOMPLETE: i32 = 3;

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

/// What a backup needs of its node.
pub trait Node: Sync {
    type Pause: Send;

    fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> impl Future<Output = Result<T>> + Send;
    /// Tells the user what there is to read.
    fn announce(&self, bytes: u64, hole_bytes: u64) -> impl Future<Output = Result<()>> + Send;
    /// It is then empty.
    fn create_scratch(&self) -> impl Future<Output = Result<()>> + Send;
    fn remove_scratch(&self) -> impl Future<Output = Result<()>> + Send;
    /// `None` if no pod has the volume.
    fn pause(&self, limit: Duration) -> impl Future<Output = Result<Option<Self::Pause>>> + Send;
    /// Returns whether the pods were paused until now.
    fn resume(&self, pause: Self::Pause) -> impl Future<Output = Result<bool>> + Send;
}

/// One of restic's, with what is known of its files.
#[derive(Clone)]
pub struct Snapshot {
    pub id: String,
    pub manifest: Arc<Manifest>,
}

/// The snapshot that restic has saved last.
pub struct Saved {
    pub snapshot: Snapshot,
    pub survey: Survey,
    /// All pauses together.
    pub paused: Option<Duration>,
}

/// One backup of one directory.
pub struct Backup<'a, N> {
    pub node: &'a N,
    pub restic: &'a Restic,
    /// Gets the ID of each snapshot that restic saves.
    pub last_saved: &'a Mutex<Option<String>>,
    /// The PV's name.
    pub volume: &'a str,
    pub path: &'a Path,
    /// For a copy. It is beside `path`.
    pub scratch: &'a Path,
    pub max_pause: Duration,
    pub label: Option<Label>,
}

/// Which files restic takes from a parent snapshot without reading them.
#[derive(Clone, Copy)]
enum Reuse<'a> {
    Nothing,
    /// Those with the same path, size, mtime, inode number and ctime.
    SameInode(&'a str),
    /// Those with the same path, size and mtime.
    SameLook(&'a str),
}

/// One run of restic that has saved a snapshot.
struct Run {
    id: String,
    /// The files that it has not read.
    reused: u64,
    /// Why the snapshot may lack files.
    failure: Option<anyhow::Error>,
}

impl Run {
    fn complete(self) -> Result<Run> {
        if let Some(failure) = self.failure { Err(failure) } else { Ok(self) }
    }
}

/// The last line of `restic backup --json`.
#[derive(Deserialize)]
struct Summary {
    files_unmodified: u64,
}

/// How a copy can be made without bringing the disk near to evictions, if at all.
fn choose_method(forecast: &Forecast, can_clone: bool, disk: &Disk) -> Option<Method> {
    if can_clone {
        return Some(Method::Reflink);
    }

    // Half stays for what the pods write meanwhile.
    let spare = |free: u64, total: u64| free.saturating_sub(total / 100 * FREE_PERCENT) / 2;
    let has_inodes = disk.inodes == 0 || forecast.entries <= spare(disk.inodes_free, disk.inodes);
    let spare_bytes = spare(disk.available, disk.total - disk.reserved);
    let max_bytes = spare_bytes.checked_sub(forecast.entries * ENTRY_BYTES)?.min(MAX_COPY_BYTES);

    let fits = has_inodes && forecast.copy_bytes <= max_bytes && !forecast.is_in_memory;
    fits.then_some(Method::Copy { max_bytes })
}

impl<N: Node> Backup<'_, N> {
    pub async fn run(self, parent: Option<Snapshot>) -> Result<Saved> {
        let mut attempt =
            Attempt { tree: self.path.to_owned(), backup: self, parent, paused: Mutex::default() };
        let mut baseline = attempt.take_baseline().await?;

        // restic does not see mounts, but the files that they cover. A pod that started before the mount may write to those.
        let mounts = baseline.survey().mounts.clone();
        let uncovered = if mounts.is_empty() { None } else { Some(attempt.on_tree(Uncovered::new).await?) };
        if let Some(uncovered) = &uncovered {
            attempt.tree = uncovered.path();
            baseline = attempt.take_baseline().await?;
        }

        let (snapshot, mut survey) = attempt.save(baseline).await?;
        if !mounts.is_empty() {
            survey.mounts = mounts;
        }
        let paused = *attempt.paused.lock();
        Ok(Saved { snapshot, survey, paused })
    }
}

/// A backup that is running.
struct Attempt<'a, N> {
    backup: Backup<'a, N>,
    /// Where this process finds what restic finds in the volume's directory.
    tree: PathBuf,
    /// An earlier backup, or the latest pass of this one.
    parent: Option<Snapshot>,
    paused: Mutex<Option<Duration>>,
}

impl<N: Node> Attempt<'_, N> {
    async fn save(&mut self, mut baseline: Arc<Baseline>) -> Result<(Snapshot, Survey)> {
        self.backup.node.announce(baseline.survey().bytes, baseline.forecast().hole_bytes).await?;

        let mut may_copy = true;
        let mut live_passes = 0;
        let mut may_pause = false;
        let mut has_false_inodes = false;
        loop {
            // restic can compare a snapshot of a copy with the volume only by look.
            let forecast = baseline.forecast();
            let follows_copy = self.parent.as_ref().is_some_and(|parent| parent.manifest.is_of_copy());
            let is_deceptive = forecast.comparison.deceptive > 0;
            if may_copy
                && (forecast.is_busy || live_passes > 0 || (follows_copy && is_deceptive))
                && let Some(method) = self.find_method(forecast).await?
            {
                match self.save_through_copy(method).await? {
                    Some(saved) => return Ok(saved),
                    None => may_copy = false,
                }
            }

            let reuse = match &self.parent {
                Some(parent) if follows_copy && !is_deceptive => Reuse::SameLook(&parent.id),
                Some(parent) if !has_false_inodes => Reuse::SameInode(&parent.id),
                _ => Reuse::Nothing,
            };
            if may_pause {
                return self.save_while_paused(&baseline, reuse).await;
            }

            let started = Instant::now();
            let run = self.run_restic(self.backup.path, baseline.survey(), reuse).await?;
            let is_quick = started.elapsed() < self.backup.max_pause / 2;
            if self.compare(&baseline, Baseline::is_unchanged).await? {
                let snapshot = Snapshot { id: run.complete()?.id, manifest: baseline.manifest() };
                return Ok((snapshot, baseline.survey().clone()));
            }

            // By look, restic may have given a file of a renamed directory the contents of another. Its own inode would then
            // vouch for them.
            let remainder = self.compare(&baseline, Baseline::remainder).await?;
            has_false_inodes = matches!(reuse, Reuse::SameLook(_)) && remainder.may_have_renames;
            // A write to a mapped page that is already dirty changes no time, so restic would not read the file again.
            self.compare(&baseline, Baseline::touch_changed).await?;

            live_passes += 1;
            may_pause = (is_quick || live_passes == MAX_LIVE_PASSES) && !has_false_inodes;
            self.parent = Some(Snapshot { id: run.id, manifest: Arc::new(remainder.manifest) });
            baseline = self.take_baseline().await?;
        }
    }

    async fn save_while_paused(&self, live: &Arc<Baseline>, reuse: Reuse<'_>) -> Result<(Snapshot, Survey)> {
        for _ in 0..MAX_PAUSES {
            let pass = self.while_paused(async {
                let before = self.compare(live, Baseline::retake).await?;
                let run = self.run_restic(self.backup.path, before.survey(), reuse).await?;
                let after = self.on_tree(file_tree::survey).await?;
                Ok((after.fingerprint == before.survey().fingerprint).then_some((run, before)))
            });

            if let Some((run, instant)) = pass.await? {
                self.compare(live, Baseline::touch_changed).await?;
                let snapshot = Snapshot { id: run.complete()?.id, manifest: instant.manifest() };
                return Ok((snapshot, instant.survey().clone()));
            }
        }
        bail!(PauseError::KeptChanging)
    }

    async fn find_method(&self, forecast: Forecast) -> Result<Option<Method>> {
        let beside = self.backup.scratch.parent().context("the volume has no parent directory")?.to_owned();
        let finding = self.backup.node.blocking(move || {
            // A full disk must not stop a backup.
            let can_clone = file_tree::can_clone(&beside).inspect_err(|error| {
                tracing::warn!(%error, "failed to find out whether a volume can be cloned");
            });
            Ok(choose_method(&forecast, can_clone.unwrap_or(false), &host::system::disk(&beside)?))
        });
        finding.await
    }

    /// `None` if the volume has to be read in place after all.
    async fn save_through_copy(&self, method: Method) -> Result<Option<(Snapshot, Survey)>> {
        let reason = match self.copy_instant(method).await {
            Ok(cloner) => match self.save_copy(&cloner, method).await? {
                Some(saved) => return Ok(Some(saved)),
                None => "restic has not reused the files that it should have".to_owned(),
            },
            Err(error) if error.is::<PauseError>() => return Err(error),
            Err(error) => describe_error(&error),
        };

        tracing::warn!(
            volume = self.backup.volume,
            reason,
            "failed to clone a volume; backing it up in passes"
        );
        self.backup.node.remove_scratch().await?;
        Ok(None)
    }

    fn copy_path(&self) -> PathBuf {
        self.backup.scratch.join("copy")
    }

    /// Makes the copy the volume at one instant.
    async fn copy_instant(&self, method: Method) -> Result<SharedCloner> {
        self.backup.node.create_scratch().await?;
        let (target, saved) = (self.copy_path(), self.parent_manifest());
        offload::fs::create_dir(&target)?;
        let cloner = self.on_tree(move |tree| Cloner::new(tree, &target, method, saved)).await?;
        let cloner = Arc::new(tokio::sync::Mutex::new(cloner));

        self.on_copy(&cloner, Cloner::pass).await?;
        for scope in COPY_PAUSES {
            let is_quiet = self.on_copy(&cloner, Cloner::pass).await?;
            if is_quiet {
                return Ok(cloner);
            }

            self.while_paused(
                self.on_copy(&cloner, move |cloner, stop| cloner.pass_while_paused(scope, stop)),
            )
            .await?;
            if self.on_copy(&cloner, Cloner::confirm).await? {
                return Ok(cloner);
            }
        }
        bail!(PauseError::KeptChanging)
    }

    /// `None` if restic may have read a placeholder, or skipped a changed file.
    async fn save_copy(&self, cloner: &SharedCloner, method: Method) -> Result<Option<(Snapshot, Survey)>> {
        let describing = self.on_copy(cloner, |cloner, _| Ok((cloner.survey().clone(), cloner.comparison())));
        let (survey, files) = describing.await?;
        let has_placeholders = method != Method::Reflink && files.saved > 0;
        let is_expected = |run: &Run, reusable| {
            if has_placeholders { run.reused == reusable } else { run.reused <= reusable }
        };

        let mut parent = self.parent.as_ref().map(|parent| parent.id.clone());
        if files.saved == 0 && files.deceptive > 0 {
            parent = None;
        }
        let save = async |parent: Option<String>| {
            let reuse = parent.as_deref().map_or(Reuse::Nothing, Reuse::SameLook);
            self.run_restic(&self.copy_path(), &survey, reuse).await?.complete()
        };

        // The copy has new inodes, so restic can go only by looks. To have it read the deceptive files, it first saves a snapshot
        // without them.
        let mut reusable = files.saved;
        if parent.is_some() && files.deceptive > 0 {
            let place = self.backup.scratch.join("hidden");
            offload::fs::create_dir(&place)?;
            let hidden = self.on_copy(cloner, move |cloner, _| cloner.hide_deceptive(&place)).await?;

            let run = save(parent).await?;
            if !is_expected(&run, reusable) {
                return Ok(None);
            }
            self.backup.node.blocking(move || Ok(hidden.put_back()?)).await?;
            (parent, reusable) = (Some(run.id), files.files - files.deceptive);
        }

        let run = save(parent).await?;
        if !is_expected(&run, reusable) {
            return Ok(None);
        }
        let manifest = Arc::new(self.on_copy(cloner, |cloner, _| Ok(cloner.manifest())).await?);
        Ok(Some((Snapshot { id: run.id, manifest }, survey)))
    }

    async fn run_restic(&self, directory: &Path, survey: &Survey, reuse: Reuse<'_>) -> Result<Run> {
        let Backup { restic, volume, label, last_saved, .. } = &self.backup;
        let mut options = vec![format!("--tag={}", content_tags(volume, survey))];
        match reuse {
            // restic would otherwise choose a parent itself, by the clock, and perhaps a damaged one.
            Reuse::Nothing => options.push("--force".to_owned()),
            Reuse::SameInode(parent) => options.push(format!("--parent={parent}")),
            Reuse::SameLook(parent) => {
                options.extend([format!("--parent={parent}"), "--ignore-inode".to_owned()])
            }
        }
        if let Some(Label { tags, time }) = label {
            options.extend([format!("--tag={tags}"), format!("--time={}", time.strftime("%F %T"))]);
        }

        let mut args = vec!["backup", "--quiet", "--json", "--host=skiff"];
        args.extend(options.iter().map(String::as_str));
        if restic.has_sparse_restore() {
            args.push("--no-scan");
        }
        args.push("data");

        let output = LinuxRunner.output(&restic.command_on(directory, false, &args)).await?;
        let failure = match output.status {
            0 => None,
            INCOMPLETE => Some(restic::describe_failure(&output)),
            _ => return Err(restic::describe_failure(&output)),
        };
        let last_line = output.stdout.trim_ascii_end().rsplit(|byte| *byte == b'\n').next();
        let summary: Summary =
            serde_json::from_slice(last_line.unwrap_or_default()).context("restic has printed no summary")?;

        let id = last_saved.lock().take().context("restic has saved no snapshot")?;
        Ok(Run { id, reused: summary.files_unmodified, failure })
    }

    async fn while_paused<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let Backup { node, max_pause, .. } = self.backup;
        let started = Instant::now();
        let Some(pause) = node.pause(max_pause).await? else { return work.await };

        let outcome = tokio::time::timeout_at(started + max_pause, work).await;
        let has_held = node.resume(pause).await?;
        *self.paused.lock().get_or_insert_default() += started.elapsed();

        ensure!(has_held, PauseError::TooLong(max_pause));
        outcome.map_err(|_| PauseError::TooLong(max_pause))?
    }

    fn parent_manifest(&self) -> Arc<Manifest> {
        self.parent.as_ref().map(|parent| parent.manifest.clone()).unwrap_or_default()
    }

    async fn take_baseline(&self) -> Result<Arc<Baseline>> {
        let saved = self.parent_manifest();
        self.on_tree(move |tree| Baseline::take(tree, &saved)).await.map(Arc::new)
    }

    async fn compare<T: Send + 'static>(
        &self,
        baseline: &Arc<Baseline>,
        work: fn(&Baseline, &Path) -> Result<T, file_tree::Error>,
    ) -> Result<T> {
        let baseline = baseline.clone();
        self.on_tree(move |tree| work(&baseline, tree)).await
    }

    async fn on_tree<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> Result<T, file_tree::Error> + Send + 'static,
    ) -> Result<T> {
        let tree = self.tree.clone();
        self.backup.node.blocking(move || Ok(work(&tree)?)).await
    }

    /// The thread stops when the future is dropped.
    async fn on_copy<T: Send + 'static>(
        &self,
        cloner: &SharedCloner,
        work: impl FnOnce(&mut Cloner, &dyn Fn() -> bool) -> Result<T, file_tree::Error> + Send + 'static,
    ) -> Result<T> {
        let stop = CancellationToken::new();
        let _stop_on_drop = stop.clone().drop_guard();
        let mut cloner = cloner.clone().lock_owned().await;
        self.backup.node.blocking(move || Ok(work(&mut cloner, &|| stop.is_cancelled())?)).await
    }
}

type SharedCloner = Arc<tokio::sync::Mutex<Cloner>>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_leaves_space_and_inodes() {
        let disk =
            Disk { total: 100 << 30, available: 50 << 30, reserved: 0, inodes: 1000, inodes_free: 500 };
        let small = Forecast { entries: 100, copy_bytes: 100 << 20, ..Forecast::default() };
        let large = Forecast { copy_bytes: 2 << 30, ..small };

        assert_eq!(choose_method(&small, false, &disk), Some(Method::Copy { max_bytes: MAX_COPY_BYTES }));
        assert_eq!(choose_method(&large, false, &disk), None);
        assert_eq!(choose_method(&large, true, &disk), Some(Method::Reflink));
        assert_eq!(choose_method(&small, false, &Disk { available: 15 << 30, ..disk }), None);
        assert_eq!(choose_method(&small, false, &Disk { inodes_free: 300, ..disk }), None);
        assert_eq!(choose_method(&Forecast { is_in_memory: true, ..small }, false, &disk), None);
    }
}
