//! The single writer: commits groups of transactions, compacts history and starts snapshots.
//!
//! It runs on its own thread, or inline in a simulation. A failed fsync is never retried, and stops all writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use tokio::sync::{mpsc, oneshot};

use crate::api::{Outcome, Txn};
use crate::cipher::Cipher;
use crate::cursor::SharedIndex;
use crate::disk::{Disk, DiskLock};
use crate::error::StoreError;
use crate::frame::FrameBuffer;
use crate::group::{self, Group};
use crate::index::Usage;
use crate::limits::{Admission, Limits};
use crate::options::Options;
use crate::recovery;
use crate::retention::RevisionSamples;
use crate::revision::Revision;
use crate::snapshot::{self, SnapshotFailure};
use crate::space::{Size, SpaceReport, SpaceTracker};
use crate::wal::Wal;

/// The most keys that a snapshot scans while the lock is held once.
const SNAPSHOT_SCAN_KEYS: usize = 128;

/// Rare work for the writer, between two groups.
pub(crate) type Task = Box<dyn FnOnce(&mut Writer) -> Result<(), StoreError> + Send>;

/// A request to the writer's thread.
pub(crate) enum WriterRequest {
    Commit(Txn, oneshot::Sender<Result<Outcome, StoreError>>),
    Run(Task, oneshot::Sender<Result<(), StoreError>>),
    SnapshotEnded,
}

/// The writer's state.
pub(crate) struct Writer {
    shared: Arc<SharedIndex>,
    disk: Arc<dyn Disk>,
    cipher: Arc<Cipher>,
    wal: Wal,
    frame: FrameBuffer,
    options: Options,
    revision_samples: RevisionSamples,
    stopped: Option<StoreError>,
    last_snapshot: Option<Revision>,
    last_snapshot_bytes: u64,
    /// After a failed snapshot, the obsolete WAL bytes required before the next attempt.
    snapshot_retry_bytes: u64,
    running_snapshot: Option<RunningSnapshot>,
    /// Where a snapshot's thread reports completion. Without it, snapshots are written inline.
    reports: Option<mpsc::WeakSender<WriterRequest>>,
    space: Option<SpaceTracker>,
    /// Dropped last, when all files are closed.
    _lock: Box<dyn DiskLock>,
}

/// A snapshot that is being written on a thread.
struct RunningSnapshot {
    revision: Revision,
    cancelled: Arc<AtomicBool>,
    /// Set when there is a result to fetch.
    done: Arc<AtomicBool>,
    thread: JoinHandle<Result<u64, SnapshotFailure>>,
}

impl Writer {
    pub(crate) fn new(
        shared: Arc<SharedIndex>,
        disk: Arc<dyn Disk>,
        cipher: Arc<Cipher>,
        options: Options,
        wal: Wal,
        lock: Box<dyn DiskLock>,
    ) -> Writer {
        Writer {
            shared,
            disk,
            cipher,
            wal,
            frame: FrameBuffer::new(),
            options,
            revision_samples: RevisionSamples::default(),
            stopped: None,
            last_snapshot: None,
            last_snapshot_bytes: 0,
            snapshot_retry_bytes: 0,
            running_snapshot: None,
            reports: None,
            space: None,
            _lock: lock,
        }
    }

    /// Continues from the recovered snapshot, and applies the retention limits.
    pub(crate) fn resume(&mut self, snapshot: Option<Revision>, bytes: u64) {
        self.last_snapshot = snapshot;
        self.last_snapshot_bytes = bytes;
        self.maintain();
    }

    /// Moves snapshots to background threads, which report to this queue.
    pub(crate) fn report_to(&mut self, reports: mpsc::WeakSender<WriterRequest>) {
        self.reports = Some(reports);
    }

    /// Applies the limits from now on.
    pub(crate) fn set_limits(&mut self, limits: Limits, report: Arc<SpaceReport>) {
        let retention = &mut self.options.retention;
        retention.max_bytes = retention.max_bytes.min(limits.history_bytes);

        let disk = self.disk.clone();
        let random = self.options.random.clone();
        self.space = Some(SpaceTracker::new(limits, disk, random, report));
        // An empty group measures the disk and publishes the first report.
        self.commit(Vec::new());
    }

    fn size(&self) -> Size {
        Size { usage: self.shared.read().usage(), files: self.wal.bytes() + self.last_snapshot_bytes }
    }

    /// Commits a group of transactions, with one result each. Every success is durable.
    pub(crate) fn commit(&mut self, group: Vec<Txn>) -> Vec<Result<Outcome, StoreError>> {
        let Some(mut space) = self.space.take() else { return self.commit_within(group, None, None) };

        let admission = self.make_space(&mut space, &group);
        let results = self.commit_within(group, admission, Some(&mut space));
        space.publish(self.size());
        self.space = Some(space);
        results
    }

    /// Compacts if the disk is filling up, and returns the admission for a group.
    fn make_space(&mut self, space: &mut SpaceTracker, group: &[Txn]) -> Option<Admission> {
        if self.stopped.is_some() {
            return None;
        }

        let incoming = Usage {
            keys: group.iter().map(|txn| txn.ops.len() as u64).sum(),
            bytes: group.iter().map(|txn| group::txn_bytes(txn) as u64).sum(),
            ..Usage::default()
        };

        let now = (self.options.clock)();
        let mut size = self.size();
        let mut is_due = space.begin_compaction(size, incoming.bytes, now);
        // A partial snapshot may be what fills the disk.
        if space.is_short(size, incoming.bytes) && self.cancel_snapshot() {
            size = self.size();
            is_due = space.begin_compaction(size, incoming.bytes, now);
        }

        if is_due {
            let compacted = self.checkpoint();
            if let Err(error) = &compacted {
                tracing::warn!(%error, "failed to compact the WAL");
            }
            space.end_compaction(compacted.is_ok(), now);
            size = self.size();
        }

        space.refill_reserve(now);
        space.admission(size, incoming)
    }

    /// Replaces the whole WAL by a snapshot of the current revision, while writes wait. The history in memory stays.
    pub(crate) fn checkpoint(&mut self) -> Result<(), StoreError> {
        self.cancel_snapshot();
        if let Some(stopped) = &self.stopped {
            return Err(stopped.clone());
        }

        let revision = self.shared.read().revision();
        let done = self.wal.close_segment(revision + 1).and_then(|()| {
            let written =
                write_snapshot(&*self.disk, &self.cipher, &self.shared, revision, &AtomicBool::new(false));
            self.reclaim(revision, written)
        });

        match done {
            Err(error @ StoreError::Stopped(_)) => Err(self.record_failure(error)),
            done => done,
        }
    }

    fn commit_within(
        &mut self,
        group: Vec<Txn>,
        admission: Option<Admission>,
        mut space: Option<&mut SpaceTracker>,
    ) -> Vec<Result<Outcome, StoreError>> {
        let txn_count = group.len();
        if let Some(stopped) = &self.stopped {
            return vec![Err(stopped.clone()); txn_count];
        }

        // Only this writer changes the index, so the comparisons still hold after the lock is released for
        // the fsync.
        self.frame.clear();
        let index = self.shared.read();
        let first = index.revision() + 1;
        let mut evaluated = Group::new(&index, &self.cipher);
        evaluated.admission = admission;
        let responses = group.into_iter().map(|txn| evaluated.add(txn, self.frame.payload())).collect();
        if let Some(space) = &mut space
            && let Some(admission) = &evaluated.admission
        {
            space.record_refusals(admission);
        }
        let effects = evaluated.into_effects();
        drop(index);
        if effects.is_empty() {
            return responses;
        }

        let count = u32::try_from(effects.len()).expect("groups are small");
        let is_full = |appended: &Result<(), StoreError>| matches!(appended, Err(StoreError::DiskFull(_)));
        let mut appended = self.wal.append(&mut self.frame, first, count);
        // Writes take priority over a snapshot for disk space.
        if is_full(&appended) && self.cancel_snapshot() {
            appended = self.wal.append(&mut self.frame, first, count);
        }
        if let Some(space) = space {
            let bytes = self.frame.payload_len() as u64;
            if is_full(&appended) && space.release_for(&effects, bytes) {
                appended = self.wal.append(&mut self.frame, first, count);
            }
            space.record_write(bytes, !is_full(&appended));
        }
        if let Err(error) = appended {
            let error = self.record_failure(error);
            return vec![Err(error); txn_count];
        }

        // Only now may readers see the changes: a crash can no longer take them back.
        let mut index = self.shared.write();
        for ops in effects {
            index.apply(ops);
        }
        drop(index);
        self.shared.notify_watchers();
        responses
    }

    /// Records an error. Any but a full disk stops all writes.
    fn record_failure(&mut self, error: StoreError) -> StoreError {
        let stopped = match error {
            StoreError::DiskFull(_) => return error,
            StoreError::Stopped(_) => error,
            other => StoreError::stopped(other.to_string()),
        };
        tracing::error!(error = %stopped, "the store has stopped accepting writes; fix the disk and restart the server");
        self.stopped.get_or_insert(stopped).clone()
    }

    pub(crate) fn compact(&mut self, revision: Revision) -> Result<(), StoreError> {
        let mut index = self.shared.write();
        if revision > index.revision() {
            return Err(StoreError::Future { requested: revision, current: index.revision() });
        }

        index.compact(revision);
        drop(index);
        self.shared.notify_watchers();
        Ok(())
    }

    /// Runs after every change: compacts by the retention limits, and starts a snapshot if one is due.
    pub(crate) fn maintain(&mut self) {
        self.poll_snapshot();

        let retention = self.options.retention;
        let now = (self.options.clock)();
        let mut index = self.shared.write();
        self.revision_samples.record(now, index.revision(), retention.keep_for);
        if let Some(expired) = self.revision_samples.take_expired(now, retention.keep_for) {
            index.compact(expired);
        }
        // A snapshot that is being written needs the versions of its revision.
        if self.running_snapshot.is_none() {
            index.trim(&retention, self.shared.slowest_watch_revision());
        }
        let compacted = index.compacted();
        drop(index);

        // A snapshot beyond the compacted revision shortens only the history after a restart.
        let kept_bytes = retention.wal_bytes.max(self.last_snapshot_bytes);
        let revision = self.wal.revision_followed_by(kept_bytes).map_or(compacted, |end| end.max(compacted));
        if self.running_snapshot.is_none() && self.stopped.is_none() && self.snapshot_is_due(revision) {
            self.begin_snapshot(revision);
        }
    }

    fn snapshot_is_due(&self, revision: Revision) -> bool {
        // A snapshot should free at least as much as it writes, or a large store would do little else.
        let threshold = self
            .options
            .snapshot_after_bytes
            .max(self.last_snapshot_bytes)
            .max(self.snapshot_retry_bytes)
            .max(1);
        self.last_snapshot.is_none_or(|last| last < revision)
            && self.wal.reclaimable_bytes(revision) >= threshold
    }

    fn begin_snapshot(&mut self, revision: Revision) {
        let cancelled = Arc::new(AtomicBool::new(false));
        let work = {
            let disk = self.disk.clone();
            let cipher = self.cipher.clone();
            let shared = self.shared.clone();
            let cancelled = cancelled.clone();
            move || write_snapshot(&*disk, &cipher, &shared, revision, &cancelled)
        };

        let Some(reports) = self.reports.clone() else {
            let result = work();
            return self.end_snapshot(revision, result);
        };

        let done = Arc::new(AtomicBool::new(false));
        let finished = done.clone();
        let spawned = std::thread::Builder::new().name("store-snapshot".to_owned()).spawn(move || {
            let result = work();
            finished.store(true, Ordering::Release);
            // Must not block, since the writer may be joining this thread. A busy writer polls for the result.
            if let Some(reports) = reports.upgrade()
                && reports.try_send(WriterRequest::SnapshotEnded).is_err()
            {
                tracing::trace!(revision, "the writer's queue is full; it will poll the snapshot");
            }
            result
        });
        match spawned {
            Ok(thread) => self.running_snapshot = Some(RunningSnapshot { revision, cancelled, done, thread }),
            Err(error) => {
                self.end_snapshot(revision, Err(StoreError::io("starting a snapshot", error).into()))
            }
        }
    }

    /// Collects the result of the running snapshot, if it has finished.
    pub(crate) fn poll_snapshot(&mut self) {
        // A thread that panicked has no result, but has ended.
        let has_ended = |running_snapshot: &mut RunningSnapshot| {
            running_snapshot.done.load(Ordering::Acquire) || running_snapshot.thread.is_finished()
        };
        if let Some(RunningSnapshot { revision, thread, .. }) = self.running_snapshot.take_if(has_ended) {
            self.end_snapshot(revision, join_snapshot(thread));
        }
    }

    /// Cancels the running snapshot to free its disk space. Returns whether there was one.
    fn cancel_snapshot(&mut self) -> bool {
        let Some(RunningSnapshot { revision, cancelled, thread, .. }) = self.running_snapshot.take() else {
            return false;
        };

        cancelled.store(true, Ordering::Relaxed);
        let result = match join_snapshot(thread) {
            // Treated as a full disk, so that the next snapshot is delayed.
            Err(SnapshotFailure::Cancelled) => {
                let doing = "writing a snapshot, which was cancelled to free space for the WAL";
                Err(StoreError::DiskFull(doing.to_owned()).into())
            }
            result => result,
        };
        self.end_snapshot(revision, result);
        true
    }

    /// Removes the files that a snapshot replaces, if it was written.
    fn reclaim(
        &mut self,
        revision: Revision,
        result: Result<u64, SnapshotFailure>,
    ) -> Result<(), StoreError> {
        match result {
            Ok(bytes) => {
                tracing::debug!(revision, bytes, "wrote a snapshot");
                let old = self.last_snapshot.replace(revision);
                self.last_snapshot_bytes = bytes;
                self.snapshot_retry_bytes = 0;
                self.wal.reclaim(revision, old)
            }
            Err(SnapshotFailure::Cancelled) => Ok(()),
            Err(SnapshotFailure::Error(error)) => {
                self.snapshot_retry_bytes =
                    self.wal.reclaimable_bytes(revision) + (self.options.snapshot_after_bytes / 4).max(1);
                Err(error)
            }
        }
    }

    fn end_snapshot(&mut self, revision: Revision, result: Result<u64, SnapshotFailure>) {
        match self.reclaim(revision, result) {
            Ok(()) => {}
            Err(error @ StoreError::Stopped(_)) => {
                self.record_failure(error);
            }
            // No data is lost: the WAL is still there.
            Err(error) => {
                tracing::warn!(%error, revision, "failed to write a snapshot or to delete the WAL segments that it replaces")
            }
        }
    }

    /// Closes cleanly. A running snapshot is cancelled, since durability does not depend on it.
    pub(crate) fn close(mut self) {
        if let Some(RunningSnapshot { revision, cancelled, thread, .. }) = self.running_snapshot.take() {
            cancelled.store(true, Ordering::Relaxed);
            self.end_snapshot(revision, join_snapshot(thread));
        }

        if self.stopped.is_none() {
            let revision = self.shared.read().revision();
            if let Err(error) = recovery::write_end_marker(&mut self.wal, revision) {
                tracing::warn!(%error, "failed to close the store cleanly");
            }
        }

        self.shared.close();
    }
}

fn write_snapshot(
    disk: &dyn Disk,
    cipher: &Cipher,
    shared: &SharedIndex,
    revision: Revision,
    cancelled: &AtomicBool,
) -> Result<u64, SnapshotFailure> {
    snapshot::write(disk, cipher, revision, cancelled, &mut |after| {
        Ok(shared.read().page("", after, revision, usize::MAX, SNAPSHOT_SCAN_KEYS))
    })
}

fn join_snapshot(thread: JoinHandle<Result<u64, SnapshotFailure>>) -> Result<u64, SnapshotFailure> {
    thread.join().unwrap_or_else(|_| Err(StoreError::stopped("writing a snapshot panicked").into()))
}
