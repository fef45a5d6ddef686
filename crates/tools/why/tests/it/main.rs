//! Each story in `stories.yaml` has a cluster's objects and the expected explanation of one of them.

mod add_ons;
mod captured;
mod certificates;
mod chains;
mod devices;
mod general;
mod harm;
mod hostile;
mod requesting;
mod terminal;
mod volumes;

use std::sync::Arc;

use api_client::api::Decode;
use serde::Deserialize;
use serde_json::Value;
use why::{ClusterSnapshot, DraView, NetworkView, explain};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Story {
    /// The first object is the one to explain.
    objects: Vec<Value>,
    says: String,
}

fn typed<K: Decode>(objects: &[Value], kind: &str) -> Vec<K> {
    let of_kind = objects.iter().filter(|object| object["kind"] == kind);
    of_kind.map(|object| K::decode(&object.to_string()).expect("an object")).collect()
}

fn shared<K: Decode>(objects: &[Value], kind: &str) -> Vec<Arc<K>> {
    typed(objects, kind).into_iter().map(Arc::new).collect()
}

fn snapshot(objects: &[Value]) -> ClusterSnapshot {
    ClusterSnapshot {
        pods: shared(objects, "Pod"),
        workloads: objects.iter().filter(|object| object["kind"] == "Deployment").cloned().collect(),
        replica_sets: typed(objects, "ReplicaSet"),
        jobs: typed(objects, "Job"),
        services: typed(objects, "Service"),
        slices: typed(objects, "EndpointSlice"),
        claims: shared(objects, "PersistentVolumeClaim"),
        events: typed(objects, "Event").into(),
        nodes: shared(objects, "Node"),
        namespaces: shared(objects, "Namespace"),
        volumes: shared(objects, "PersistentVolume"),
        classes: shared(objects, "StorageClass"),
        dra: DraView {
            claims: shared(objects, "ResourceClaim"),
            classes: shared(objects, "DeviceClass"),
            slices: shared(objects, "ResourceSlice"),
            taint_rules: shared(objects, "DeviceTaintRule"),
            is_partial: false,
        },
        network: NetworkView {
            policies: typed(objects, "NetworkPolicy"),
            pods: typed(objects, "Pod"),
            services: typed(objects, "Service"),
            slices: typed(objects, "EndpointSlice"),
            namespaces: typed(objects, "Namespace"),
        },
        ..ClusterSnapshot::default()
    }
}

fn stories_of_file() -> Vec<Story> {
    let parse = |part| serde_saphyr::from_str(part).unwrap_or_else(|error| panic!("{error}\n{part}"));
    include_str!("stories.yaml").split("\n---\n").map(parse).collect()
}

#[test]
fn stories() {
    let mut reported = 0;
    let mut differences = String::new();
    for story in stories_of_file() {
        let actual = explain(&snapshot(&story.objects), &story.objects[0]).to_string();
        if actual != story.says {
            differences += &format!("=== got\n{actual}=== instead of\n{}", story.says);
        }
        reported += 1;
    }
    assert!(differences.is_empty(), "\n{differences}===");
    assert!(reported > 20, "{reported} stories");
}
