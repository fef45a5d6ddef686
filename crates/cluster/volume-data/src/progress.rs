//! How far a job's current step has come.

use std::sync::atomic::{AtomicU64, Ordering};

use bytesize::ByteSize;
use offload::Mutex;

/// restic takes about a minute for holes of this size.
const SLOW_HOLE_BYTES: u64 = 16 << 30;

#[derive(Default)]
pub struct Progress {
    done: AtomicU64,
    /// 0 if it is not known.
    total: AtomicU64,
    holes: AtomicU64,
    /// What the step is waiting for.
    obstacle: Mutex<Option<String>>,
}

impl Progress {
    pub fn reset(&self) {
        self.done.store(0, Ordering::Relaxed);
        self.set_total(0);
        self.set_holes(0);
        self.set_obstacle(None);
    }

    /// Counts bytes that were transferred.
    pub fn add(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }

    /// What there is in all. Less is transferred of what is unchanged, or compresses.
    pub fn set_total(&self, bytes: u64) {
        self.total.store(bytes, Ordering::Relaxed);
    }

    /// The holes of sparse files, which restic reads as zeros.
    pub fn set_holes(&self, bytes: u64) {
        self.holes.store(bytes, Ordering::Relaxed);
    }

    pub fn set_obstacle(&self, obstacle: Option<String>) {
        *self.obstacle.lock() = obstacle;
    }

    /// `None` while there is nothing to say.
    pub fn describe(&self) -> Option<String> {
        if let Some(obstacle) = self.obstacle.lock().clone() {
            return Some(obstacle);
        }

        let [done, total, holes] =
            [&self.done, &self.total, &self.holes].map(|bytes| bytes.load(Ordering::Relaxed));
        match (done, total) {
            _ if holes >= SLOW_HOLE_BYTES => Some(format!(
                "{} so far; this is slow, since restic also reads {} of holes in sparse files",
                ByteSize(done),
                ByteSize(holes)
            )),
            (0, 0) => None,
            _ if done > total => Some(format!("{} so far", ByteSize(done))),
            _ => Some(format!("{} of at most {}", ByteSize(done), ByteSize(total))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_holes_are_mentioned() {
        let progress = Progress::default();
        progress.set_total(4096);
        progress.set_holes(1 << 30);
        assert_eq!(progress.describe().unwrap(), "0 B of at most 4.0 KiB");

        progress.set_holes(8 << 40);
        assert!(progress.describe().unwrap().ends_with("reads 8.0 TiB of holes in sparse files"));
    }
}
