//! The plugins that depend on the node alone, not on its pods: NodeAffinity, NodeUnschedulable and TaintToleration.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, NodeAffinity, Taint, Toleration};
use pod_rules::partial::PartialPod;
use pod_rules::{affinity, taints};

use crate::pod_info::PendingPod;
use crate::profile::Plugin;
use crate::reject::Reject;

/// Their results for one pod on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeMatch {
    /// The first filter that rejects the node.
    pub reject: Option<Reject>,
    /// The number of untolerated `PreferNoSchedule` taints.
    pub soft_taints: i64,
    /// The weight of matching preferred node affinity, the pod's and the profile's.
    pub preference: i64,
}

impl NodeMatch {
    /// Evaluates a pod on a node.
    pub fn of(node: &Node, pending: &PendingPod) -> NodeMatch {
        let node_taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
        let added = pending.profile.added_affinity.as_ref();
        let own =
            if pending.has_node_preference { affinity::preferred_weight(&pending.pod, node) } else { 0 };

        NodeMatch {
            reject: node_reject(node, pending),
            soft_taints: if node_taints.is_empty() { 0 } else { pending.soft_taints(node_taints) },
            preference: own + added.map_or(0, |added| affinity::preferred_weight_of_affinity(added, node)),
        }
    }
}

/// The inputs of a [`NodeMatch`] that come from the pod.
#[derive(Debug, PartialEq)]
pub struct MatchKey {
    selector: Option<BTreeMap<String, String>>,
    affinity: Option<NodeAffinity>,
    tolerations: Option<Vec<Toleration>>,
}

impl MatchKey {
    /// Extracts those inputs from a pod.
    pub fn of(pod: &PartialPod) -> MatchKey {
        let spec = pod.spec.as_ref();
        MatchKey {
            selector: spec.and_then(|spec| spec.node_selector.clone()),
            affinity: spec.and_then(|spec| spec.affinity.as_ref()?.node_affinity.clone()),
            tolerations: spec.and_then(|spec| spec.tolerations.clone()),
        }
    }
}

/// The first of these filters that rejects a node.
pub fn node_reject(node: &Node, pending: &PendingPod) -> Option<Reject> {
    let has_filter = |filter| pending.profile.has_filter(filter);
    let name = node.metadata.name.as_deref().unwrap_or("");
    let named = pending.node_names.as_ref().is_none_or(|names| names.iter().any(|named| named == name));
    if !named && has_filter(Plugin::NodeAffinity) {
        return Some(Reject::NotNamed);
    }

    let spec = node.spec.as_ref();
    let is_cordoned = spec.is_some_and(|spec| spec.unschedulable == Some(true));
    if is_cordoned && has_filter(Plugin::NodeUnschedulable) && !tolerates_cordon(pending) {
        return Some(Reject::Unschedulable);
    }

    let node_taints = spec.and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let hard = [taints::NO_SCHEDULE, taints::NO_EXECUTE];
    let tainted = !node_taints.is_empty() && taints::untolerated(&pending.pod, node_taints, &hard).is_some();
    if tainted && has_filter(Plugin::TaintToleration) {
        return Some(Reject::Taint);
    }

    if !has_filter(Plugin::NodeAffinity) {
        return None;
    }
    if !pending.profile.allows(node) {
        return Some(Reject::Enforced);
    }
    if pending.has_node_constraints && !affinity::matches_required(&pending.pod, node) {
        return Some(Reject::Affinity);
    }
    None
}

/// Pods that tolerate the unschedulable taint, such as DaemonSet pods, may run on a cordoned node.
fn tolerates_cordon(pending: &PendingPod) -> bool {
    let taint = Taint {
        key: "node.kubernetes.io/unschedulable".to_owned(),
        effect: taints::NO_SCHEDULE.to_owned(),
        ..Taint::default()
    };
    taints::untolerated(&pending.pod, std::slice::from_ref(&taint), &[taints::NO_SCHEDULE]).is_none()
}

/// The node's `status.declaredFeatures`.
pub(crate) fn declared_features(node: &Node) -> &[String] {
    node.status.as_ref().and_then(|status| status.declared_features.as_deref()).unwrap_or_default()
}
