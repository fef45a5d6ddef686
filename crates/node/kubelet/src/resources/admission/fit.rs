//! Upstream's admission predicates, in its order and with its reasons and messages. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use pod_rules::{affinity, ports, taints};

use super::preempt;
use super::resources::{AdmittedPod, Shortage, insufficient_resources};
use crate::rules::pod::{is_critical, is_mirror, spec};

pub(crate) const OS_NOT_SUPPORTED: (&str, &str) =
    ("PodOSNotSupported", "Failed to admit pod as the OS field doesn't match node OS");

#[derive(Debug, PartialEq)]
pub(crate) enum AdmissionVerdict {
    Admit,
    /// A critical pod is admitted in place of these.
    Preempt(Vec<Arc<Pod>>),
    Reject {
        reason: String,
        message: String,
    },
}

/// Decides about a new pod. `devices` are the resources of device plugins, which the device manager admits.
pub(crate) fn evaluate(
    pod: &Pod,
    node: &Node,
    others: &[AdmittedPod],
    devices: &BTreeSet<String>,
) -> AdmissionVerdict {
    let reject = |reason: &str, message: &str| AdmissionVerdict::Reject {
        reason: reason.into(),
        message: message.into(),
    };

    let os_label = pod.metadata.labels.as_ref().and_then(|labels| labels.get("kubernetes.io/os"));
    if os_label.is_some_and(|os| os != "linux") {
        let message = "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label";
        return reject("PodOSSelectorNodeLabelDoesNotMatch", message);
    }
    if spec(pod).os.as_ref().is_some_and(|os| os.name != "linux") {
        let (reason, message) = OS_NOT_SUPPORTED;
        return reject(reason, message);
    }

    let shortages = insufficient_resources(pod, node, others, devices);
    if let Some(Shortage { resource, requested, used, capacity }) = shortages.first()
        && !is_critical(pod)
    {
        let message = format!(
            "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
        );
        return reject(&format!("OutOf{resource}"), &message);
    }

    if let Some((predicate, explanation)) = failed_predicate(pod, node, others) {
        return reject(predicate, &format!("Predicate {predicate} failed: {explanation}"));
    }
    if shortages.is_empty() {
        return AdmissionVerdict::Admit;
    }

    // Only a critical pod gets here. As in upstream's `HandleAdmissionFailure`, it preempts only if it lacks nothing but resources.
    match preempt::select_victims(pod, others, &shortages) {
        Ok(victims) => AdmissionVerdict::Preempt(victims),
        Err(error) => {
            let message =
                format!("Unexpected error while attempting to recover from admission failure: {error}");
            reject("UnexpectedAdmissionError", &message)
        }
    }
}

/// The name of the first predicate that fails, and its explanation.
fn failed_predicate(pod: &Pod, node: &Node, others: &[AdmittedPod]) -> Option<(&'static str, &'static str)> {
    let used_ports: Vec<_> = others.iter().flat_map(|other| ports::host_ports(&other.pod)).collect();
    let node_taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();

    if !affinity::matches_required(pod, node) {
        Some(("NodeAffinity", "node(s) didn't match Pod's node affinity/selector"))
    } else if ports::any_conflict(&ports::host_ports(pod), &used_ports) {
        Some(("NodePorts", "node(s) didn't have free ports for the requested pod ports"))
    } else if !is_mirror(pod) && taints::untolerated(pod, node_taints, &[taints::NO_EXECUTE]).is_some() {
        Some(("TaintToleration", "node(s) had taints that the pod didn't tolerate"))
    } else {
        None
    }
}
