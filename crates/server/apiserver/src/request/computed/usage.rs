//! `metrics.k8s.io`: the resource usage of nodes and pods. Usage comes from kubelet summaries, existence and labels
//! from the API.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_machinery::clock::{Clock, parse, rfc3339};
use api_machinery::quantity::{Notation, Quantity};
use api_machinery::status::ApiError;
use api_machinery::{meta, partial};
use jiff::Timestamp;
use serde_json::{Value, json};
use small_code::CollectBTree;

use super::summaries::{PodStats, ResourceStats, Summary, SummaryCache};
use crate::proxy::KubeletClient;
use crate::storage::watch::{Cache, Selection};
use crate::types::references::node_name;

const API_VERSION: &str = "metrics.k8s.io/v1beta1";
/// The window over which kubelets measure CPU usage.
const WINDOW: &str = "10s";

/// Serves the resource metrics API.
pub(crate) struct ResourceMetrics {
    pub cache: Arc<Cache>,
    pub kubelets: Arc<KubeletClient>,
    pub summaries: SummaryCache,
    pub clock: Clock,
}

/// All that metrics need of a pod or a node.
const FIELDS: [&str; 6] = [
    "/metadata/name",
    "/metadata/namespace",
    "/metadata/uid",
    "/metadata/labels",
    "/spec/nodeName",
    "/status/phase",
];
/// The memory of these fields and of the metrics of one object, as values.
const OBJECT_BYTES: usize = 8 << 10;

impl ResourceMetrics {
    /// The memory that the metrics of the selected objects of a core resource take while they are computed.
    pub fn bytes_for(&self, plural: &str, selection: &Selection) -> usize {
        self.cache.by_name("", plural).map_or(0, |resource| resource.list(selection).len() * OBJECT_BYTES)
    }
}

/// The selected objects of a core resource, which these metrics are of.
async fn select_objects(
    cache: &Cache,
    plural: &str,
    selection: &Selection,
) -> Result<Vec<Arc<Value>>, ApiError> {
    cache.catch_up().await?;
    let resource = cache.by_name("", plural).ok_or_else(ApiError::no_such_path)?;
    Ok(resource
        .list(selection)
        .iter()
        .filter_map(|object| partial::read(&object.bytes(), &FIELDS).ok().map(Arc::new))
        .collect())
}

pub(super) async fn list_node_metrics(
    metrics: &ResourceMetrics,
    selection: &Selection,
) -> Result<Vec<Value>, ApiError> {
    let nodes = select_objects(&metrics.cache, "nodes", selection).await?;
    let names = nodes.iter().map(|node| meta::name(node).to_owned()).collect_btree();
    let summaries = metrics.summaries.get_all(&metrics.kubelets, names).await;

    let now = metrics.clock.now();
    let measured = nodes.iter().filter_map(|node| node_metrics(node, summaries.get(meta::name(node))?, now));
    Ok(measured.collect())
}

pub(super) async fn list_pod_metrics(
    metrics: &ResourceMetrics,
    selection: &Selection,
) -> Result<Vec<Value>, ApiError> {
    let mut pods = select_objects(&metrics.cache, "pods", selection).await?;
    pods.retain(|pod| pod["status"]["phase"] == "Running");
    let nodes: BTreeSet<String> = pods.iter().map(|pod| node_name(pod).to_owned()).collect_btree();
    let summaries = metrics.summaries.get_all(&metrics.kubelets, nodes).await;

    // A kubelet is believed only about the pods on its own node. Otherwise it could steer any autoscaler.
    let mut pod_stats: BTreeMap<[&str; 2], &PodStats> = BTreeMap::new();
    for (node, summary) in &summaries {
        for stats in &summary.pods {
            pod_stats.insert([node, &stats.pod_ref.uid], stats);
        }
    }

    let now = metrics.clock.now();
    let measured = pods
        .iter()
        .filter_map(|pod| pod_metrics(pod, pod_stats.get(&[node_name(pod), meta::uid(pod)])?, now));
    Ok(measured.collect())
}

/// The `usage` field of a metrics object, and when it was measured; `None` if the stats are incomplete.
fn measured_usage(stats: &ResourceStats) -> Option<(Value, Timestamp)> {
    let cpu = stats.cpu.as_ref()?;
    let memory = stats.memory.as_ref()?.working_set_bytes?;
    let used = Quantity::parse(&format!("{}n", cpu.usage_nano_cores?)).ok()?;
    let memory = Quantity::from_units(i64::try_from(memory).ok()?, Notation::BinarySi);
    Some((json!({"cpu": used.to_string(), "memory": memory.to_string()}), parse(&cpu.time)?))
}

fn metadata(object: &Value, now: Timestamp) -> Value {
    let mut metadata = json!({"name": meta::name(object), "creationTimestamp": rfc3339(now)});
    if !meta::namespace(object).is_empty() {
        metadata["namespace"] = meta::namespace(object).into();
    }
    if let Some(labels) = object.pointer("/metadata/labels") {
        metadata["labels"] = labels.clone();
    }
    metadata
}

fn node_metrics(node: &Value, summary: &Summary, now: Timestamp) -> Option<Value> {
    let (usage, measured_at) = measured_usage(&summary.node)?;
    Some(json!({
        "apiVersion": API_VERSION, "kind": "NodeMetrics", "metadata": metadata(node, now),
        "timestamp": rfc3339(measured_at), "window": WINDOW, "usage": usage,
    }))
}

/// A pod with an unmeasured container is omitted, since its sum would be wrong.
fn pod_metrics(pod: &Value, measured: &PodStats, now: Timestamp) -> Option<Value> {
    let mut containers = Vec::new();
    let mut since = None::<Timestamp>;
    for container in &measured.containers {
        let (usage, measured_at) = measured_usage(&container.usage)?;
        since = Some(since.map_or(measured_at, |earliest| earliest.min(measured_at)));
        containers.push(json!({"name": container.name, "usage": usage}));
    }

    Some(json!({
        "apiVersion": API_VERSION, "kind": "PodMetrics", "metadata": metadata(pod, now),
        "timestamp": rfc3339(since?), "window": WINDOW, "containers": containers,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured(containers: Value) -> PodStats {
        serde_json::from_value(json!({"podRef": {"uid": "u"}, "containers": containers}))
            .expect("a pod's use")
    }

    #[test]
    fn pod_metrics_have_container_usage() {
        let pod = json!({"metadata": {"name": "p", "namespace": "n", "labels": {"a": "b"}}});
        let container = |name: &str, second: u8, cores: u64| {
            let time = format!("2026-03-01T12:00:0{second}Z");
            json!({"name": name, "cpu": {"time": time, "usageNanoCores": cores},
                   "memory": {"workingSetBytes": 3 << 20}})
        };
        let now = "2026-03-01T12:00:09Z".parse().expect("a literal");
        let both = json!([container("c", 5, 250_000_000), container("d", 4, 1_234_567)]);
        let metrics = pod_metrics(&pod, &measured(both), now).expect("all is known");
        assert_eq!(metrics["timestamp"], "2026-03-01T12:00:04Z");
        assert_eq!(metrics["metadata"]["labels"], json!({"a": "b"}));
        let expected = json!([
            {"name": "c", "usage": {"cpu": "250m", "memory": "3Mi"}},
            {"name": "d", "usage": {"cpu": "1234567n", "memory": "3Mi"}},
        ]);
        assert_eq!(metrics["containers"], expected);
        let half = json!([container("c", 5, 1), {"name": "d"}]);
        assert_eq!(pod_metrics(&pod, &measured(half), now), None, "one has just been started");
        assert_eq!(pod_metrics(&pod, &measured(json!([])), now), None);
    }
}
