//! Upstream's metrics of etcd requests, and the periodic check of etcd's size and alarms.

use std::ops::Bound;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use instrumentation::{API_SERVER, Counter, Gauge, Histogram, Lifetime};
use tokio::time::{Instant, sleep, timeout};

use super::EtcdClient;
use super::cluster::CALL_TIMEOUT;
use super::keyspace::REGISTRY;
use super::messages::{StatusRequest, StatusResponse};
use super::options::ResourceNames;
use super::transport::STATUS;
use crate::api::{Compare, Op, Txn};

/// As upstream's `--etcd-db-metric-poll-interval`.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
const LABELS: [&str; 3] = ["group", "operation", "resource"];

static DURATION: Histogram<3> = Histogram::new(
    &API_SERVER,
    "etcd_request_duration_seconds",
    "[ALPHA] Latency of etcd requests in seconds, by operation and resource.",
    &LABELS,
    &[
        0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1., 1.25, 1.5, 2., 3., 4., 5., 6., 8., 10., 15., 20.,
        30., 45., 60.,
    ],
);
static REQUESTS: Counter<3> = Counter::new(
    &API_SERVER,
    "etcd_requests_total",
    "[ALPHA] etcd requests, by operation and resource.",
    &LABELS,
);
static ERRORS: Counter<3> = Counter::new(
    &API_SERVER,
    "etcd_request_errors_total",
    "[ALPHA] Failed etcd requests, by operation and resource.",
    &LABELS,
);
static SIZE: Gauge<1> = Gauge::new(
    &API_SERVER,
    "apiserver_storage_size_bytes",
    "[STABLE] Size of the storage database file in bytes.",
    &["storage_cluster_id"],
);

fn built_in_resource<'a>(names: &'a ResourceNames, key: &str) -> Option<(&'a str, &'a str)> {
    let (prefix, (group, resource)) =
        names.range::<str, _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
    if key.starts_with(prefix) { Some((group, resource)) } else { None }
}

/// The group and the resource of a key. A custom resource has them as the first two segments of its key.
fn resource_of<'a>(names: &'a ResourceNames, key: &'a str) -> (&'a str, &'a str) {
    if let Some(labels) = built_in_resource(names, key) {
        return labels;
    }

    let mut segments = key.strip_prefix(REGISTRY).unwrap_or_default().split('/');
    match (segments.next(), segments.next()) {
        (Some(group), Some(resource)) if group.contains('.') => (group, resource),
        _ => ("", ""),
    }
}

/// Upstream's name for what a transaction does to its first key, and that key.
pub(super) fn operation_and_key(txn: &Txn) -> (&'static str, &str) {
    match (txn.ops.first(), txn.compares.first()) {
        (Some(Op::Delete(key)), _) => ("delete", key),
        (Some(Op::Put(key, _)), Some((_, Compare::Absent))) => ("create", key),
        (first, _) => ("update", first.map_or("", |op| op.key())),
    }
}

impl EtcdClient {
    /// Records a request that has finished.
    pub(super) fn record_request(&self, operation: &str, key: &str, began: Instant, failed: bool) {
        let (group, resource) = resource_of(&self.resource_names, key);
        let labels = [group, operation, resource];
        let is_built_in = resource.is_empty() || built_in_resource(&self.resource_names, key).is_some();
        let lifetime = if is_built_in { Lifetime::Process } else { Lifetime::OfResource };

        DURATION.observe(lifetime, labels, began.elapsed().as_secs_f64());
        REQUESTS.inc(lifetime, labels);
        if failed {
            ERRORS.inc(lifetime, labels);
        }
    }
}

/// Follows the size and the NOSPACE alarm until the store is dropped.
pub(super) async fn poll_status(store: Weak<EtcdClient>) {
    loop {
        let Some(member) = store.upgrade().map(|client| client.cluster.preferred().clone()) else { return };
        let status = timeout(CALL_TIMEOUT, member.unary::<_, StatusResponse>(STATUS, StatusRequest {})).await;
        match (status, store.upgrade()) {
            (Ok(Ok(status)), Some(client)) => {
                SIZE.with(["etcd-0"]).set(status.file_bytes as f64);
                let has_alarm = status.errors.iter().any(|error| error.contains("NOSPACE"));
                client.is_full.store(has_alarm, Ordering::Relaxed);
            }
            (Ok(Ok(_)), None) => return,
            (Ok(Err(error)), _) => {
                tracing::debug!(member = %member.address, error = error.message(), "failed to read etcd's status")
            }
            (Err(_), _) => tracing::debug!(member = %member.address, "timed out reading etcd's status"),
        }

        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_labelled_with_their_resource() {
        let names = [("/registry/minions/".to_owned(), (String::new(), "nodes".to_owned()))].into();
        for (key, expected) in [
            ("/registry/minions/a", ("", "nodes")),
            ("/registry/minions/", ("", "nodes")),
            ("/registry/test.example/things/a/b", ("test.example", "things")),
            ("/registry/ranges/serviceips", ("", "")),
            ("/skiff/cluster", ("", "")),
        ] {
            assert_eq!(resource_of(&names, key), expected, "{key}");
        }
    }
}
