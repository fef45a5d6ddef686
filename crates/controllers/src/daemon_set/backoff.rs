//! Failed-pod backoff per DaemonSet and node. Without it, a kubelet that rejects a pod would get new ones in a hot
//! loop.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use jiff::{SignedDuration, Timestamp};

const INITIAL_BACKOFF: SignedDuration = SignedDuration::from_secs(1);
const MAX_BACKOFF: SignedDuration = SignedDuration::from_mins(15);

/// The set's uid and the name of the node.
type BackoffKey = (String, String);

#[derive(Clone, Copy, Debug)]
struct NodeBackoff {
    since: Timestamp,
    time: SignedDuration,
}

/// The backoffs, in memory only: a restarted controller retries at once.
#[derive(Debug, Default)]
pub(crate) struct FailedPodBackoff(Mutex<BTreeMap<BackoffKey, NodeBackoff>>);

impl FailedPodBackoff {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<BackoffKey, NodeBackoff>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// When a node's backoff ends; `None` if it has none.
    pub(crate) fn until(&self, set: &str, node: &str, now: Timestamp) -> Option<Timestamp> {
        let backoffs = self.lock();
        let backoff = backoffs.get(&(set.to_owned(), node.to_owned()))?;
        Some(backoff.since + backoff.time).filter(|until| *until > now)
    }

    /// Records the replacement of a failed pod, doubling the backoff. It resets after a long time without failures.
    pub(crate) fn failed(&self, set: &str, node: &str, now: Timestamp) {
        let mut backoffs = self.lock();
        backoffs.retain(|_, backoff| now.duration_since(backoff.since) <= MAX_BACKOFF * 2);
        let place = (set.to_owned(), node.to_owned());
        let time =
            backoffs.get(&place).map_or(INITIAL_BACKOFF, |backoff| (backoff.time * 2).min(MAX_BACKOFF));
        backoffs.insert(place, NodeBackoff { since: now, time });
    }
}
