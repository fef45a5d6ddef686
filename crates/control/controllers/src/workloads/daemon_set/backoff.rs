//! Failed-pod backoff per DaemonSet and node. Without it, a kubelet that rejects a pod would get new ones in a hot
//! loop.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::DaemonSet;
use parking_lot::Mutex;

const INITIAL_BACKOFF: SignedDuration = SignedDuration::from_secs(1);
const MAX_BACKOFF: SignedDuration = SignedDuration::from_mins(15);

/// An edit of the DaemonSet may be what repairs its pods, so each generation starts without backoff.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BackoffKey {
    uid: Option<String>,
    generation: Option<i64>,
    node: String,
}

impl BackoffKey {
    fn new(set: &DaemonSet, node: &str) -> Self {
        Self { uid: set.metadata.uid.clone(), generation: set.metadata.generation, node: node.to_owned() }
    }
}

#[derive(Clone, Copy, Debug)]
struct NodeBackoff {
    since: Timestamp,
    time: SignedDuration,
}

/// The backoffs, in memory only: a restarted controller retries at once.
#[derive(Debug, Default)]
pub(crate) struct FailedPodBackoff(Mutex<BTreeMap<BackoffKey, NodeBackoff>>);

impl FailedPodBackoff {
    /// When a node's backoff ends; `None` if it has none.
    pub(crate) fn ends_at(&self, set: &DaemonSet, node: &str, now: Timestamp) -> Option<Timestamp> {
        let backoffs = self.0.lock();
        let backoff = backoffs.get(&BackoffKey::new(set, node))?;
        Some(backoff.since + backoff.time).filter(|until| *until > now)
    }

    /// Records the replacement of a failed pod, doubling the backoff. It resets after a long time without failures.
    pub(crate) fn record_failure(&self, set: &DaemonSet, node: &str, now: Timestamp) {
        let mut backoffs = self.0.lock();
        backoffs.retain(|_, backoff| now.duration_since(backoff.since) <= MAX_BACKOFF * 2);
        let key = BackoffKey::new(set, node);
        let time = backoffs.get(&key).map_or(INITIAL_BACKOFF, |backoff| (backoff.time * 2).min(MAX_BACKOFF));
        backoffs.insert(key, NodeBackoff { since: now, time });
    }
}
