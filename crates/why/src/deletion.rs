//! Explains what a deleted object is waiting for.

use k8s_openapi::api::core::v1::Pod;
use pod_rules::{status, volumes};
use serde_json::Value;

use crate::explanation::Cause;
use crate::snapshot::{ClusterSnapshot, typed};

/// Standard finalizers, and what each waits for.
const STANDARD_FINALIZERS: [(&str, &str); 6] = [
    ("foregroundDeletion", "the garbage collector first deletes its dependents"),
    ("orphan", "the garbage collector first orphans its dependents"),
    ("kubernetes.io/pv-protection", "the controller manager waits until no PVC is bound to it"),
    ("batch.kubernetes.io/job-tracking", "the Job controller first records its outcome"),
    (
        "service.kubernetes.io/load-balancer-cleanup",
        "the cloud controller manager first removes its load balancer",
    ),
    ("external-provisioner.volume.kubernetes.io/finalizer", "its provisioner first removes the disk"),
];

/// What a deleted object waits for; `None` if it is not being deleted.
pub fn of(snapshot: &ClusterSnapshot, object: &Value) -> Option<Cause> {
    let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let since = text("/metadata/deletionTimestamp");
    if since.is_empty() {
        return None;
    }
    let finalizers = object.pointer("/metadata/finalizers").and_then(Value::as_array).into_iter().flatten();
    let mut because: Vec<Cause> = finalizers
        .filter_map(Value::as_str)
        .map(|finalizer| waits_for(snapshot, object, finalizer))
        .collect();
    if text("/kind") == "Namespace" {
        because.extend(contents(object));
    }
    if because.is_empty()
        && let Some(pod) = typed::<Pod>(object).filter(|_| text("/kind") == "Pod")
    {
        because.push(pod_ends(snapshot, &pod));
    }
    Some(Cause::new(format!("its deletionTimestamp is {since}")).because(because))
}

fn waits_for(snapshot: &ClusterSnapshot, object: &Value, finalizer: &str) -> Cause {
    let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let cause = Cause::new(format!("it waits for its finalizer {finalizer}"));
    if finalizer == "kubernetes.io/pvc-protection" {
        let uses = |pod: &Pod| volumes::uses(pod).iter().any(|used| used.claim == text("/metadata/name"));
        let users = snapshot.pods.iter().filter(|pod| !status::is_terminal(pod) && uses(pod));
        let because = users.map(|pod| Cause::new("uses it").about(crate::pods::name(pod))).collect();
        return cause.because(crate::explanation::merged(because)).fix("Delete the pods that use it.");
    }
    if let Some((_, who)) = STANDARD_FINALIZERS.iter().find(|(known, _)| *known == finalizer) {
        return cause.because(vec![Cause::new(*who)]);
    }
    let kind = text("/kind").to_lowercase();
    cause.because(vec![Cause::new("the controller that added it has not removed it yet; check that it is running")]).fix(format!(
        "If that controller is permanently gone, remove the finalizer: kubectl edit {kind} {}. Its cleanup is then skipped.",
        text("/metadata/name")
    ))
}

/// The remaining contents of a namespace, from its conditions.
fn contents(namespace: &Value) -> Vec<Cause> {
    let conditions = namespace.pointer("/status/conditions").and_then(Value::as_array).into_iter().flatten();
    let trouble = conditions.filter(|condition| condition["status"] == "True");
    trouble.filter_map(|condition| condition["message"].as_str()).map(Cause::new).collect()
}

fn pod_ends(snapshot: &ClusterSnapshot, pod: &Pod) -> Cause {
    let node = status::node_name(pod);
    match snapshot.nodes.iter().find(|known| known.metadata.name.as_deref() == Some(node)) {
        _ if node.is_empty() => Cause::new("it was never scheduled and is removed immediately"),
        None => {
            Cause::new(format!("its node {node} no longer exists, so the controller manager deletes the pod"))
        }
        Some(node) if crate::pods::readiness(node) == "Unknown" => Cause::new(format!(
            "its node {} is unreachable, so the kubelet cannot confirm that the pod has stopped",
            status::node_name(pod)
        ))
        .fix(format!(
            "Bring the node back. If it is permanently off: kubectl delete pod {} --force",
            pod.metadata.name.as_deref().unwrap_or_default()
        )),
        Some(_) => Cause::new(format!(
            "its containers have a grace period of {} seconds",
            pod.metadata.deletion_grace_period_seconds.unwrap_or_default()
        )),
    }
}
