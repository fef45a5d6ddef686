//! Pods that do not exist yet.

use std::sync::Arc;

use pod_rules::partial::PartialPod;
use scheduler::profile::Profiles;
use scheduler::trial::{self, Listed, Misfit, Newcomer};
use serde_json::{Value, from_value, json};

/// It requests one of the node's two CPUs, and has the PVC `data`, which does not exist.
fn pod(name: &str, mut spec: Value) -> Newcomer {
    spec["containers"] = json!([{"name": "c", "resources": {"requests": {"cpu": "1"}}}]);
    spec["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    let metadata = json!({"name": name, "namespace": "shop", "labels": {"app": name}});
    let pod: PartialPod = from_value(json!({"metadata": metadata, "spec": spec})).expect("a pod");
    Newcomer::new(pod, &Profiles::default(), &|claim| claim == "data")
}

fn related(kind: &str, app: &str) -> Value {
    let term = json!({"topologyKey": "host", "labelSelector": {"matchLabels": {"app": app}}});
    json!({"affinity": {kind: {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}})
}

#[test]
fn pods_fit_only_all_together_and_leave_no_trace() {
    let nodes = [("open", false), ("cordoned", true)].map(|(name, is_cordoned)| {
        let node = json!({
            "metadata": {"name": name, "labels": {"host": name}}, "spec": {"unschedulable": is_cordoned},
            "status": {"allocatable": {"cpu": "2", "pods": "10"}},
        });
        Arc::new(from_value(node).expect("a node"))
    });
    let mut cache =
        Listed { nodes: &nodes, namespaces: &[], claims: &[], volumes: &[], classes: &[] }.to_cache();
    let [a, b, c] = ["a", "b", "c"].map(|name| pod(name, json!({})));
    let (friend, rival) =
        (pod("friend", related("podAffinity", "a")), pod("rival", related("podAntiAffinity", "a")));
    let pinned = pod("pinned", json!({"nodeName": "cordoned"}));
    let rejected = |index, reason: &str| Err((index, Misfit::Rejected(reason.to_owned())));

    for (pods, node, expected) in [
        (&[&a, &b, &c][..], "open", rejected(2, "Insufficient cpu")),
        (&[&b, &c], "open", Ok(())),
        (&[&friend, &a], "open", Ok(())),
        (&[&friend], "open", rejected(0, "node(s) didn't match pod affinity rules")),
        (&[&a, &rival], "open", rejected(1, "node(s) didn't match pod anti-affinity rules")),
        (&[&a], "cordoned", rejected(0, "node(s) were unschedulable")),
        (&[&pinned], "cordoned", Ok(())),
        (&[&pinned], "open", Err((0, Misfit::Pinned("cordoned".to_owned())))),
    ] {
        assert_eq!(trial::fit_together(&mut cache, pods, node), expected);
    }
}
