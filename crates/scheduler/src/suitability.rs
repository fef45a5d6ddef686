//! How nodes suit a pod whatever runs on them: their taints, labels and names against what the pod tolerates and asks for.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, NodeAffinity, Toleration};
use pod_rules::affinity;
use pod_rules::partial::PartialPod;

use crate::demand::Demand;
use crate::filter::{Reject, node_reject};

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
