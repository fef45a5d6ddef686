//! Decoding and packing of `PartialPod`.

use api_client::api::{Decode, Pack};
use k8s_openapi::api::core::v1::Pod;
use pod_rules::partial::PartialPod;
use pod_rules::quota::{Evaluator, Quota};
use pod_rules::{ports, resource_claims, resources, volumes};
use serde_json::{Value, json};

/// Every field that is kept.
fn kept() -> Value {
    let time = "2026-01-01T00:00:00Z";
    let cpu = json!({"cpu": "1"});
    let resources = json!({"requests": cpu});
    let ports = json!([{"containerPort": 1, "hostPort": 2}]);
    let containers = json!([{"name": "c", "image": "i", "resources": resources, "restartPolicy": "Always", "ports": ports}]);
    let states = json!([{
        "name": "c", "allocatedResources": {"memory": "2"}, "resources": {"limits": cpu}, "restartCount": 2,
        "state": {"terminated": {"exitCode": 1, "finishedAt": time}},
    }]);
    let metadata = json!({
        "annotations": {"a": "b"}, "creationTimestamp": time, "deletionGracePeriodSeconds": 1, "deletionTimestamp": time,
        "finalizers": ["f"], "generateName": "g", "generation": 2, "labels": {"c": "d"}, "name": "p", "namespace": "n",
        "resourceVersion": "3", "uid": "u", "ownerReferences": [{"apiVersion": "v1", "kind": "K", "name": "o", "uid": "o"}],
    });
    let spec = json!({
        "activeDeadlineSeconds": 1, "affinity": {"podAffinity": {}}, "hostname": "h", "nodeName": "n",
        "nodeSelector": {"a": "b"}, "overhead": cpu, "preemptionPolicy": "Never", "priority": 2, "priorityClassName": "c",
        "resourceClaims": [{"name": "r"}], "resources": resources, "schedulerName": "s",
        "schedulingGates": [{"name": "g"}], "subdomain": "d", "containers": containers, "initContainers": containers,
        "tolerations": [{"key": "a"}, {"key": "b"}],
        "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "k", "whenUnsatisfiable": "DoNotSchedule"}],
        "volumes": [{"name": "a", "ephemeral": {}}, {"name": "b", "persistentVolumeClaim": {"claimName": "c"}}],
    });
    let status = json!({
        "nominatedNodeName": "n", "phase": "Running", "podIP": "10.0.0.1", "qosClass": "BestEffort", "reason": "r",
        "startTime": time, "conditions": [{"type": "Ready", "status": "True"}], "containerStatuses": states,
        "initContainerStatuses": states, "podIPs": [{"ip": "10.0.0.1"}],
        "resourceClaimStatuses": [{"name": "r", "resourceClaimName": "p-r"}],
    });
    json!({"metadata": metadata, "spec": spec, "status": status})
}

fn decode(value: &Value) -> PartialPod {
    PartialPod::decode(&value.to_string()).expect("a pod")
}

fn encode(pod: &PartialPod) -> Value {
    serde_json::to_value(pod.serializable()).expect("JSON")
}

fn packed_and_unpacked(pod: &PartialPod) -> Option<PartialPod> {
    PartialPod::decode(str::from_utf8(&pod.encode().ok()?).ok()?).ok()
}

#[test]
fn only_the_declared_fields_are_kept() {
    let mut full = kept();
    full["metadata"]["managedFields"] = json!([{"manager": "m"}]);
    full["spec"]["containers"][0]["env"] = json!([{"name": "A"}]);
    full["spec"]["volumes"].as_array_mut().expect("volumes").push(json!({"name": "c", "emptyDir": {}}));
    assert_eq!(encode(&decode(&full)), kept());
}

#[test]
fn null_is_unset_and_other_values_are_errors() {
    assert_eq!(
        decode(&json!({"metadata": {"creationTimestamp": null}, "status": null})),
        PartialPod::default()
    );
    for text in ["7", r#"{"spec":{"containers":{}}}"#, r#"{},"more":1"#] {
        assert!(PartialPod::decode(text).is_err(), "{text}");
    }
}

#[test]
fn packing_loses_nothing() {
    for value in
        [kept(), json!({}), json!({"spec": {"volumes": [{}]}, "status": {"containerStatuses": [{}]}})]
    {
        let pod = decode(&value);
        assert_eq!(packed_and_unpacked(&pod), Some(pod));
    }
}

#[test]
fn rules_agree_on_the_full_and_the_partial_pod() {
    let full: Pod = serde_json::from_value(kept()).expect("a pod");
    let partial = PartialPod::try_from(&full).expect("a pod");
    assert_eq!(partial, decode(&kept()));
    assert_eq!(resources::requests(&partial), resources::requests(&full));
    assert_eq!(ports::host_ports(&partial), ports::host_ports(&full));
    assert_eq!(volumes::pvcs_of(&partial), volumes::pvcs_of(&full));
    assert!(resource_claims::names(&partial).eq(["p-r"]));
}

#[test]
fn quota_usage_is_that_of_the_full_pod() {
    let class = json!({"scopeName": "PriorityClass", "operator": "In", "values": ["c"]});
    let quota = Quota::of(&json!({"spec": {
        "hard": {"pods": "9", "cpu": "9", "memory": "9", "limits.cpu": "9"},
        "scopes": ["Terminating", "BestEffort"], "scopeSelector": {"matchExpressions": [class]},
    }}));
    let usage = |pod: Value| quota.total_usage(&Evaluator::Pod, [pod].iter(), jiff::Timestamp::UNIX_EPOCH);
    assert!(usage(kept()).values().all(|amount| !amount.is_zero()));
    assert_eq!(usage(encode(&decode(&kept()))), usage(kept()));
}
