//! Derives a node's conditions and taints, and its pods' eviction deadlines. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Node, NodeCondition, Taint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pod_rules::node_problems;
use pod_rules::partial::PartialPod;
use pod_rules::status::{condition as pod_condition, is_ready as pod_is_ready};
use pod_rules::taints::{NO_EXECUTE, NO_SCHEDULE, toleration_deadline};
use small_code::CollectBTree;

use super::policy::Policy;

/// The node is not ready.
pub const NOT_READY: &str = "node.kubernetes.io/not-ready";
/// The node sends no heartbeats.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";

/// Condition, status, and the taint that keeps pods away meanwhile.
const CONDITION_TAINTS: &[(&str, &str, &str)] = &[
    ("Ready", "False", NOT_READY),
    ("Ready", "Unknown", UNREACHABLE),
    ("MemoryPressure", "True", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "True", "node.kubernetes.io/disk-pressure"),
    ("NetworkUnavailable", "True", "node.kubernetes.io/network-unavailable"),
    ("PIDPressure", "True", "node.kubernetes.io/pid-pressure"),
    (node_problems::PODS_CANNOT_START, "True", node_problems::TAINT),
];
/// The conditions that a kubelet reports, which become `Unknown` without heartbeats.
const REPORTED: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];

/// The condition of a type.
pub fn condition<'a>(node: &'a Node, kind: &str) -> Option<&'a NodeCondition> {
    let conditions = node.status.as_ref()?.conditions.as_deref()?;
    conditions.iter().find(|condition| condition.type_ == kind)
}

/// The node's taints.
pub fn taints(node: &Node) -> &[Taint] {
    node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default()
}

/// The taints that evict.
pub fn no_execute_taints(node: &Node) -> Vec<Taint> {
    taints(node).iter().filter(|taint| taint.effect == NO_EXECUTE).cloned().collect()
}

/// A node's health by its heartbeats.
#[derive(Clone, Debug, PartialEq)]
pub enum Health {
    /// The last heartbeat is recent. Check again after this time.
    Alive(Duration),
    /// It has stopped reporting, and its conditions are already Unknown.
    Silent,
    /// It is silent, and these must become its conditions.
    Lost(Vec<NodeCondition>),
}

/// Evaluates a node by the locally measured time since its last heartbeat.
/// Corresponds to upstream's `tryUpdateNodeHealth`.
pub fn health(node: &Node, silence: Duration, policy: &Policy, now: Timestamp) -> Health {
    let has_reported = condition(node, "Ready").is_some();
    let grace = if has_reported { policy.grace } else { policy.startup_grace };
    if silence < grace {
        return Health::Alive(grace - silence);
    }

    let before = node.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let mut after = before.clone();
    for kind in REPORTED {
        match after.iter_mut().find(|condition| condition.type_ == kind) {
            Some(known) if known.status == "Unknown" => {}
            Some(known) => {
                "Unknown".clone_into(&mut known.status);
                known.reason = Some("NodeStatusUnknown".to_owned());
                known.message = Some("Kubelet stopped posting node status.".to_owned());
                known.last_transition_time = Some(Time(now));
            }
            None => after.push(NodeCondition {
                type_: kind.to_owned(),
                status: "Unknown".to_owned(),
                reason: Some("NodeStatusNeverUpdated".to_owned()),
                message: Some("Kubelet never posted node status.".to_owned()),
                last_heartbeat_time: node.metadata.creation_timestamp.clone(),
                last_transition_time: Some(Time(now)),
            }),
        }
    }

    if after == before { Health::Silent } else { Health::Lost(after) }
}

/// Whether pods may be evicted from a node just now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionPermission {
    /// They may.
    Granted,
    /// Not yet; those that are tainted already stay so.
    Withheld,
    /// The fault is not the node's: eviction taints are removed.
    Revoked,
}

/// The `NoExecute` taint for the node's state.
fn evicting_key(node: &Node) -> Option<&'static str> {
    match condition(node, "Ready")?.status.as_str() {
        "False" => Some(NOT_READY),
        "Unknown" => Some(UNREACHABLE),
        _ => None,
    }
}

fn is_readiness_taint(taint: &Taint, effect: &str) -> bool {
    taint.effect == effect && (taint.key == NOT_READY || taint.key == UNREACHABLE)
}

/// Whether this controller adds and removes the taint.
fn is_managed(taint: &Taint) -> bool {
    if taint.effect == NO_SCHEDULE {
        return taint.key == UNSCHEDULABLE || CONDITION_TAINTS.iter().any(|(_, _, key)| *key == taint.key);
    }
    is_readiness_taint(taint, NO_EXECUTE)
}

/// Whether evictions from this node would begin, and so need a permission.
pub fn begins_eviction(node: &Node) -> bool {
    evicting_key(node).is_some() && !taints(node).iter().any(|taint| is_readiness_taint(taint, NO_EXECUTE))
}

/// The taints that the node should have; `None` if it has them. Those of others stay as they are, in their places.
pub fn wanted_taints(node: &Node, permission: EvictionPermission, now: Timestamp) -> Option<Vec<Taint>> {
    let mut wanted: Vec<(&str, &str)> =
        scheduling_keys(node).into_iter().map(|key| (key, NO_SCHEDULE)).collect();
    let may_evict = match permission {
        EvictionPermission::Granted => true,
        EvictionPermission::Withheld => !begins_eviction(node),
        EvictionPermission::Revoked => false,
    };
    if may_evict && let Some(key) = evicting_key(node) {
        wanted.push((key, NO_EXECUTE));
    }

    // When `unreachable` replaces `not-ready`, the time is carried over, so that tolerations do not start again.
    let since = taints(node)
        .iter()
        .filter(|taint| is_readiness_taint(taint, NO_EXECUTE))
        .find_map(|taint| taint.time_added.clone());

    let mut after: Vec<Taint> = taints(node)
        .iter()
        .filter(|taint| !is_managed(taint) || wanted.contains(&(taint.key.as_str(), taint.effect.as_str())))
        .cloned()
        .collect();
    for (key, effect) in wanted {
        if !after.iter().any(|taint| taint.key == key && taint.effect == effect) {
            let carried = if effect == NO_EXECUTE { since.clone() } else { None };
            after.push(Taint {
                key: key.to_owned(),
                effect: effect.to_owned(),
                value: None,
                time_added: Some(carried.unwrap_or(Time(now))),
            });
        }
    }

    (after != taints(node)).then_some(after)
}

/// The keys of the node's `NoSchedule` taints. A node without conditions is not ready.
fn scheduling_keys(node: &Node) -> Vec<&'static str> {
    let mut keys = Vec::new();
    for &(kind, status, key) in CONDITION_TAINTS {
        if condition(node, kind).is_some_and(|condition| condition.status == status) {
            keys.push(key);
        }
    }

    if condition(node, "Ready").is_none() {
        keys.push(NOT_READY);
    }
    if node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true) {
        keys.push(UNSCHEDULABLE);
    }
    keys
}

/// The deprecated OS and architecture labels that a node lacks or has wrong. Old manifests still select by them.
pub fn outdated_beta_labels(node: &Node) -> BTreeMap<&'static str, &str> {
    let label = |name: &str| node.metadata.labels.as_ref()?.get(name).map(String::as_str);
    let pairs =
        [("kubernetes.io/arch", "beta.kubernetes.io/arch"), ("kubernetes.io/os", "beta.kubernetes.io/os")];
    let outdated = pairs.into_iter().filter(|(stable, beta)| label(stable) != label(beta));
    outdated.filter_map(|(stable, beta)| Some((beta, label(stable)?))).collect_btree()
}

/// The `Ready` condition of a node that has stopped reporting. A kubelet that reports `False` still speaks for its pods, and
/// they may well be serving, as while the container runtime restarts.
pub fn unreachable_condition(node: &Node) -> Option<&NodeCondition> {
    condition(node, "Ready").filter(|condition| condition.status == "Unknown")
}

/// Whether a pod is still Ready on an unreachable node. That includes a terminating pod, which would otherwise stay a serving
/// endpoint. One that became ready after the node's transition has a live kubelet, which would undo the change.
pub fn is_stale_ready(pod: &PartialPod, node: &Node) -> bool {
    let Some(unreachable) = unreachable_condition(node) else { return false };
    if !pod_is_ready(pod) {
        return false;
    }

    let pod_since = pod_condition(pod, "Ready").and_then(|condition| condition.last_transition_time.as_ref());
    match (pod_since, &unreachable.last_transition_time) {
        (Some(pod), Some(node)) => pod.0 <= node.0,
        _ => true,
    }
}

/// When these taints evict a pod; `None` if never. A toleration runs from the taint's `timeAdded`, so that it survives a
/// restart, or else from now. As upstream, an eviction that is `scheduled` keeps its time through further taints and edited
/// tolerations, unless a taint is not tolerated at all.
pub fn eviction_time(
    pod: &PartialPod,
    taints: &[Taint],
    scheduled: Option<Timestamp>,
    now: Timestamp,
) -> Option<Timestamp> {
    if toleration_deadline(pod, taints)? == 0 {
        return Some(now);
    }

    let bound =
        pod_condition(pod, "PodScheduled").and_then(|condition| condition.last_transition_time.as_ref());
    let arrived = bound.or(pod.metadata.creation_timestamp.as_ref()).map_or(Timestamp::MIN, |time| time.0);

    let deadline = |taint: &Taint| {
        let allowed = toleration_deadline(pod, std::slice::from_ref(taint))?;
        let added = taint.time_added.as_ref().map_or(now, |time| time.0.max(arrived));
        let allowed = SignedDuration::from_secs(i64::try_from(allowed).unwrap_or(i64::MAX));
        Some(added.checked_add(allowed).unwrap_or(Timestamp::MAX))
    };
    scheduled.or_else(|| taints.iter().filter_map(deadline).min())
}
