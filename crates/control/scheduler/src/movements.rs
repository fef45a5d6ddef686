//! The changes that pods rejected by inter-pod affinity or topology spread may be waiting for.

use std::sync::Arc;

use crate::constraints::{PodConstraints, PodIdentity};
use crate::pod_info::{PendingPod, PodInfo};
use crate::topology_index::{PodTopologyIndex, TermRole};

/// Beyond this many kinds of pods, every change counts as relevant.
const MAX_MOVED: usize = 256;

/// The scheduled pods that were added, removed or relabelled.
#[derive(Debug, Default)]
pub(crate) struct Movements {
    pods: Vec<Arc<PodIdentity>>,
    /// The constraints of removed pods that had required anti-affinity.
    lifted: Vec<Arc<PodConstraints>>,
    topology_changed: bool,
}

impl Movements {
    /// Notes a pod that was added, or its state after a change.
    pub(crate) fn record_arrival(&mut self, info: &PodInfo) {
        if self.pods.len() < MAX_MOVED && self.pods.last() != Some(&info.identity) {
            self.pods.push(info.identity.clone());
        }
    }

    /// Notes a pod that was removed, or its state before a change.
    pub(crate) fn record_departure(&mut self, info: &PodInfo) {
        self.record_arrival(info);
        if let Some(constraints) = &info.constraints
            && !constraints.anti_affinity.is_empty()
            && self.lifted.len() < MAX_MOVED
            && self.lifted.last() != Some(constraints)
        {
            self.lifted.push(constraints.clone());
        }
    }

    /// Notes a change of a node, a namespace or a Service, which may change any domain or selector.
    pub(crate) fn topology_changed(&mut self) {
        self.topology_changed = true;
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.topology_changed && self.pods.is_empty()
    }

    /// Whether the changes may have changed the result of the inter-pod filters for a pod.
    pub(crate) fn may_affect(&self, pending: &PendingPod, index: &PodTopologyIndex) -> bool {
        (pending.is_relational() && self.concern_own_constraints(pending, index))
            || self.concern_anti_affinity_of_others(&pending.info.identity, index)
    }

    fn concern_own_constraints(&self, pending: &PendingPod, index: &PodTopologyIndex) -> bool {
        if self.topology_changed || self.pods.len() >= MAX_MOVED {
            return true;
        }

        let constraints = pending.info.constraints.iter();
        for term in constraints.flat_map(|own| own.affinity_terms.iter().chain(&own.anti_affinity)) {
            if self.pods.iter().any(|pod| term.matches_pod(pod, index.namespace_labels(&pod.namespace))) {
                return true;
            }
        }

        let own = &pending.info.identity;
        let mut counted = pending.hard_spreads().iter().filter_map(|spread| index.peers(spread, own));
        counted.any(|peers| self.pods.iter().any(|pod| peers.contains(pod)))
    }

    /// Anti-affinity is symmetric, so it also rejects pods without any constraint of their own, in a whole domain.
    fn concern_anti_affinity_of_others(&self, own: &PodIdentity, index: &PodTopologyIndex) -> bool {
        let mut lifted = self.lifted.iter().flat_map(|constraints| &constraints.anti_affinity);
        if self.lifted.len() >= MAX_MOVED
            || lifted.any(|term| term.matches_pod(own, index.namespace_labels(&own.namespace)))
        {
            return true;
        }

        // The terms are not matched: the change may be that one no longer selects the pod's namespace.
        self.topology_changed
            && index.candidate_terms(own).iter().any(|existing| existing.role == TermRole::AntiAffinity)
    }
}
