//! Requests, class of service and host ports.

use pod_rules::ports::{any_conflict, host_ports};
use pod_rules::qos::class;
use pod_rules::resources::{self, Resources};
use serde_json::{Value, json};

use crate::{node, pod};

fn requesting(cpu: &str, memory: &str) -> Value {
    json!({"name": "c", "resources": {"requests": {"cpu": cpu, "memory": memory}}})
}

fn sidecar(cpu: &str, memory: &str) -> Value {
    let mut container = requesting(cpu, memory);
    container["restartPolicy"] = "Always".into();
    container
}

#[test]
fn requests_are_the_peak_over_the_pods_life() {
    const MI: i64 = 1 << 20;
    let two = json!([requesting("100m", "100Mi"), requesting("1", "1Mi")]);
    let cases = [
        ("nothing", json!({"containers": [{"name": "c"}]}), 0, 0),
        ("sum of containers", json!({"containers": two}), 1100, 101 * MI),
        (
            "a larger init container",
            json!({"containers": two, "initContainers": [requesting("2", "1Mi")]}),
            2000,
            101 * MI,
        ),
        (
            "init containers run one by one",
            json!({"containers": two, "initContainers": [requesting("700m", "1Mi"), requesting("700m", "1Mi")]}),
            1100,
            101 * MI,
        ),
        (
            "a sidecar adds to containers",
            json!({"containers": two, "initContainers": [sidecar("500m", "1Mi")]}),
            1600,
            102 * MI,
        ),
        (
            "a sidecar adds to later init containers",
            json!({"containers": two, "initContainers": [requesting("1200m", "1Mi"), sidecar("500m", "1Mi"), requesting("1500m", "1Mi")]}),
            2000,
            102 * MI,
        ),
        ("overhead", json!({"containers": two, "overhead": {"cpu": "10m", "memory": "9Mi"}}), 1110, 110 * MI),
        (
            "the pod as a whole",
            json!({"containers": two, "resources": {"requests": {"cpu": "5"}}, "overhead": {"cpu": "1"}}),
            6000,
            101 * MI,
        ),
    ];
    for (what, spec, cpu, memory) in cases {
        let requests = resources::requests(&pod(json!({"spec": spec})));
        assert_eq!((requests.milli_cpu, requests.memory), (cpu, memory), "{what}");
    }
}

#[test]
fn scoring_defaults_missing_requests() {
    let spec = json!({"containers": [{"name": "a"}, {"name": "b", "resources": {"requests": {"cpu": "1"}}}]});
    let counted = resources::nonzero_requests(&pod(json!({"spec": spec})));
    assert_eq!((counted.milli_cpu, counted.memory), (1100, 400 << 20));
}

#[test]
fn while_a_pod_is_resized_the_larger_counts() {
    let of = |requested: &str, conditions: Value| {
        let container = json!({"name": "c", "resources": {"requests": {"cpu": requested}}});
        let has = json!({"name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 0,
            "allocatedResources": {"cpu": "2"}, "resources": {"requests": {"cpu": "3"}}});
        let status = json!({"containerStatuses": [has], "conditions": conditions});
        let pod = pod(json!({"spec": {"containers": [container]}, "status": status}));
        (resources::requests(&pod).milli_cpu, resources::nonzero_requests(&pod).milli_cpu)
    };
    let pending = |reason: &str| json!([{"type": "PodResizePending", "status": "True", "reason": reason}]);
    assert_eq!(of("1", json!([])), (3000, 3000), "it gives back what it was seen to give back");
    assert_eq!(of("5", pending("Deferred")), (5000, 5000), "its room is kept for it");
    assert_eq!(of("50", pending("Infeasible")), (3000, 3000), "its node will never give that");
}

#[test]
fn node_allocatable_and_pod_capacity() {
    let node = node(json!({"status": {"allocatable":
        {"cpu": "1.5", "memory": "1Ki", "ephemeral-storage": "2", "pods": "110", "example.com/gpu": "4"}}}));
    let expected = Resources {
        milli_cpu: 1500,
        memory: 1024,
        ephemeral_storage: 2,
        extended: [("example.com/gpu".to_owned(), 4)].into(),
    };
    assert_eq!(resources::allocatable(&node), expected);
    assert_eq!(resources::allowed_pods(&node), 110);
}

#[test]
fn subtraction_is_reversible() {
    let some = Resources { milli_cpu: 5, extended: [("a/b".to_owned(), 2)].into(), ..Resources::default() };
    let mut left = Resources::default();
    left.subtract(&some);
    assert_eq!(left.extended["a/b"], -2);
    left.add(&some);
    assert!(left.is_zero());
}

#[test]
fn qos_classes() {
    let holder = |requests: Value, limits: Value| json!({"name": "c", "resources": {"requests": requests, "limits": limits}});
    let full = json!({"cpu": "1", "memory": "1Gi"});
    let cases = [
        (json!({"containers": [{"name": "c"}]}), "BestEffort"),
        (json!({"containers": [holder(json!({"cpu": "0"}), json!({}))]}), "BestEffort"),
        (json!({"containers": [holder(json!({"example.com/gpu": "1"}), json!({}))]}), "BestEffort"),
        (json!({"containers": [holder(json!({"cpu": "1"}), json!({}))]}), "Burstable"),
        (json!({"containers": [holder(full.clone(), full.clone())]}), "Guaranteed"),
        (
            json!({"containers": [holder(json!({"cpu": "1000m", "memory": "1024Mi"}), full.clone())]}),
            "Guaranteed",
        ),
        (json!({"containers": [holder(full.clone(), full.clone()), {"name": "d"}]}), "Burstable"),
        (
            json!({"containers": [holder(full.clone(), full.clone())], "initContainers": [{"name": "i"}]}),
            "Burstable",
        ),
        (json!({"containers": [holder(json!({"cpu": "1"}), json!({"cpu": "1"}))]}), "Burstable"),
        (json!({"containers": [holder(json!({"cpu": "500m", "memory": "1Gi"}), full.clone())]}), "Burstable"),
        (
            json!({"containers": [{"name": "c"}], "resources": {"requests": full, "limits": full}}),
            "Guaranteed",
        ),
    ];
    for (spec, expected) in cases {
        assert_eq!(class(&pod(json!({"spec": spec}))).name(), expected, "{spec}");
    }
}

#[test]
fn host_ports_conflict_by_port_protocol_and_address() {
    let taking =
        |port: Value| host_ports(&pod(json!({"spec": {"containers": [{"name": "c", "ports": [port]}]}})));
    let any = json!({"containerPort": 80, "hostPort": 80});
    let cases = [
        (any.clone(), true),
        (json!({"containerPort": 1, "hostPort": 80, "protocol": "TCP", "hostIP": "10.0.0.1"}), true),
        (json!({"containerPort": 80, "hostPort": 80, "protocol": "UDP"}), false),
        (json!({"containerPort": 80, "hostPort": 81}), false),
        (json!({"containerPort": 80}), false),
    ];
    for (port, expected) in cases {
        assert_eq!(any_conflict(&taking(any.clone()), &taking(port.clone())), expected, "{port}");
    }
    let on = |address: &str| taking(json!({"containerPort": 80, "hostPort": 80, "hostIP": address}));
    assert!(!any_conflict(&on("10.0.0.1"), &on("10.0.0.2")));
    assert!(any_conflict(&on("10.0.0.1"), &on("10.0.0.1")));
}
