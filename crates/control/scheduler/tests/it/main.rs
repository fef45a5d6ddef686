//! The scheduler: filters, scores, messages, the queue and the whole state against tables and stories, and the loop against
//! a small API of its own.

mod api;
mod attempts;
mod dra;
mod filters;
mod looping;
mod nominations;
mod panics;
mod preemption;
mod profiles;
mod queue;
mod relations;
mod scale;
mod scores;
mod stories;
mod trial;
mod volumes;
mod waking;
mod world;

use std::sync::Arc;

use api_client::ObjectKey;
use k8s_openapi::api::core::v1::Node;
use pod_rules::partial::PartialPod;
use scheduler::cache::SchedulerCache;
use scheduler::pod_info::{PendingPod, PodInfo};
use scheduler::profile::Profile;
use serde_json::{Value, json};

fn key(name: &str) -> ObjectKey {
    ObjectKey::new("default", name)
}

/// Lays the second value over the first.
fn merge(base: &mut Value, over: &Value) {
    match (base, over) {
        (Value::Object(base), Value::Object(over)) => {
            for (field, value) in over {
                merge(base.entry(field).or_insert(Value::Null), value);
            }
        }
        (base, over) => *base = over.clone(),
    }
}

/// A node with four CPUs, 8 GiB and capacity for ten pods, changed by `over`.
fn node(name: &str, over: &Value) -> Arc<Node> {
    let mut node = json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "spec": {},
        "status": {"allocatable": {"cpu": "4", "memory": "8Gi", "ephemeral-storage": "10Gi", "pods": "10"}},
    });
    merge(&mut node, over);
    Arc::new(serde_json::from_value(node).expect("a node"))
}

/// A pod without requests, changed by `over`.
fn pod(name: &str, over: &Value) -> Arc<PartialPod> {
    let mut pod = json!({
        "metadata": {"name": name, "namespace": "default", "uid": format!("uid-{name}"), "resourceVersion": "1",
                     "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {"schedulerName": "default-scheduler", "containers": [{"name": "c"}]},
    });
    merge(&mut pod, over);
    Arc::new(serde_json::from_value(pod).expect("a pod"))
}

/// A spec whose container has these requests.
fn requesting(requests: Value) -> Value {
    json!({"spec": {"containers": [{"name": "c", "resources": {"requests": requests}}]}})
}

/// A pending pod with the default profile.
fn requested(pod: Arc<PartialPod>) -> PendingPod {
    PendingPod::of(pod, Arc::new(Profile::new("default-scheduler")))
}

fn pending(over: &Value) -> PendingPod {
    requested(pod("new", over))
}

fn cache(nodes: &[(&str, Value)]) -> SchedulerCache {
    let mut cache = SchedulerCache::default();
    for (name, over) in nodes {
        cache.set_node(name, node(name, over));
    }
    cache
}

fn place(cache: &mut SchedulerCache, name: &str, on: &str, over: &Value) {
    let pod = pod(name, over);
    cache.set_pod(&key(name), &format!("uid-{name}"), on, PodInfo::of(&pod), false);
}
