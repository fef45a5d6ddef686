//! Options of the embedded store, including its clock and source of randomness.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::cipher::{Encryption, Random, system_random};
use crate::retention::Retention;

/// A monotonic clock. Only retention uses it.
pub type Monotonic = Arc<dyn Fn() -> Duration + Send + Sync>;

/// Where the writer runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Writer {
    /// On its own thread, so that no async worker blocks on the disk.
    #[default]
    Thread,
    /// In the committing task, which is deterministic. For simulations.
    Inline,
}

/// The options of [`EmbeddedStore::open`](crate::EmbeddedStore::open).
#[derive(Clone)]
pub struct Options {
    /// Where the writer runs.
    pub mode: Writer,
    /// What is encrypted on disk.
    pub encryption: Encryption,
    /// How much history is kept.
    pub retention: Retention,
    /// The size at which a WAL segment is closed.
    pub segment_bytes: u64,
    /// The WAL is preallocated in steps of this size, so that most syncs write no metadata.
    pub preallocate_bytes: u64,
    /// A snapshot is written once it frees this much of the WAL, or the size of the last snapshot if that is larger.
    pub snapshot_after_bytes: u64,
    /// Time, for retention.
    pub clock: Monotonic,
    /// Nonces and salts.
    pub random: Random,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            mode: Writer::Thread,
            encryption: Encryption::default(),
            retention: Retention::default(),
            segment_bytes: 16 << 20,
            preallocate_bytes: 1 << 20,
            snapshot_after_bytes: 16 << 20,
            clock: tokio_time(),
            random: system_random(),
        }
    }
}

impl Options {
    /// Options for a simulation: no threads, and seeded randomness.
    pub fn simulated(seed: u64) -> Options {
        Options { mode: Writer::Inline, random: crate::simdisk::seeded_random(seed), ..Options::default() }
    }
}

/// Follows tokio's clock, which a simulation may have paused.
fn tokio_time() -> Monotonic {
    let origin = tokio::time::Instant::now();
    Arc::new(move || origin.elapsed())
}

impl fmt::Debug for Options {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Options")
            .field("mode", &self.mode)
            .field("encryption", &self.encryption)
            .field("retention", &self.retention)
            .field("segment_bytes", &self.segment_bytes)
            .field("preallocate_bytes", &self.preallocate_bytes)
            .field("snapshot_after_bytes", &self.snapshot_after_bytes)
            .finish_non_exhaustive()
    }
}
