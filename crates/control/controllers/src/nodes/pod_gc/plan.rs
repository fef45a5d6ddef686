//! Selects the pods that pod GC deletes. Pure.

use std::collections::BTreeSet;

use api_client::ObjectKey;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use pod_rules::partial::PartialPod;
use pod_rules::status::{is_deleting, is_terminal, node_name, phase};

const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// A terminal pod, in deletion order: evicted ones first, then by age.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct TerminalPod {
    not_evicted: bool,
    created: Timestamp,
    key: ObjectKey,
}

/// A pod's position in that order; `None` if it is not terminal, or already terminating.
pub fn as_terminal(pod: &PartialPod) -> Option<TerminalPod> {
    if !is_terminal(pod) || is_deleting(pod) {
        return None;
    }

    let reason = pod.status.as_ref().and_then(|status| status.reason.as_deref());
    let not_evicted = !(phase(pod) == "Failed" && reason == Some("Evicted"));
    let created = pod.metadata.creation_timestamp.as_ref().map_or(Timestamp::MIN, |time| time.0);
    Some(TerminalPod { not_evicted, created, key: ObjectKey::of(pod) })
}

/// The pods beyond the threshold.
pub fn beyond_threshold(pods: &BTreeSet<TerminalPod>, threshold: usize) -> Vec<ObjectKey> {
    let excess = pods.len().saturating_sub(threshold);
    pods.iter().take(excess).map(|pod| pod.key.clone()).collect()
}

/// Why a terminating pod is force-deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForceDeleteReason {
    /// It was never scheduled.
    Unscheduled,
    /// Its node is declared to be out of service, and is not ready.
    OutOfService,
}

/// Evaluates a terminating pod and its node, if that exists.
pub fn force_delete_reason(pod: &PartialPod, node: Option<&Node>) -> Option<ForceDeleteReason> {
    if !is_deleting(pod) {
        return None;
    }

    if node_name(pod).is_empty() {
        Some(ForceDeleteReason::Unscheduled)
    } else if node.is_some_and(is_out_of_service) {
        Some(ForceDeleteReason::OutOfService)
    } else {
        None
    }
}

/// Whether a node has the out-of-service taint and is not ready.
pub fn is_out_of_service(node: &Node) -> bool {
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let ready = conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True");
    !ready && taints.iter().any(|taint| taint.key == OUT_OF_SERVICE)
}
