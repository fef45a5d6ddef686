//! Automatic compaction: limits on history, and a record of which revision was current when.
//!
//! Pure: the writer supplies the time and compacts.

use std::collections::VecDeque;
use std::time::Duration;

use crate::revision::Revision;

/// Limits on history. History beyond any of them is compacted as transactions commit.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// How long history stays readable, to within a sixteenth.
    pub keep_for: Duration,
    /// Events that all watches have read are kept only up to this number, or half the number of keys if that is more.
    pub min_events: usize,
    /// The most events in the history. This and `max_bytes` are multiplied for a very large store.
    pub max_events: usize,
    /// The most memory for the keys and values in the history.
    pub max_bytes: u64,
    /// The WAL keeps this much for the history after a restart, or the size of the snapshot if that is more. `max_bytes` does
    /// not bound it: a small change of a large value takes little memory, but its whole size in the WAL.
    pub wal_bytes: u64,
}

impl Default for Retention {
    /// Five minutes, as upstream's API server keeps in etcd, with limits on memory.
    fn default() -> Retention {
        Retention {
            keep_for: Duration::from_secs(300),
            min_events: 8192,
            max_events: 100_000,
            max_bytes: 64 << 20,
            wal_bytes: 16 << 20,
        }
    }
}

impl Retention {
    /// Compacts only on request.
    pub fn manual() -> Retention {
        Retention {
            keep_for: Duration::MAX,
            min_events: usize::MAX,
            max_events: usize::MAX,
            max_bytes: u64::MAX,
            wal_bytes: u64::MAX,
        }
    }
}

/// Samples of the current revision over time.
#[derive(Debug, Default)]
pub(crate) struct RevisionSamples(VecDeque<(Duration, Revision)>);

impl RevisionSamples {
    /// Samples the current revision, coarsely enough to keep only a few dozen samples.
    pub(crate) fn record(&mut self, now: Duration, revision: Revision, keep_for: Duration) {
        let due = self.0.back().is_none_or(|(last, _)| now.saturating_sub(*last) >= keep_for / 16);
        if due && keep_for != Duration::MAX {
            self.0.push_back((now, revision));
        }
    }

    /// The newest revision that is older than `keep_for`, if it has changed.
    pub(crate) fn take_expired(&mut self, now: Duration, keep_for: Duration) -> Option<Revision> {
        let mut expired = None;
        while let Some((time, revision)) = self.0.front()
            && now.saturating_sub(*time) >= keep_for
        {
            expired = Some(*revision);
            self.0.pop_front();
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_expires_no_sooner_than_requested_and_not_much_later() {
        const KEEP: Duration = Duration::from_secs(160);
        let mut marks = RevisionSamples::default();
        let mut compacted = 0;
        for second in 0..2000_u64 {
            let now = Duration::from_secs(second);
            marks.record(now, second + 1, KEEP);
            compacted = marks.take_expired(now, KEEP).unwrap_or(compacted);
            // Revision r was current until second r.
            assert!(compacted <= (second + 1).saturating_sub(160), "too soon at {second}");
            assert!(second < 180 || compacted + 180 >= second, "too late at {second}");
            assert!(marks.0.len() <= 18);
        }
    }

    #[test]
    fn manual_retention_marks_nothing() {
        let mut marks = RevisionSamples::default();
        marks.record(Duration::ZERO, 1, Duration::MAX);
        assert!(marks.0.is_empty());
    }
}
