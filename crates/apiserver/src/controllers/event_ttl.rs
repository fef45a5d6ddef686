//! Deletes Events some time after their last write (`--event-ttl`).
//!
//! Upstream uses etcd leases. Here every server sweeps for expired Events, which works with both stores; concurrent
//! sweeps are harmless.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::loopback::ControllerContext;
use crate::storage::{self, Committed, StorageBackend};
use crate::storage_keys;
use crate::watch::{Cached, Selection};

const SWEEP_INTERVAL: Duration = Duration::from_secs(300);
/// Concurrent deletions, which the store batches into few writes.
const MAX_CONCURRENT_DELETES: usize = 64;

/// Deletes expired Events until shutdown.
pub async fn run(context: ControllerContext, backend: Arc<StorageBackend>, ttl: Duration) {
    let mut due = tokio::time::interval(SWEEP_INTERVAL);
    due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while context.lifecycle.shutdown.run_until_cancelled(due.tick()).await.is_some() {
        sweep(&context, &backend, ttl).await;
    }
}

async fn sweep(context: &ControllerContext, backend: &StorageBackend, ttl: Duration) {
    let Some(cache) = context.cache.by_name("", "events") else { return };
    let (prefix, now) = (storage_keys::prefix(cache.resource()), context.clock.now());
    let old = cache.list(&Selection::all("")).into_iter().filter(|event| is_expired(event, ttl, now));
    let removals = old.map(|event| {
        let txn = storage::removal(&format!("{prefix}{}", event.key), event.revision);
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

fn is_expired(event: &Cached, ttl: Duration, now: Timestamp) -> bool {
    let Ok(ttl) = SignedDuration::try_from(ttl) else { return false };
    let written = event.content().and_then(|value| last_written(&value));
    written.is_some_and(|written| now.duration_since(written) > ttl)
}

/// The latest timestamp in an Event.
fn last_written(event: &Value) -> Option<Timestamp> {
    let fields = ["/metadata/creationTimestamp", "/eventTime", "/lastTimestamp", "/series/lastObservedTime"];
    let times = fields.iter().filter_map(|field| event.pointer(field)?.as_str()?.parse().ok());
    times.max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn event(times: Value) -> Cached {
        Cached::new("default/a", times.to_string().into(), 1)
    }

    #[test]
    fn the_last_of_its_times_counts() {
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
    fn one_that_says_nothing_of_its_time_stays() {
        let now: Timestamp = "2026-01-01T12:00:00Z".parse().expect("a time");
        assert!(!is_expired(&event(json!({"metadata": {}})), Duration::ZERO, now));
    }
}
