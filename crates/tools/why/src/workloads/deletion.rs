//! Explains what a deleted object is waiting for.

use api_machinery::shell::ShellCommand;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::Pod;
use pod_rules::status;
use serde_json::{Value, json};

use crate::explanation::cause_kind::CauseKind;
use crate::explanation::culprit::{self, ObjectName};
use crate::explanation::remedy::{self, Effect};
use crate::explanation::{Cause, Reference, merge_causes};
use crate::snapshot::{ClusterSnapshot, MAX_PARTS, decode_as, uses_pvc};
use crate::text::Quoted;
use crate::volumes::local_volumes::stranded;
use crate::workloads::helm_charts;

/// A deletion that takes longer is stuck, even if no reason is known.
const MAX_CLEANUP_SECONDS: i64 = 300;
/// A controller that works has usually removed its finalizer by then.
const FINALIZER_SECONDS: i64 = 10;

/// Standard finalizers, and what each waits for.
const STANDARD_FINALIZERS: [(&str, &str); 12] = [
    ("foregroundDeletion", "the garbage collector first deletes its dependents"),
    ("orphan", "the garbage collector first orphans its dependents"),
    ("kubernetes.io/pv-protection", "the controller manager waits until no PVC is bound to it"),
    ("batch.kubernetes.io/job-tracking", "the Job controller first records its outcome"),
    (
        "service.kubernetes.io/load-balancer-cleanup",
        "the cloud controller manager first removes its load balancer",
    ),
    ("external-provisioner.volume.kubernetes.io/finalizer", "its provisioner first removes the disk"),
    ("kubernetes.io/pv-controller", "the controller manager first removes the disk"),
    ("kubernetes.io/vac-protection", "the controller manager waits until no volume uses it"),
    ("customresourcecleanup.apiextensions.k8s.io", "the API server first deletes all objects of its kind"),
    (
        "networking.k8s.io/service-cidr-finalizer",
        "the controller manager waits until no Service has an address in it",
    ),
    (
        "resource.kubernetes.io/delete-protection",
        "the controller manager waits until no pod uses its devices",
    ),
    (
        "skiff.dev/etcd-member",
        "another server first removes its etcd member, as soon as that does not cost the quorum",
    ),
];

/// Whether a deleted object waits for more than its grace period.
pub fn is_blocked(snapshot: &ClusterSnapshot, object: &Value) -> bool {
    let mut nodes = snapshot
        .nodes
        .iter()
        .filter(|node| node.metadata.name.as_deref() == object["spec"]["nodeName"].as_str());
    object["metadata"]["deletionTimestamp"].is_string()
        && (object["metadata"]["finalizers"][0].is_string()
            || nodes.any(|node| crate::snapshot::node_state::readiness(node) == "Unknown"))
}

/// What a deleted object waits for; `None` if it is not being deleted. `dependents` gives the problems of what it owns.
pub fn pending_cause(
    snapshot: &ClusterSnapshot,
    object: &Value,
    dependents: &dyn Fn() -> Vec<Cause>,
) -> Option<Cause> {
    let since = object.str_at("/metadata/deletionTimestamp");
    if since.is_empty() {
        return None;
    }

    let finalizers = object.array_at("/metadata/finalizers").iter().take(MAX_PARTS);
    let mut because: Vec<Cause> = finalizers
        .filter_map(Value::as_str)
        .map(|finalizer| finalizer_cause(snapshot, object, finalizer, dependents))
        .collect();
    if object.str_at("/kind") == "Namespace" {
        because.extend(remaining_contents(object));
    }
    if because.is_empty()
        && object.str_at("/kind") == "Pod"
        && let Some(pod) = decode_as::<Pod>(object)
    {
        because.push(pod_termination_cause(snapshot, &pod));
        because.extend(stranded::pod_causes(snapshot, &pod));
    }

    // The timestamp is the end of the grace period, if there is one.
    let overdue_seconds = snapshot.seconds_since(&object["metadata"]["deletionTimestamp"]);
    let what = text!("its deletionTimestamp is {}", since);
    let cause = if overdue_seconds > MAX_CLEANUP_SECONDS {
        Cause::new(what).because(because)
    } else {
        Cause::step(what, because)
    };
    Some(cause.of_kind(CauseKind::StuckDeletion))
}

fn finalizer_cause(
    snapshot: &ClusterSnapshot,
    object: &Value,
    finalizer: &str,
    dependents: &dyn Fn() -> Vec<Cause>,
) -> Cause {
    if finalizer == helm_charts::FINALIZER {
        return helm_charts::pending_uninstall(snapshot, object);
    }

    let cause = Cause::new(text!("it waits for its finalizer {}", finalizer));
    if finalizer == "kubernetes.io/pvc-protection" {
        return cause.because(pvc_users(snapshot, object)).fix(
            "Its data is lost once these pods are gone, unless its volume's reclaim policy is Retain. Set that or copy \
             the data if it is needed, and then delete the pods.",
        );
    }

    if let Some((_, reason)) = STANDARD_FINALIZERS.iter().find(|(known, _)| *known == finalizer) {
        let because = match finalizer {
            "foregroundDeletion" => dependents(),
            "kubernetes.io/pv-protection" if !object.str_at("/spec/claimRef/name").is_empty() => {
                let namespace = object.str_at("/spec/claimRef/namespace");
                let name = object.str_at("/spec/claimRef/name");
                let claim =
                    Cause::new("is bound to it").about(text!("PersistentVolumeClaim {}/{}", namespace, name));
                vec![claim.because(vec![Reference::object("persistentvolumeclaims", namespace, name)])]
            }
            _ => Vec::new(),
        };
        return Cause::summary(cause.what, vec![Cause::step(*reason, because)]);
    }

    // Unlike a merge patch, this fails if the list has changed.
    let index =
        object.array_at("/metadata/finalizers").iter().position(|own| own == finalizer).unwrap_or_default();
    let path = format!("/metadata/finalizers/{index}");
    let patch = json!([{"op": "test", "path": path, "value": finalizer}, {"op": "remove", "path": path}]);
    let waiting = Cause::new("the controller that added it has not removed it yet; check that it is running");
    let cause = cause
        .because(vec![waiting])
        .fix("If that controller is permanently gone, remove the finalizer. What it would clean up is then left behind.");

    let age = snapshot.seconds_since(&object["metadata"]["deletionTimestamp"]);
    if (0..FINALIZER_SECONDS).contains(&age) && !snapshot.is_copy {
        return Cause::new(cause.what).note();
    }
    cause.command(Effect::MayFix, remedy::patch(object, &patch))
}

/// The unfinished pods that use a PVC, with the reason why a terminating one is still there.
fn pvc_users(snapshot: &ClusterSnapshot, pvc: &Value) -> Vec<Cause> {
    let pvc_name = pvc.str_at("/metadata/name");
    let users = snapshot.pods.iter().filter(|pod| !status::is_terminal(pod) && uses_pvc(pod, pvc_name));

    let mut causes = Vec::new();
    for pod in users.take_while(|_| snapshot.may_examine()) {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let mut cause = Cause::new("uses it").about(text!("Pod {}", name));
        if status::is_deleting(pod) {
            cause.because.push(Reference::object("pods", pvc.str_at("/metadata/namespace"), name));
        }
        causes.push(cause);
    }
    merge_causes(causes)
}

/// The remaining contents of a namespace, from its conditions.
fn remaining_contents(namespace: &Value) -> Vec<Cause> {
    let name = namespace["metadata"]["name"].str_or_empty();
    let conditions = namespace.array_at("/status/conditions").iter();
    let active = conditions.filter(|condition| condition["status"] == "True");
    active.filter_map(|condition| namespace_condition_cause(name, condition)).collect()
}

fn namespace_condition_cause(namespace: &str, condition: &Value) -> Option<Cause> {
    let message = condition["message"].as_str()?;
    let because = match condition["type"].as_str()? {
        // "Some resources are remaining: pods. has 1 resource instances, jobs.batch has ..."
        "NamespaceContentRemaining" => {
            let counts = message.split_once(": ").map_or("", |(_, counts)| counts).split(", ");
            let resources = counts.filter_map(|count| count.split_once(" has "));
            resources.map(|(resource, _)| Reference::all(resource, namespace)).collect()
        }
        "NamespaceDeletionDiscoveryFailure" => vec![Reference::all("apiservices.apiregistration.k8s.io", "")],
        _ => Vec::new(),
    };

    if condition.str_field("type").ends_with("Failure") {
        return Some(Cause::new(Quoted::new(message)).because(because));
    }
    Some(Cause::step(Quoted::new(message), because))
}

fn pod_termination_cause(snapshot: &ClusterSnapshot, pod: &Pod) -> Cause {
    let node = status::node_name(pod);
    match snapshot.nodes.iter().find(|known| known.metadata.name.as_deref() == Some(node)) {
        _ if node.is_empty() => Cause::new("it was never scheduled and is removed immediately").note(),
        None if snapshot.has_listed("nodes") => {
            Cause::new(text!("its node {} no longer exists, so the controller manager deletes the pod", node))
                .note()
        }
        Some(known) if crate::snapshot::node_state::readiness(known) == "Unknown" => {
            let force_delete = ShellCommand::new("kubectl delete pod")
                .operand(pod.metadata.name.as_deref().unwrap_or_default())
                .flag("--force")
                .in_namespace(pod.metadata.namespace.as_deref().unwrap_or_default());
            let cause = Cause::new(text!(
                "its node {} is unreachable, so the kubelet cannot confirm that the pod has stopped",
                node
            ));
            let fix = "Bring the node back. The pod may still run there, and two copies of it can corrupt their data. \
                       Only if the machine is powered off for good";
            let cause = cause.blame(ObjectName::node(node)).topic(culprit::READY);
            cause.fix(fix).command(Effect::MayFix, force_delete)
        }
        _ => {
            let seconds = pod.metadata.deletion_grace_period_seconds.unwrap_or_default();
            Cause::new(text!("its containers have a grace period of {} seconds", seconds)).note()
        }
    }
}
