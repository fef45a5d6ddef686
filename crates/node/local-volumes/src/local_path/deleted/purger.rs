//! Erases deleted volumes, and keeps their sizes and ages. Each base directory has tasks of its own, so a disk that hangs holds up no other.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_client::Context;
use api_client::events::EventType;
use pod_rules::deleted_volumes::RETENTION;
use pod_rules::volume_usage::Resource;
use small_code::SpawnBoxed as _;
use tokio::time::{Instant, sleep, timeout};

use super::space::Verdict;
use super::{Cause, DeletedVolumes, Kept, Stage, describe_files, directories};

/// How soon a disk that was mounted late is noticed, and a purge that failed is repeated.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// How often ages are written. A restart forgets the rest, which only keeps the files longer.
const AGE_INTERVAL: Duration = Duration::from_hours(1);
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// btrfs, XFS and ZFS free the blocks of removed files a little later.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
const RELEASE_INTERVAL: Duration = Duration::from_millis(100);
/// A disk that loses this much meanwhile has a writer, which cannot wait.
const WRITER_BYTES: u64 = 16 << 20;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Purge(String, Cause),
    Wait(Duration),
}

impl DeletedVolumes {
    /// Runs until shutdown.
    pub fn run(self: Arc<Self>) -> impl Future<Output = ()> {
        // At once, so that the eviction manager waits until they have been read.
        let bases = directories::all_bases(&self.paths).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read which directories have deleted volumes");
            self.paths.all_storage_dirs()
        });
        self.update(|state| {
            for base in bases {
                state.bases.entry(base).or_default();
            }
        });

        async move {
            let mut changed = self.changed.subscribe();
            let mut running = BTreeSet::new();
            loop {
                let bases = Vec::from_iter(self.state.lock().bases.keys().cloned());
                for base in bases.into_iter().filter(|base| running.insert(base.clone())) {
                    let Context { tasks, shutdown, .. } = &self.context;
                    tasks.spawn_boxed(
                        shutdown.clone().run_until_cancelled_owned(self.clone().maintain(base.clone())),
                    );
                    tasks.spawn_boxed(shutdown.clone().run_until_cancelled_owned(self.clone().guard(base)));
                }
                if changed.changed().await.is_err() {
                    return;
                }
            }
        }
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        base: &Path,
        work: impl FnOnce(&Self, &Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (volumes, base) = (self.clone(), base.to_owned());
        small_code::spawn_blocking(move || work(&volumes, &base)).await?
    }

    /// Keeps what is known about a base directory's volumes up to date.
    async fn maintain(self: Arc<Self>, base: PathBuf) {
        let mut changed = self.changed.subscribe();
        let mut tried = BTreeSet::new();
        loop {
            let refresh =
                |volumes: &Self, base: &Path| volumes.scan(base).and_then(|()| volumes.record_ages(base));
            if let Err(error) = self.blocking(&base, refresh).await {
                tracing::warn!(directory = %base.display(), %error, "failed to update the records of deleted volumes");
            }

            let next_scan = Instant::now() + SCAN_INTERVAL;
            loop {
                changed.mark_unchanged();
                if let Some(id) = self.find_unmeasured(&base, &tried) {
                    tried.insert(id.clone());
                    if let Err(error) =
                        self.blocking(&base, move |volumes, base| volumes.measure(base, &id)).await
                    {
                        tracing::warn!(directory = %base.display(), %error, "failed to measure a deleted volume");
                    }
                } else if !matches!(tokio::time::timeout_at(next_scan, changed.changed()).await, Ok(Ok(()))) {
                    break;
                }
            }
            tried.clear();
        }
    }

    fn find_unmeasured(&self, base: &Path, tried: &BTreeSet<String>) -> Option<String> {
        let state = self.state.lock();
        let mut intact =
            state.kept.iter().filter(|(_, kept)| kept.base == base && kept.stage == Stage::Intact);
        let (id, _) = intact.find(|(id, kept)| kept.record.volume.bytes.is_none() && !tried.contains(*id))?;
        Some(id.clone())
    }

    fn measure(&self, base: &Path, id: &str) -> io::Result<()> {
        let bytes = host::files::disk_usage::taken(&super::Entry::new(base, id).data())?.bytes;
        self.rewrite(base, id, &|kept| kept.record.volume.bytes = Some(bytes))
    }

    /// Writes all of a base directory's ages together, since each change is published.
    pub(super) fn record_ages(&self, base: &Path) -> io::Result<()> {
        let now = Instant::now();
        let mut here = self.state.lock().kept.clone();
        here.retain(|_, kept| kept.base == base && kept.stage == Stage::Intact);
        if !here.values().any(|kept| now - kept.counted >= AGE_INTERVAL) {
            return Ok(());
        }

        let count = |kept: &mut Kept| {
            kept.record.volume.kept_seconds = kept.age(now).as_secs();
            kept.counted = now;
        };
        here.keys().try_for_each(|id| self.rewrite(base, id, &count))
    }

    fn rewrite(&self, base: &Path, id: &str, change: &dyn Fn(&mut Kept)) -> io::Result<()> {
        let lock = self.lock_of(base);
        let _held = lock.lock();
        let changed = self.update(|state| {
            let kept = state.kept.get_mut(id).filter(|kept| kept.stage == Stage::Intact)?;
            change(kept);
            Some(kept.clone())
        });
        changed.map_or(Ok(()), |kept| kept.entry().write_record(&kept.record))
    }

    /// Purges a base directory's volumes when their time has come.
    async fn guard(self: Arc<Self>, base: PathBuf) {
        let mut changed = self.changed.subscribe();
        loop {
            changed.mark_unchanged();
            let has_volumes = self.state.lock().kept.values().any(|kept| kept.base == base);
            let step = if has_volumes {
                self.blocking(&base, Self::next_step).await
            } else {
                Ok(Step::Wait(RETENTION))
            };

            match step {
                Ok(Step::Purge(id, cause)) => self.purge(&base, id, cause).await,
                Ok(Step::Wait(interval)) => drop(timeout(interval, changed.changed()).await),
                Err(error) => {
                    tracing::warn!(directory = %base.display(), %error, "failed to check the disk of deleted volumes");
                    // Evictions must not wait for a purge that is not coming.
                    self.update(|state| {
                        state
                            .kept
                            .values_mut()
                            .filter(|kept| kept.base == base)
                            .for_each(|kept| kept.is_stuck = true);
                    });
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    pub(super) fn next_step(&self, base: &Path) -> io::Result<Step> {
        let device = self.state.lock().device_of(base).unwrap_or_default().to_owned();
        let verdict = self.evaluate(base, &device)?;

        let now = Instant::now();
        let state = self.state.lock();
        let purge = |kept: &Kept, cause| Step::Purge(kept.record.volume.id.clone(), cause);
        for kept in state.purgeable_on(&device).filter(|kept| kept.base == base) {
            match kept.stage {
                Stage::Condemned(cause) => return Ok(purge(kept, cause)),
                Stage::Unwanted => return Ok(purge(kept, Cause::Requested)),
                Stage::Intact if kept.age(now) >= RETENTION => return Ok(purge(kept, Cause::Expired)),
                Stage::Intact => {}
            }
        }

        // The disk's next volume may be in another base directory, whose task then purges it.
        let next = state
            .purgeable_on(&device)
            .min_by_key(|kept| (kept.stage == Stage::Intact, kept.record.sequence));
        Ok(match (verdict, next.filter(|kept| kept.base == base)) {
            (Verdict::Low(resource), Some(oldest)) => purge(oldest, Cause::Low(resource)),
            (Verdict::Low(_), None) => Step::Wait(Duration::from_secs(1)),
            (Verdict::EnoughFor(interval), _) => Step::Wait(interval),
        })
    }

    async fn purge(self: &Arc<Self>, base: &Path, id: String, cause: Cause) {
        let free_before = self.blocking(base, |_, base| host::system::disk(base)).await;
        let erased_id = id.clone();
        match self.blocking(base, move |volumes, base| volumes.erase(base, &erased_id, cause)).await {
            Ok(bytes) => {
                if let (Cause::Low(Resource::Bytes), Ok(before)) = (cause, free_before) {
                    self.wait_for_release(base, before.available, bytes).await;
                }
                self.update(|state| {
                    state.purged.extend(state.kept.remove(&id).map(|_| id));
                });
            }
            Err(error) => {
                let files = self.update(|state| {
                    let kept = state.kept.get_mut(&id)?;
                    kept.is_stuck = true;
                    (cause != Cause::Empty).then(|| describe_files(&kept.record.volume))
                });

                let files = files.as_deref().unwrap_or("a deleted volume");
                let note =
                    format!("Failed to purge {files}, with the ID {id} in {}: {error}", base.display());
                tracing::warn!("{note}");
                self.events.event(&self.node, EventType::Warning, "DeletedVolumeFailedPurge", note);
            }
        }
    }

    /// Returns what the volume held, as far as that was measured.
    pub(super) fn erase(&self, base: &Path, id: &str, cause: Cause) -> io::Result<u64> {
        let lock = self.lock_of(base);
        let held = lock.lock();
        // It may just have been given back.
        let Some(kept) = self.state.lock().kept.get(id).cloned() else { return Ok(0) };
        // Its files would only seem to be gone.
        if !kept.entry().is_there()?
            && let Some(missing) = self.paths.known_mounts().find_missing(base)?
        {
            return Err(io::Error::other(missing));
        }

        kept.entry().condemn()?;
        self.update(|state| state.kept.get_mut(id).map(|kept| kept.stage = Stage::Condemned(cause)));
        drop(held);
        kept.entry().erase()?;

        let volume = &kept.record.volume;
        match cause {
            Cause::Empty => {}
            // The disk may have been low.
            Cause::Unfinished => self.report_purge(volume, EventType::Warning, "as begun before a restart"),
            Cause::Requested => self.report_purge(volume, EventType::Normal, "on request"),
            Cause::Expired => self.report_purge(volume, EventType::Normal, "after seven days"),
            Cause::Low(resource) => {
                let what = if resource == Resource::Bytes { "space" } else { "inodes" };
                let when = format!("early, because the disk of {} is low on {what}", base.display());
                self.report_purge(volume, EventType::Warning, &when);
            }
        }
        Ok(volume.bytes.unwrap_or(0))
    }

    /// Waits until the disk shows that something was erased, or the next volume would be purged for the same shortage.
    async fn wait_for_release(self: &Arc<Self>, base: &Path, free_before: u64, erased: u64) {
        // A disk in use does not show a small change.
        if erased < WRITER_BYTES {
            return;
        }

        let unchanged =
            free_before.saturating_sub(WRITER_BYTES)..free_before.saturating_add(WRITER_BYTES / 2);
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while Instant::now() < deadline
            && let Ok(disk) = self.blocking(base, |_, base| host::system::disk(base)).await
            && unchanged.contains(&disk.available)
            && disk.available > WRITER_BYTES
        {
            sleep(RELEASE_INTERVAL).await;
        }
    }
}
