//! Tracks the embedded store's space for its writer: when to compact for disk space, what to admit, and what to report.
//!
//! Compaction writes a second copy of the data before it deletes the first. So data may only grow while the disk has the
//! space for that copy, and the WAL is compacted before it takes that space.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytesize::ByteSize;
use instrumentation::{API_SERVER, Gauge};
use offload::Mutex;

use crate::api::{Op, Space};
use crate::cipher::Random;
use crate::disk::Disk;
use crate::error::StoreError;
use crate::index::Usage;
use crate::limits::{self, Admission, Limits, Quota};
use crate::reserve::Reserve;

/// What a key takes in a snapshot besides its name and value, at most.
const RECORD_OVERHEAD: u64 = 64;
/// Covers the WAL's preallocation, and writes between two measurements.
const DISK_MARGIN: u64 = 2 << 20;
/// With less free space than this the disk is full.
const MIN_AVAILABLE: u64 = 256 << 10;
/// Covers rounding to the file system's blocks.
const BLOCK_SLACK: u64 = 64 << 10;
/// How long a measurement of the free space is used while there is plenty.
const MEASURE_INTERVAL: Duration = Duration::from_millis(100);
/// The delay after a failed compaction or a failure to fill the reserve.
const RETRY_DELAY: Duration = Duration::from_secs(10);

static FILE_BYTES: Gauge<1> = Gauge::new(
    &API_SERVER,
    "apiserver_storage_size_bytes",
    "[STABLE] Size of the storage database file physically allocated in bytes.",
    &["storage_cluster_id"],
);

/// The size of the store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    pub(crate) usage: Usage,
    /// The bytes of the snapshot and the WAL.
    pub(crate) files: u64,
}

impl Size {
    /// The size of a snapshot of the current state.
    fn compacted_bytes(self) -> u64 {
        self.usage.bytes + self.usage.keys * RECORD_OVERHEAD
    }

    /// The free space that is needed to write `incoming` bytes and then compact.
    fn required_free_bytes(self, incoming: u64) -> u64 {
        self.compacted_bytes() + 2 * incoming + DISK_MARGIN
    }

    /// The free space that new data must leave. A quarter of the data's size is for the WAL, so that compactions are rare.
    fn headroom_bytes(self) -> u64 {
        self.compacted_bytes() + self.compacted_bytes() / 4 + DISK_MARGIN
    }

    /// What a compaction would free.
    fn garbage_bytes(self) -> u64 {
        self.files.saturating_sub(self.compacted_bytes())
    }
}

/// The writer's last assessment, for readers.
#[derive(Default)]
pub(crate) struct SpaceReport {
    pub(crate) has_limits: AtomicBool,
    has_problem: AtomicBool,
    state: Mutex<Assessment>,
}

#[derive(Default)]
struct Assessment {
    space: Space,
    /// Whether the disk, rather than the quota, is what is exhausted.
    is_disk_full: bool,
}

impl SpaceReport {
    pub(crate) fn space(&self) -> Space {
        if !self.has_problem.load(Ordering::Relaxed) {
            return Space::Ample;
        }
        self.state.lock().space.clone()
    }

    /// Fails while the disk is full.
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        match &*self.state.lock() {
            Assessment { space: Space::Exhausted(why), is_disk_full: true } => {
                Err(StoreError::DiskFull(why.clone()))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn set(&self, space: Space, is_disk_full: bool) {
        if space == Space::Ample && !self.has_problem.load(Ordering::Relaxed) {
            return;
        }

        let mut state = self.state.lock();
        if std::mem::discriminant(&state.space) != std::mem::discriminant(&space) {
            match &space {
                Space::Ample => tracing::info!("the store has enough space again"),
                Space::Low(why) => tracing::warn!("the store is nearly full: {why}"),
                Space::Exhausted(why) => tracing::error!("the store is full and refuses new data: {why}"),
            }
        }

        self.has_problem.store(space != Space::Ample, Ordering::Relaxed);
        *state = Assessment { space, is_disk_full };
    }
}

/// The writer's view of its limits.
pub(crate) struct SpaceTracker {
    limits: Limits,
    disk: Arc<dyn Disk>,
    random: Random,
    reserve: Reserve,
    report: Arc<SpaceReport>,
    quota: Quota,
    /// The free disk space, without the reserve.
    available: u64,
    measure_at: Duration,
    compact_at: Duration,
    refill_at: Duration,
    /// The store counts as full until this much fits again.
    refused_by_disk: u64,
    /// The last write failed for lack of space although the disk reports some, as with a user's disk quota.
    write_failed: bool,
}

impl SpaceTracker {
    pub(crate) fn new(
        limits: Limits,
        disk: Arc<dyn Disk>,
        random: Random,
        report: Arc<SpaceReport>,
    ) -> SpaceTracker {
        report.has_limits.store(true, Ordering::Relaxed);
        SpaceTracker {
            quota: Quota::new(limits.quota_bytes, limits.counting),
            reserve: Reserve::open(&*disk),
            limits,
            disk,
            random,
            report,
            available: 0,
            measure_at: Duration::ZERO,
            compact_at: Duration::ZERO,
            refill_at: Duration::ZERO,
            refused_by_disk: 0,
            write_failed: false,
        }
    }

    fn measure(&mut self, now: Duration) {
        self.available = (self.limits.available)().unwrap_or(u64::MAX / 16);
        self.measure_at = now + MEASURE_INTERVAL;
    }

    /// Whether writing `incoming` bytes would take the space that a compaction needs.
    pub(crate) fn is_short(&self, size: Size, incoming: u64) -> bool {
        self.available < size.required_free_bytes(incoming) || self.write_failed
    }

    /// Whether the WAL must be compacted before `incoming` bytes are written. If so, frees the space for that.
    pub(crate) fn begin_compaction(&mut self, size: Size, incoming: u64, now: Duration) -> bool {
        if now >= self.measure_at
            || self.available < 2 * size.required_free_bytes(incoming)
            || self.write_failed
        {
            self.measure(now);
        }

        let missing = (size.compacted_bytes() + BLOCK_SLACK).saturating_sub(self.available);
        let is_due = self.is_short(size, incoming)
            && size.garbage_bytes() >= (size.compacted_bytes() / 8).max(MIN_AVAILABLE)
            && missing <= self.reserve.held()
            && now >= self.compact_at;
        if is_due {
            self.reserve.release(missing);
        }
        is_due
    }

    pub(crate) fn end_compaction(&mut self, succeeded: bool, now: Duration) {
        self.compact_at = if succeeded { now } else { now + RETRY_DELAY };
        self.measure(now);
    }

    /// Takes back as much of the reserve as the disk has free.
    pub(crate) fn refill_reserve(&mut self, now: Duration) {
        let spare = self.available.saturating_sub(MIN_AVAILABLE);
        let size = self.limits.reserve_bytes.min(self.reserve.held() + spare);
        if size > self.reserve.held() && now >= self.refill_at && !self.write_failed {
            if !self.reserve.fill(&*self.disk, &self.random, size) {
                self.refill_at = now + RETRY_DELAY;
            }
            self.measure(now);
        }
    }

    /// How much the data may grow.
    fn disk_budget(&self, size: Size) -> u64 {
        // A new byte takes 9/4 of disk space: itself, its copy in a compaction, and the quarter for the WAL.
        (self.available + size.garbage_bytes()).saturating_sub(size.headroom_bytes()) * 4 / 9
    }

    fn disk_message(&self, size: Size) -> String {
        format!(
            "the disk of {} has {} free, and new data must leave {} for compaction; free disk space or delete objects",
            self.disk.describe(""),
            ByteSize(self.available),
            ByteSize(size.headroom_bytes()),
        )
    }

    /// The admission for a group of this size, or `None` if all of it certainly fits.
    pub(crate) fn admission(&mut self, size: Size, incoming: Usage) -> Option<Admission> {
        let used = self.quota.used(size.usage);
        let max_charge = self.quota.used(incoming);
        let disk_budget = self.disk_budget(size);
        let deletions_only = self.available <= incoming.bytes + MIN_AVAILABLE;
        if self.quota.fits(used + max_charge) && max_charge <= disk_budget && !deletions_only {
            return None;
        }

        Some(Admission {
            disk_budget,
            deletions_only,
            disk_message: self.disk_message(size),
            ..self.quota.admission(used, self.limits.is_terminating)
        })
    }

    /// Records what an admission refused.
    pub(crate) fn record_refusals(&mut self, admission: &Admission) {
        self.quota.record_refusal(admission);
        if let Some(growth) = admission.refused_by_disk {
            self.refused_by_disk = growth;
        }
    }

    /// Releases the space for a frame, if it holds only deletions. Returns whether it did.
    pub(crate) fn release_for(&mut self, effects: &[Vec<Op>], frame_bytes: u64) -> bool {
        effects.iter().all(|ops| limits::is_deletion(ops, self.limits.is_terminating))
            && self.reserve.release(frame_bytes + BLOCK_SLACK)
    }

    /// Records the result of writing a frame.
    pub(crate) fn record_write(&mut self, frame_bytes: u64, found_space: bool) {
        if found_space {
            self.available = self.available.saturating_sub(frame_bytes);
        }
        self.write_failed = !found_space;
    }

    /// Updates the report and the metrics.
    pub(crate) fn publish(&mut self, size: Size) {
        FILE_BYTES.with(["embedded"]).set(size.files as f64);

        let budget = self.disk_budget(size);
        let is_disk_full =
            self.write_failed || budget <= self.refused_by_disk || self.available <= MIN_AVAILABLE;
        if !is_disk_full {
            self.refused_by_disk = 0;
        }

        let space = match self.quota.assess(self.quota.used(size.usage)) {
            _ if is_disk_full => Space::Exhausted(self.disk_message(size)),
            Space::Ample if budget < size.compacted_bytes() / 4 => Space::Low(self.disk_message(size)),
            space => space,
        };
        self.report.set(space, is_disk_full);
    }
}
