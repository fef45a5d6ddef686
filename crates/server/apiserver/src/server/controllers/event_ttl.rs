//! Deletes Events some time after their last write (`--event-ttl`).
//!
//! Upstream uses etcd leases. Here every server sweeps for expired Events, which works with both stores; concurrent
//! sweeps are harmless.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::partial;
use futures::StreamExt;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use tokio::time::Instant;

use crate::storage::keys;
use crate::storage::loopback::ControllerContext;
use crate::storage::watch::{CachedObject, Selection};
use crate::storage::{self, Committed, StorageBackend};

const SWEEP_INTERVAL: Duration = Duration::from_secs(300);
/// Concurrent deletions, which the store batches into few writes.
const MAX_CONCURRENT_DELETES: usize = 64;
/// The timestamps of an Event.
const TIMES: [&str; 4] =
    ["/metadata/creationTimestamp", "/eventTime", "/lastTimestamp", "/series/lastObservedTime"];

/// The revisions at the sweeps within the TTL, oldest first.
#[derive(Default)]
struct Sweeps(VecDeque<(Instant, u64)>);

impl Sweeps {
    /// Records a sweep. Returns a revision after which all writes are too recent to expire, so that a sweep reads about as
    /// many Events as it deletes.
    fn begin(&mut self, now: Instant, revision: u64, ttl: Duration) -> u64 {
        self.0.retain(|(time, _)| now - *time < ttl);
        self.0.push_back((now, revision));
        let (_, oldest_revision) = self.0[0];
        oldest_revision
    }
}

/// Deletes expired Events until shutdown.
pub async fn run(context: ControllerContext, backend: Arc<StorageBackend>, ttl: Duration) {
    let mut due = tokio::time::interval(SWEEP_INTERVAL);
    due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut sweeps = Sweeps::default();
    while context.lifecycle.shutdown.run_until_cancelled(due.tick()).await.is_some() {
        let until = sweeps.begin(Instant::now(), context.cache.revision(), ttl);
        sweep(&context, &backend, ttl, until).await;
    }
}

async fn sweep(context: &ControllerContext, backend: &StorageBackend, ttl: Duration, until: u64) {
    let Some(cache) = context.cache.by_name("", "events") else { return };
    let prefix = keys::prefix(cache.resource());
    let now = context.clock.now();

    let mut expired = Vec::new();
    for event in cache.list(&Selection::all("")).into_iter().filter(|event| event.revision <= until) {
        tokio::task::coop::consume_budget().await;
        if is_expired(&event, ttl, now) {
            expired.push(event);
        }
    }

    let removals = expired.into_iter().map(|event| {
        let txn = storage::delete_txn(&format!("{prefix}{}", event.key), event.revision);
        async move { backend.commit(txn).await }
    });
    let mut outcomes = futures::stream::iter(removals).buffer_unordered(MAX_CONCURRENT_DELETES);
    while let Some(outcome) = outcomes.next().await {
        match outcome {
            // A conflict means that the Event was just written, so it has not expired.
            Ok(Committed::Done(_) | Committed::Conflict) => {}
            Err(error) => {
                tracing::warn!(%error, "failed to delete expired Events");
                return;
            }
        }
    }
}

fn is_expired(event: &CachedObject, ttl: Duration, now: Timestamp) -> bool {
    let Ok(ttl) = SignedDuration::try_from(ttl) else { return false };
    let written = partial::read(&event.bytes(), &TIMES).ok().and_then(|value| last_written(&value));
    written.is_some_and(|written| now.duration_since(written) > ttl)
}

/// The latest timestamp in an Event.
fn last_written(event: &Value) -> Option<Timestamp> {
    let times = TIMES.iter().filter_map(|field| event.pointer(field)?.as_str()?.parse().ok());
    times.max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn event(times: Value) -> CachedObject {
        CachedObject::new("default/a", times.to_string().into(), 1)
    }

    #[test]
    fn the_latest_timestamp_is_used() {
        let now: Timestamp = "2026-01-01T12:00:00Z".parse().expect("a time");
        let old = |times| is_expired(&event(times), Duration::from_secs(3600), now);
        let created = "2026-01-01T10:00:00Z";
        assert!(old(json!({"metadata": {"creationTimestamp": created}})));
        assert!(!old(json!({"metadata": {"creationTimestamp": "2026-01-01T11:00:01Z"}})));
        assert!(!old(
            json!({"metadata": {"creationTimestamp": created}, "lastTimestamp": "2026-01-01T11:30:00Z"})
        ));
        let series = json!({"lastObservedTime": "2026-01-01T11:30:00.000001Z"});
        assert!(!old(json!({"metadata": {"creationTimestamp": created}, "series": series})));
        assert!(old(
            json!({"metadata": {"creationTimestamp": created}, "lastTimestamp": null, "eventTime": null})
        ));
    }

    #[test]
    fn a_sweep_skips_what_was_written_within_the_ttl() {
        let start = Instant::now();
        let mut sweeps = Sweeps::default();
        let until = |sweep: u32| {
            sweeps.begin(start + sweep * SWEEP_INTERVAL, 100 + u64::from(sweep), 3 * SWEEP_INTERVAL)
        };
        assert_eq!(Vec::from_iter((0..6).map(until)), [100, 100, 100, 101, 102, 103]);
    }

    #[test]
    fn an_event_without_a_timestamp_is_kept() {
        let now: Timestamp = "2026-01-01T12:00:00Z".parse().expect("a time");
        assert!(!is_expired(&event(json!({"metadata": {}})), Duration::ZERO, now));
    }
}
