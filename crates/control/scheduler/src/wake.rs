//! Queueing hints: whether the changes of the cluster may have changed the result for an unschedulable pod.
//!
//! A retry filters every node. A hint looks only at the nodes and pods that changed, so a burst of changes does not retry
//! the pods that they cannot help.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;

use crate::cache::SchedulerCache;
use crate::dra;
use crate::filter::first_reject;
use crate::inter_pod::InterPodState;
use crate::movements::Movements;
use crate::node_match::node_reject;
use crate::nominations::Nominations;
use crate::pod_info::PendingPod;
use crate::preempt;
use crate::queue::QueueingHint;
use crate::reject::Reject;
use crate::resources::PodTotals;

/// What has changed since the unschedulable pods were last considered for a retry.
#[derive(Debug, Default)]
pub(crate) struct ClusterChanges {
    /// Slots that may have gained capacity, with the node's previous state if the node itself changed.
    pub improved: BTreeMap<usize, Option<Arc<Node>>>,
    /// Whether the cluster got its first node.
    pub has_first_node: bool,
    pub movements: Movements,
    pub has_volume_changes: bool,
    pub devices: dra::Changes,
}

impl ClusterChanges {
    pub fn is_empty(&self) -> bool {
        !self.concern_nodes_or_pods() && !self.has_volume_changes && self.devices.is_empty()
    }

    fn concern_nodes_or_pods(&self) -> bool {
        !self.improved.is_empty() || !self.movements.is_empty()
    }

    pub fn hint(
        &self,
        cache: &SchedulerCache,
        nominations: &Nominations,
        pending: &PendingPod,
    ) -> QueueingHint {
        if self.may_help_on_any_node(cache, pending) {
            return QueueingHint::Fits;
        }

        let inter_pod = if pending.is_relational() && !self.improved.is_empty() {
            InterPodState::for_filters(cache, pending)
        } else {
            InterPodState::default()
        };

        // "no nodes available to schedule pods" is no longer the reason.
        let mut hint = if self.has_first_node { QueueingHint::Retry } else { QueueingHint::None };
        for (&slot, before) in self.improved.iter().filter(|(slot, _)| cache.node(**slot).is_some()) {
            let reject = first_reject(cache, slot, pending, &inter_pod)
                .or_else(|| shortage_beside_nominees(cache, nominations, slot, pending));
            let Some(reject) = reject else { return QueueingHint::Fits };

            // A later filter now rejects the node, so the pod's condition is out of date.
            let previous_reject = before.as_deref().and_then(|before| node_reject(before, pending));
            let has_new_reason = previous_reject.is_some_and(|previous| previous.order() < reject.order());
            if has_new_reason || preempt::may_help(cache, nominations, slot, pending, &reject) {
                hint = QueueingHint::Retry;
            }
        }
        hint
    }

    /// Whether a change is of a kind whose effect is not limited to the changed node.
    fn may_help_on_any_node(&self, cache: &SchedulerCache, pending: &PendingPod) -> bool {
        (self.has_volume_changes && !pending.info.claims.is_empty())
            || (cache.needs_devices(pending) && self.devices.affect(&pending.pod))
            || self.movements.may_affect(pending, cache.pod_index())
            || (self.concern_nodes_or_pods() && cache.volumes().is_exclusive(pending))
    }
}

/// Without this, each victim that terminates would retry all waiting pods instead of its preemptor.
fn shortage_beside_nominees(
    cache: &SchedulerCache,
    nominations: &Nominations,
    slot: usize,
    pending: &PendingPod,
) -> Option<Reject> {
    let reserved = nominations.reserved_from(pending, cache.node_name(slot));
    cache.shortage_after(slot, pending, PodTotals::default(), &reserved).map(Reject::Resources)
}
