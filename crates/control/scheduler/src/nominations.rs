//! Nominated pods: preemptors that wait for their victims to terminate. A nomination keeps the node's capacity from pods
//! of the same or a lower priority. It acts on that node only, and never in a pod's favour, because the nominee may end
//! up elsewhere.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::ObjectKey;

use crate::cache::SchedulerCache;
use crate::filter::{feasible_nodes, first_reject};
use crate::inter_pod::InterPodState;
use crate::pod_info::PendingPod;
use crate::reject::Reject;
use crate::resources::PodTotals;

/// All nominated pods.
#[derive(Debug, Default)]
pub struct Nominations {
    node_of: BTreeMap<ObjectKey, String>,
    by_node: BTreeMap<String, BTreeMap<ObjectKey, Arc<PendingPod>>>,
}

/// A nomination that was removed.
pub(crate) struct Nomination {
    pub node: String,
    pub pending: Arc<PendingPod>,
}

/// What the nominations mean for one pod's scheduling cycle.
#[derive(Debug, Default)]
pub struct NominatedSlots {
    /// The node that the pod itself is nominated to.
    pub own: Option<usize>,
    /// The nodes that are infeasible only because of their nominees.
    pub reserved: BTreeMap<usize, Reject>,
}

impl Nominations {
    pub(crate) fn node_of(&self, key: &ObjectKey) -> Option<&str> {
        self.node_of.get(key).map(String::as_str)
    }

    /// Nominates a pod, and returns its previous nomination.
    pub(crate) fn insert(
        &mut self,
        key: &ObjectKey,
        node: &str,
        pending: Arc<PendingPod>,
    ) -> Option<Nomination> {
        let previous = self.remove(key);
        self.node_of.insert(key.clone(), node.to_owned());
        self.by_node.entry(node.to_owned()).or_default().insert(key.clone(), pending);
        previous
    }

    pub(crate) fn remove(&mut self, key: &ObjectKey) -> Option<Nomination> {
        let node = self.node_of.remove(key)?;
        let nominees = self.by_node.get_mut(&node)?;
        let pending = nominees.remove(key)?;
        if nominees.is_empty() {
            self.by_node.remove(&node);
        }
        Some(Nomination { node, pending })
    }

    pub(crate) fn on_node(&self, node: &str) -> impl Iterator<Item = (&ObjectKey, &PendingPod)> + use<'_> {
        self.by_node.get(node).into_iter().flatten().map(|(key, nominee)| (key, &**nominee))
    }

    /// The nominees of a node that a pod has to leave capacity for.
    fn ahead_of(&self, pending: &PendingPod, node: &str) -> Vec<(&ObjectKey, &PendingPod)> {
        let is_ahead = |nominee: &PendingPod| {
            nominee.uid() != pending.uid() && nominee.info.priority >= pending.info.priority
        };
        self.on_node(node).filter(|(_, nominee)| is_ahead(nominee)).collect()
    }

    /// The capacity of a node that a pod has to leave to nominees.
    pub(crate) fn reserved_from(&self, pending: &PendingPod, node: &str) -> PodTotals {
        let mut reserved = PodTotals::default();
        for (_, nominee) in self.ahead_of(pending, node) {
            reserved.add_pod(&nominee.info);
        }
        reserved
    }

    /// The slot of the node that a pod is nominated to.
    pub(crate) fn own_slot(&self, cache: &SchedulerCache, pending: &PendingPod) -> Option<usize> {
        if self.node_of.is_empty() {
            return None;
        }
        cache.slot(self.node_of(&ObjectKey::of(&*pending.pod))?)
    }

    /// Evaluates the nominations for a pod. The cache is as before afterwards.
    pub(crate) fn slots_for(&self, cache: &mut SchedulerCache, pending: &PendingPod) -> NominatedSlots {
        let mut slots = NominatedSlots { own: self.own_slot(cache, pending), reserved: BTreeMap::new() };
        if self.by_node.is_empty() {
            return slots;
        }

        // Most nominated nodes are still full of victims, and need no second evaluation.
        let nominated = self.by_node.keys().filter_map(|node| cache.slot(node));
        let inter_pod = InterPodState::for_filters(cache, pending);
        for slot in feasible_nodes(cache, nominated, pending, &inter_pod, |_, _| {}) {
            if let Some(reject) = self.reject_with_nominees(cache, slot, pending) {
                slots.reserved.insert(slot, reject);
            }
        }
        slots
    }

    /// The filter that rejects a node once its nominees run there. `None` also if there are none to leave capacity for.
    pub(crate) fn reject_with_nominees(
        &self,
        cache: &mut SchedulerCache,
        slot: usize,
        pending: &PendingPod,
    ) -> Option<Reject> {
        let nominees = self.ahead_of(pending, cache.node_name(slot));
        if nominees.is_empty() {
            return None;
        }

        let node = cache.node_name(slot).to_owned();
        for (key, nominee) in &nominees {
            cache.set_pod(key, nominee.uid(), &node, nominee.info.clone(), true);
        }

        // The nominees' anti-affinity may use further topology keys.
        cache.prepare_topologies(pending);
        let reject = first_reject(cache, slot, pending, &InterPodState::for_filters(cache, pending));

        for (key, _) in nominees {
            cache.remove_pod(key);
        }
        reject
    }
}
