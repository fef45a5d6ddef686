//! The delay before a Job replaces a failed pod. Pure.
//!
//! Failures are remembered rather than read from the pods, because an evicted or preempted pod is soon gone. Without
//! the delay, a short disruption would use up the `backoffLimit`. As upstream, a restarted controller forgets them.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use pod_rules::partial::PartialPod;
use pod_rules::status;
use small_code::CollectBTree;

use super::pod;

const INITIAL_BACKOFF: SignedDuration = SignedDuration::from_secs(10);
const MAX_BACKOFF: SignedDuration = SignedDuration::from_mins(10);

/// The failures of one Job since its last success.
#[derive(Clone, Debug, Default)]
pub(crate) struct FailureBackoff {
    /// The UIDs of the finished pods that are included here and are still tracked.
    observed: BTreeSet<String>,
    failures: i32,
    last_failure: Option<Timestamp>,
}

impl FailureBackoff {
    /// Includes those of a Job's tracked, finished pods that are new since the last call.
    pub(crate) fn observe(&mut self, finished: &[Arc<PartialPod>]) {
        let new = finished.iter().filter(|pod| !self.observed.contains(pod::uid(pod)));
        let (succeeded, failed): (Vec<_>, Vec<_>) = new.partition(|pod| status::phase(*pod) == "Succeeded");

        let last_success = succeeded.iter().map(|pod| pod::finished_at(pod)).max();
        if last_success.is_some() {
            self.failures = 0;
            self.last_failure = None;
        }

        for failed_at in failed.iter().map(|pod| pod::finished_at(pod)) {
            if Some(failed_at) > last_success {
                self.failures = self.failures.saturating_add(1);
                self.last_failure = self.last_failure.max(Some(failed_at));
            }
        }

        self.observed = finished.iter().map(|pod| pod::uid(pod).to_owned()).collect_btree();
    }

    /// When the next pod may be created; `None` without a failure.
    pub(crate) fn ends_at(&self) -> Option<Timestamp> {
        Some(end_of_backoff(self.last_failure?, self.failures))
    }
}

/// The end of the backoff after this many consecutive failures.
pub(crate) fn end_of_backoff(last_failure: Timestamp, failures: i32) -> Timestamp {
    let doublings = u32::try_from(failures.saturating_sub(1)).unwrap_or(0).min(16);
    let backoff = INITIAL_BACKOFF.checked_mul(1 << doublings).unwrap_or(MAX_BACKOFF).min(MAX_BACKOFF);
    last_failure.saturating_add(backoff).unwrap_or(Timestamp::MAX)
}
