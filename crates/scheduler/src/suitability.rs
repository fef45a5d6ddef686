//! How nodes suit a pod whatever runs on them: their taints, labels and names against what the pod tolerates and asks for.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, NodeAffinity, Taint, Toleration};
use pod_rules::partial::PartialPod;
use pod_rules::{affinity, taints};

use crate::demand::Demand;
use crate::profile::Plugin;
use crate::reject::Reject;

/// How one node suits a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Suitability {
    /// The first filter that says no.
    pub reject: Option<Reject>,
    /// Soft taints that the pod does not tolerate.
    pub soft_taints: i64,
    /// How much the pod, and the profile for all pods, prefer the node.
    pub preference: i64,
}

impl Suitability {
    /// Finds it out.
    pub fn of(node: &Node, demand: &Demand) -> Suitability {
        let found = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
        let added = demand.profile.added_affinity.as_ref();
        let own = if demand.preferring { affinity::preference(&demand.pod, node) } else { 0 };
        Suitability {
            reject: node_reject(node, demand),
            soft_taints: if found.is_empty() { 0 } else { demand.soft_taints(found) },
            preference: own + added.map_or(0, |added| affinity::preferred(added, node)),
        }
    }
}

/// What a pod asks of nodes themselves.
#[derive(Debug, PartialEq)]
pub struct Asked {
    selector: Option<BTreeMap<String, String>>,
    affinity: Option<NodeAffinity>,
    tolerations: Option<Vec<Toleration>>,
}

impl Asked {
    /// Reads it off a pod.
    pub fn by(pod: &PartialPod) -> Asked {
        let spec = pod.spec.as_ref();
        Asked {
            selector: spec.and_then(|spec| spec.node_selector.clone()),
            affinity: spec.and_then(|spec| spec.affinity.as_ref()?.node_affinity.clone()),
            tolerations: spec.and_then(|spec| spec.tolerations.clone()),
        }
    }
}

/// The first of the filters that says no to a node whatever pods it has.
pub fn node_reject(node: &Node, demand: &Demand) -> Option<Reject> {
    let asks = |filter| demand.profile.asks(filter);
    let name = node.metadata.name.as_deref().unwrap_or("");
    let named = demand.named.as_ref().is_none_or(|names| names.iter().any(|named| named == name));
    if !named && asks(Plugin::NodeAffinity) {
        return Some(Reject::NotNamed);
    }
    let spec = node.spec.as_ref();
    let closed = spec.is_some_and(|spec| spec.unschedulable == Some(true));
    if closed && asks(Plugin::NodeUnschedulable) && !tolerates_cordon(demand) {
        return Some(Reject::Unschedulable);
    }
    let found = spec.and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let hard = [taints::NO_SCHEDULE, taints::NO_EXECUTE];
    let tainted = !found.is_empty() && taints::untolerated(&demand.pod, found, &hard).is_some();
    if tainted && asks(Plugin::TaintToleration) {
        return Some(Reject::Taint);
    }
    if !asks(Plugin::NodeAffinity) {
        return None;
    }
    if !demand.profile.allows(node) {
        return Some(Reject::Enforced);
    }
    (demand.selective && !affinity::matches_required(&demand.pod, node)).then_some(Reject::Affinity)
}

/// Pods that tolerate the taint of an unschedulable node may run on one (those of daemon sets do).
fn tolerates_cordon(demand: &Demand) -> bool {
    let taint = Taint {
        key: "node.kubernetes.io/unschedulable".to_owned(),
        effect: taints::NO_SCHEDULE.to_owned(),
        ..Taint::default()
    };
    taints::untolerated(&demand.pod, std::slice::from_ref(&taint), &[taints::NO_SCHEDULE]).is_none()
}
