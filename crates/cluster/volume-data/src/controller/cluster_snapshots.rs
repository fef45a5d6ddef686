//! Keeps snapshots of the cluster in the repository: with each backup, and on the schedule of snapshots. Only this controller
//! writes them, because it knows whether the repository is the cluster's.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_client::Context;
use api_client::events::Recorder;
use api_client::problem::{self, ProblemReporter};
use backup::{RepositorySnapshot, RepositorySnapshots};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use tokio::sync::Mutex;
use transport::retry::Backoff;

use super::{CLOCK_INTERVAL, Config};
use crate::protocol::{blocking, describe_error};
use crate::repository::{Purpose, Repositories};
use crate::restic::Side;

const RETRY: Backoff = Backoff::from_millis(5_000, 600_000);

/// The snapshot that this controller has saved last.
struct Saved {
    began: Timestamp,
    /// Of the key that it holds.
    key_id: String,
    snapshot: RepositorySnapshot,
}

pub struct ClusterSnapshots {
    context: Context,
    source: RepositorySnapshots,
    repositories: Arc<Repositories>,
    work_dir: PathBuf,
    /// Locked while one is being saved.
    last: Arc<Mutex<Option<Saved>>>,
    problem: ProblemReporter,
}

impl ClusterSnapshots {
    pub fn new(
        context: &Context,
        config: &Config,
        repositories: Arc<Repositories>,
        events: &Recorder,
    ) -> Option<ClusterSnapshots> {
        Some(ClusterSnapshots {
            source: config.snapshots.clone()?,
            repositories,
            context: context.clone(),
            work_dir: config.restic.work_dirs(Side::Server),
            last: Arc::default(),
            problem: ProblemReporter::new(
                context,
                events.clone(),
                &config.server,
                problem::REPOSITORY_SNAPSHOT_FAILED,
            ),
        })
    }

    /// Returns a snapshot in the repository that has its key, and was begun at this time or later.
    pub async fn ensure(&self, not_before: Timestamp) -> Result<RepositorySnapshot> {
        // The key is read before the snapshot begins, which therefore holds it.
        let repository = self.repositories.open(Purpose::Write).await?;
        let (store, key_id) = (repository.store(), repository.key_id());

        // The thread keeps the lock if the job is cancelled.
        let mut last = self.last.clone().lock_owned().await;
        let now = self.context.clock.now();
        let (source, work_dir) = (self.source.clone(), self.work_dir.clone());
        let (snapshot, pruned) = blocking(move || {
            if let Some(saved) = &*last
                && saved.key_id == key_id
                && (not_before..=now).contains(&saved.began)
                && saved.snapshot.is_in(&store)?
            {
                return Ok((saved.snapshot.clone(), None));
            }

            let snapshot = source.save(&store, &work_dir)?;
            *last = Some(Saved { began: now, key_id, snapshot: snapshot.clone() });
            Ok((snapshot, Some(source.prune(&store))))
        })
        .await?;

        // The new snapshot counts even if the old ones cannot be removed.
        if let Some(pruned) = pruned {
            self.report(&pruned.context("old snapshots were not removed"));
        }
        Ok(snapshot)
    }

    async fn newest_time(&self) -> Result<Option<Timestamp>> {
        let store = self.repositories.open(Purpose::Write).await?.store();
        blocking(move || RepositorySnapshots::newest_time(&store)).await
    }

    fn report<T>(&self, outcome: &Result<T>) {
        let error = outcome.as_ref().err().map(describe_error);
        if let Some(error) = &error {
            tracing::error!(error, "failed to keep snapshots of the cluster in the volume repository");
        }
        self.problem.set(error);
    }

    /// Saves the first snapshot of a repository at once, and further ones when they are due.
    pub async fn follow_schedule(&self) {
        let mut backoff = RETRY;
        loop {
            let outcome = self.save_if_due().await;
            match outcome {
                Ok(Some(due)) => {
                    backoff = RETRY;
                    self.sleep_until(due).await;
                }
                Ok(None) => return,
                Err(_) => {
                    self.report(&outcome);
                    backoff.wait().await;
                }
            }
        }
    }

    /// Returns when the next one is due.
    async fn save_if_due(&self) -> Result<Option<Timestamp>> {
        let newest = self.newest_time().await?;

        // One from the future was taken by a wrong clock, and must not put off all others.
        let now = self.context.clock.now();
        if let Some(newest) = newest.filter(|newest| *newest <= now) {
            let due = self.due_after(newest);
            if due.is_none_or(|due| due > now) {
                self.problem.set(None);
                return Ok(due);
            }
        }

        self.ensure(now).await?;
        Ok(self.due_after(self.context.clock.now()))
    }

    fn due_after(&self, time: Timestamp) -> Option<Timestamp> {
        Some(self.source.schedule.as_ref()?.next(&time.to_zoned(TimeZone::UTC))?.timestamp())
    }

    /// Also ends if the clock is set back.
    async fn sleep_until(&self, due: Timestamp) {
        let start = self.context.clock.now();
        let mut now = start;
        while (start..due).contains(&now) {
            let remaining = Duration::try_from(now.duration_until(due)).unwrap_or_default();
            tokio::time::sleep(remaining.min(CLOCK_INTERVAL)).await;
            now = self.context.clock.now();
        }
    }
}
