//! The last defence: stored objects may not grow while the process is close to its memory limit.
//!
//! The store's quota counts encoded bytes. Controllers and authorizers also keep some kinds decoded, which can take ten
//! times as much, and no estimate covers them all. So this measures.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

/// The process is measured again after so much growth of stored objects.
const SAMPLE_BYTES: usize = 256 << 10;

/// Compares the resident memory of the process with a threshold.
pub struct ResidentGuard {
    max_bytes: usize,
    measure: fn() -> Option<usize>,
    unsampled: AtomicUsize,
    is_exceeded: AtomicBool,
}

impl ResidentGuard {
    pub fn new(max_bytes: usize) -> ResidentGuard {
        let unsampled = AtomicUsize::new(0);
        let is_exceeded = AtomicBool::new(false);
        ResidentGuard { max_bytes, measure: anonymous_bytes, unsampled, is_exceeded }
    }

    /// Whether stored objects may grow by `bytes`.
    pub fn admits(&self, bytes: usize) -> bool {
        if self.unsampled.fetch_add(bytes, Relaxed) + bytes < SAMPLE_BYTES && !self.is_exceeded.load(Relaxed)
        {
            return true;
        }

        self.unsampled.store(0, Relaxed);
        let resident = (self.measure)().unwrap_or(0);
        let is_exceeded = resident > self.max_bytes;
        if is_exceeded && !self.is_exceeded.load(Relaxed) {
            tracing::warn!(
                mib = resident >> 20,
                "close to the memory limit; refusing new and larger objects"
            );
        }
        self.is_exceeded.store(is_exceeded, Relaxed);
        !is_exceeded
    }
}

/// The memory that the kernel cannot reclaim; `None` without `/proc`.
fn anonymous_bytes() -> Option<usize> {
    let status = offload::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    Some(kib.trim().strip_suffix(" kB")?.parse::<usize>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_is_refused_from_the_next_sample_until_memory_is_free_again() {
        let mut guard = ResidentGuard::new(1);
        assert!(guard.admits(SAMPLE_BYTES - 1), "not measured yet");
        assert!(!guard.admits(1) && !guard.admits(1), "this process has more than one byte");
        guard.measure = || Some(1);
        assert!(guard.admits(1));
    }
}
