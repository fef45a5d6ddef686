//! The scheduler cache: nodes and their pods, stored in columns (one array per property, one slot per node). Adding or
//! removing a pod updates a few numbers. A pod is assumed here as soon as its node is chosen, before the binding is
//! confirmed.
//!
//! A node that does not exist keeps a slot while pods are assigned to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_client::ObjectKey;
use k8s_openapi::api::core::v1::{Node, Taint};
use pod_rules::ports::HostPort;
use pod_rules::resources;

use crate::dra::DynamicResources;
use crate::fit::{Fit, FitKey, Shortage, Supply};
use crate::images::Images;
use crate::memo::NodeMemo;
use crate::node_match::{MatchKey, NodeMatch, declared_features};
use crate::pod_info::{PendingPod, PodInfo};
use crate::profile::Plugin;
use crate::resources::{NodeResources, PodTotals, PriorityLevels};
use crate::topology_index::PodTopologyIndex;
use crate::volumes::Volumes;

/// A pod that is bound to a node, or assumed to be.
#[derive(Debug)]
pub struct ScheduledPod {
    /// UID of the pod.
    pub uid: String,
    slot: usize,
    /// Whether the binding is still unconfirmed.
    pub assumed: bool,
    /// Its requests and constraints.
    pub info: PodInfo,
}

/// All nodes, the pods on them, and the objects that filters read.
#[derive(Debug, Default)]
pub struct SchedulerCache {
    slots_by_name: BTreeMap<String, usize>,
    vacant_slots: Vec<usize>,
    names: Vec<String>,
    nodes: Vec<Option<Arc<Node>>>,
    present: usize,
    /// Allocatable and requested resources.
    pub resources: NodeResources,
    ports: Vec<Vec<HostPort>>,
    priorities: Vec<PriorityLevels>,
    pods: BTreeMap<Arc<ObjectKey>, Box<ScheduledPod>>,
    pods_on: Vec<BTreeSet<Arc<ObjectKey>>>,
    images: Images,
    pod_index: PodTopologyIndex,
    volumes: Volumes,
    /// ResourceClaims, DeviceClasses and ResourceSlices.
    pub dra: DynamicResources,
    node_matches: NodeMemo<MatchKey, NodeMatch>,
    fits: NodeMemo<FitKey, Fit>,
    cycles: usize,
}

/// The identity of a cached pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placement<'a> {
    /// UID of the pod.
    pub uid: &'a str,
    /// Whether the binding is still unconfirmed.
    pub assumed: bool,
}

impl SchedulerCache {
    /// The number of slots, including those without a node.
    pub fn slot_count(&self) -> usize {
        self.nodes.len()
    }

    /// How many nodes there are.
    pub fn node_count(&self) -> usize {
        self.present
    }

    /// The node in a slot, if it exists.
    pub fn node(&self, slot: usize) -> Option<&Arc<Node>> {
        self.nodes[slot].as_ref()
    }

    /// The name that a slot belongs to.
    pub fn node_name(&self, slot: usize) -> &str {
        &self.names[slot]
    }

    /// The slot of a name.
    pub fn slot(&self, name: &str) -> Option<usize> {
        self.slots_by_name.get(name).copied()
    }

    /// The images of nodes.
    pub fn images(&self) -> &Images {
        &self.images
    }

    /// Pods by topology domain.
    pub fn pod_index(&self) -> &PodTopologyIndex {
        &self.pod_index
    }

    /// As [`SchedulerCache::pod_index`], for updates of namespaces and Services.
    pub fn pod_index_mut(&mut self) -> &mut PodTopologyIndex {
        &mut self.pod_index
    }

    /// PVCs, PVs and StorageClasses.
    pub fn volumes(&self) -> &Volumes {
        &self.volumes
    }

    /// As [`SchedulerCache::volumes`], for updates.
    pub fn volumes_mut(&mut self) -> &mut Volumes {
        &mut self.volumes
    }

    /// Starts a scheduling cycle: prepares the topology columns and the memos that it reads.
    pub fn begin_cycle(&mut self, pending: &PendingPod) {
        self.prepare_topologies(pending);

        let slots = self.slot_count();
        self.node_matches.prepare_for(pending, MatchKey::of(&pending.pod), slots);
        let devices = self.needs_devices(pending).then(|| self.dra.generation());
        self.fits.prepare_for(pending, FitKey::of(pending, devices), slots);
        self.cycles = self.cycles.wrapping_add(1);
    }

    /// Prepares the topology columns of a pod's constraints, and of those of the scheduled pods.
    pub(crate) fn prepare_topologies(&mut self, pending: &PendingPod) {
        self.pod_index.build_columns(&pending.topology_keys(), &self.nodes);
    }

    /// The number of the current scheduling cycle.
    pub fn cycle(&self) -> usize {
        self.cycles
    }

    /// The taints of an existing node.
    pub fn taints(&self, slot: usize) -> &[Taint] {
        let node = self.nodes[slot].as_ref();
        node.and_then(|node| node.spec.as_ref()?.taints.as_deref()).unwrap_or_default()
    }

    /// Returns a function from a slot to a part of the node's [`NodeMatch`].
    pub fn node_match<R: Default>(
        &self,
        pending: &PendingPod,
        part: impl Fn(&NodeMatch) -> R,
    ) -> impl Fn(usize) -> R {
        let known = self.node_matches.view_for(pending);
        move |slot| match self.node(slot) {
            Some(node) => known.read(slot, || NodeMatch::of(node, pending), &part),
            None => R::default(),
        }
    }

    /// Returns a function from a slot to a part of the pod's [`Fit`] there.
    pub fn fit<R>(&self, pending: &PendingPod, part: impl Fn(&Fit) -> R) -> impl Fn(usize) -> R {
        let known = self.fits.view_for(pending);
        move |slot| known.read(slot, || Fit::of(&self.supply(slot), pending), &part)
    }

    fn supply(&self, slot: usize) -> Supply<'_> {
        Supply { resources: &self.resources, slot, node: self.nodes[slot].as_deref(), devices: &self.dra }
    }

    /// Whether the DynamicResources plugin has work for this pod.
    pub fn needs_devices(&self, pending: &PendingPod) -> bool {
        let mut extended = pending.info.requests.extended.iter();
        pending.claims_devices
            || (pending.profile.has_filter(Plugin::DynamicResources)
                && extended.any(|(resource, amount)| *amount > 0 && self.dra.provides(resource)))
    }

    /// Invalidates the memoized results of a node.
    fn invalidate_memos(&mut self, slot: usize) {
        self.node_matches.invalidate(slot);
        self.fits.invalidate(slot);
    }

    /// Host ports in use on a node.
    pub fn host_ports(&self, slot: usize) -> &[HostPort] {
        &self.ports[slot]
    }

    /// The lowest priority among the pods of a node.
    pub fn lowest_priority(&self, slot: usize) -> Option<i32> {
        self.priorities[slot].lowest()
    }

    /// The pods of a node that have a lower priority than this.
    pub(crate) fn pods_below(&self, slot: usize, priority: i32) -> PodTotals {
        self.priorities[slot].below(priority)
    }

    /// The resources that a pod would lack on a node after some pods left and others arrived.
    pub(crate) fn shortage_after(
        &self,
        slot: usize,
        pending: &PendingPod,
        leaving: PodTotals,
        arriving: &PodTotals,
    ) -> Option<Shortage> {
        if !pending.profile.has_filter(Plugin::NodeResourcesFit) {
            return None;
        }

        let mut freed = leaving;
        freed.pods -= arriving.pods;
        freed.requests.subtract(&arriving.requests);
        let shortage = Shortage::of(&self.supply(slot), pending, &freed);
        if shortage.any() { Some(shortage) } else { None }
    }

    /// The pods of a slot.
    pub fn pods_on(&self, slot: usize) -> impl Iterator<Item = (&ObjectKey, &ScheduledPod)> {
        self.pods_on[slot].iter().filter_map(|key| Some((&**key, &**self.pods.get(key)?)))
    }

    /// Looks up a bound or assumed pod.
    pub fn placement(&self, key: &ObjectKey) -> Option<Placement<'_>> {
        self.pods.get(key).map(|pod| Placement { uid: &pod.uid, assumed: pod.assumed })
    }

    /// The requests and constraints of a bound or assumed pod.
    pub fn pod_info(&self, key: &ObjectKey) -> Option<&PodInfo> {
        self.pods.get(key).map(|pod| &pod.info)
    }

    /// As [`SchedulerCache::pod_info`], if that pod has this UID and is on this node.
    pub(crate) fn pod_infos_on(&self, key: &ObjectKey, uid: &str, node: &str) -> Option<&PodInfo> {
        let pod = self.pods.get(key)?;
        (pod.uid == uid && self.names[pod.slot] == node).then_some(&pod.info)
    }

    fn slot_for(&mut self, name: &str) -> usize {
        if let Some(slot) = self.slots_by_name.get(name) {
            return *slot;
        }

        let slot = self.vacant_slots.pop().unwrap_or(self.nodes.len());
        let slots = self.nodes.len().max(slot + 1);
        self.nodes.resize(slots, None);
        self.names.resize(slots, String::new());
        self.ports.resize(slots, Vec::new());
        self.priorities.resize(slots, PriorityLevels::default());
        self.pods_on.resize(slots, BTreeSet::new());
        self.resources.grow(slots);

        name.clone_into(&mut self.names[slot]);
        self.slots_by_name.insert(name.to_owned(), slot);
        slot
    }

    /// Frees a slot that has neither a node nor pods.
    fn free_slot_if_unused(&mut self, slot: usize) {
        if self.nodes[slot].is_none() && self.resources.pod_count.requested[slot] == 0 {
            self.slots_by_name.remove(&self.names[slot]);
            self.names[slot].clear();
            self.vacant_slots.push(slot);
        }
    }

    /// Adds or updates a node. If the change matters to scheduling, returns its slot and its previous state.
    pub fn set_node(&mut self, name: &str, node: Arc<Node>) -> Option<(usize, Option<Arc<Node>>)> {
        let slot = self.slot_for(name);
        self.images.update_node(slot, self.nodes[slot].as_deref(), Some(&node));
        if let Some(known) = &mut self.nodes[slot]
            && same_for_scheduling(known, &node)
        {
            *known = node;
            return None;
        }

        self.resources.set_node(slot, Some(&node));
        self.pod_index.set_node(slot, Some(&node));
        self.invalidate_memos(slot);

        let before = self.nodes[slot].replace(node);
        if before.is_none() {
            self.present += 1;
        }
        Some((slot, before))
    }

    /// Removes a node. As in upstream's `RemoveNode`, its pods stay: their deletions arrive through another watch.
    pub fn remove_node(&mut self, name: &str) {
        let Some(slot) = self.slot(name) else { return };
        if let Some(node) = self.nodes[slot].take() {
            self.images.update_node(slot, Some(&node), None);
            self.present -= 1;
        }

        self.pod_index.set_node(slot, None);
        self.invalidate_memos(slot);
        self.resources.set_node(slot, None);
        self.free_slot_if_unused(slot);
    }

    /// Adds or updates a bound or `assumed` pod. Returns the slot where capacity may have been freed.
    pub fn set_pod(
        &mut self,
        key: &ObjectKey,
        uid: &str,
        node: &str,
        mut info: PodInfo,
        assumed: bool,
    ) -> Option<usize> {
        if let Some(known) = self.pods.get_mut(key)
            && known.uid == uid
            && self.names[known.slot] == node
        {
            // Only preemption reads these, so no count or index changes with them.
            known.assumed = assumed;
            known.info.started = info.started;
            known.info.is_preempted = info.is_preempted;
            if known.info == info {
                return None;
            }
        }

        let freed_slot = self.remove_pod(key);
        let slot = self.slot_for(node);
        self.pod_index.intern(&mut info.identity, &mut info.constraints);

        self.fits.invalidate(slot);
        self.volumes.add_pod(&info.claims);
        self.pod_index.add_pod(slot, &info.identity, info.constraints.as_ref());
        self.resources.add_pod(slot, &info);
        self.priorities[slot].add_pod(&info);
        self.ports[slot].extend(info.ports.iter().cloned());

        let key = Arc::new(key.clone());
        self.pods_on[slot].insert(key.clone());
        self.pods.insert(key, Box::new(ScheduledPod { uid: uid.to_owned(), slot, assumed, info }));
        freed_slot
    }

    /// Removes a pod that was deleted, finished or failed to bind. Returns the slot where capacity was freed.
    pub fn remove_pod(&mut self, key: &ObjectKey) -> Option<usize> {
        let ScheduledPod { slot, info, .. } = *self.pods.remove(key)?;
        self.pods_on[slot].remove(key);

        self.fits.invalidate(slot);
        self.volumes.remove_pod(&info.claims);
        self.pod_index.remove_pod(slot, &info.identity, info.constraints.as_deref());
        self.resources.remove_pod(slot, &info);
        self.priorities[slot].remove_pod(&info);
        for port in &info.ports {
            let ports = &mut self.ports[slot];
            if let Some(at) = ports.iter().position(|taken| taken == port) {
                ports.swap_remove(at);
            }
        }

        self.free_slot_if_unused(slot);
        Some(slot)
    }
}

/// Whether two states of a node are equal for scheduling. Heartbeats are ignored.
fn same_for_scheduling(a: &Node, b: &Node) -> bool {
    fn allocatable(node: &Node) -> Option<&resources::ResourceList> {
        node.status.as_ref()?.allocatable.as_ref()
    }
    a.metadata.labels == b.metadata.labels
        && a.spec == b.spec
        && allocatable(a) == allocatable(b)
        && declared_features(a) == declared_features(b)
}
