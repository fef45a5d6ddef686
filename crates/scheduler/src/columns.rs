//! Nodes and what their pods take, in columns: one array per property, one slot per node. A pod that comes or goes changes
//! a few numbers; nothing is rebuilt. Pods are in here from the moment a node is chosen (assumed), before the API agreed.
//!
//! A slot also exists for a node that is not (yet, or any more) there while pods are known to be on it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use component::ObjectKey;
use k8s_openapi::api::core::v1::{Node, Taint};
use pod_rules::ports::HostPort;
use pod_rules::resources;

use crate::crowd::Crowd;
use crate::demand::{Demand, Usage};
use crate::dra::DynamicResources;
use crate::fit::{self, Fit};
use crate::images::Images;
use crate::kept::Kept;
use crate::resources::NodeResources;
use crate::suitability::{self, Suitability};
use crate::volumes::Volumes;

/// A pod on a node.
#[derive(Debug)]
pub struct Placed {
    /// UID of the pod.
    pub uid: String,
    slot: usize,
    /// Whether the API has not said so yet.
    pub assumed: bool,
    /// What it takes.
    pub usage: Usage,
}

/// All nodes.
#[derive(Debug, Default)]
pub struct Columns {
    index: BTreeMap<String, usize>,
    vacant: Vec<usize>,
    names: Vec<String>,
    nodes: Vec<Option<Arc<Node>>>,
    present: usize,
    /// Allocatable and requested resources.
    pub resources: NodeResources,
    ports: Vec<Vec<HostPort>>,
    priorities: Vec<BTreeMap<i32, usize>>,
    pods: BTreeMap<Arc<ObjectKey>, Box<Placed>>,
    pods_on: Vec<BTreeSet<Arc<ObjectKey>>>,
    images: Images,
    crowd: Crowd,
    volumes: Volumes,
    /// ResourceClaims, DeviceClasses and ResourceSlices.
    pub dra: DynamicResources,
    suitabilities: Kept<suitability::Asked, Suitability>,
    fits: Kept<fit::Asked, Fit>,
}

/// Which pod is known to be on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placement<'a> {
    /// UID of the pod.
    pub uid: &'a str,
    /// Whether the API has not said so yet.
    pub assumed: bool,
}

impl Columns {
    /// How many slots there are, of nodes that are there or not.
    pub fn slots(&self) -> usize {
        self.nodes.len()
    }

    /// How many nodes there are.
    pub fn present(&self) -> usize {
        self.present
    }

    /// The node in a slot, if it is there.
    pub fn node(&self, slot: usize) -> Option<&Arc<Node>> {
        self.nodes[slot].as_ref()
    }

    /// The name that a slot belongs to.
    pub fn name(&self, slot: usize) -> &str {
        &self.names[slot]
    }

    /// The slot of a name.
    pub fn slot(&self, name: &str) -> Option<usize> {
        self.index.get(name).copied()
    }

    /// The images of nodes.
    pub fn images(&self) -> &Images {
        &self.images
    }

    /// Who is where.
    pub fn crowd(&self) -> &Crowd {
        &self.crowd
    }

    /// As [`Columns::crowd`], for what namespaces are.
    pub fn crowd_mut(&mut self) -> &mut Crowd {
        &mut self.crowd
    }

    /// Claims and volumes.
    pub fn volumes(&self) -> &Volumes {
        &self.volumes
    }

    /// As [`Columns::volumes`], for what is seen of them.
    pub fn volumes_mut(&mut self) -> &mut Volumes {
        &mut self.volumes
    }

    /// Prepares what a decision about a pod will ask.
    pub fn learn(&mut self, demand: &Demand) {
        self.crowd.learn(&demand.topologies(), &self.nodes);
        let (slots, nodes) = (self.slots(), &self.nodes);
        let suits = |slot: usize| nodes[slot].as_ref().map(|node| Suitability::of(node, demand));
        self.suitabilities.learn(demand, suitability::Asked::by(&demand.pod), slots, suits);
        let fits = |slot: usize| nodes[slot].as_ref().map(|_| Fit::of(&self.resources, slot, demand));
        self.fits.learn(demand, fit::Asked::by(demand), slots, fits);
    }

    /// The taints of a node that is there.
    pub fn taints(&self, slot: usize) -> &[Taint] {
        let node = self.nodes[slot].as_ref();
        node.and_then(|node| node.spec.as_ref()?.taints.as_deref()).unwrap_or_default()
    }

    /// For the slot of a node, a part of how that suits a pod, whatever runs on it.
    pub fn suitability<R: Default>(
        &self,
        demand: &Demand,
        part: impl Fn(&Suitability) -> R,
    ) -> impl Fn(usize) -> R {
        let known = self.suitabilities.about(demand);
        move |slot| {
            self.node(slot)
                .map_or_else(R::default, |node| known.read(slot, || Suitability::of(node, demand), &part))
        }
    }

    /// For the slot of a node, a part of how a pod would fit there.
    pub fn fit<R>(&self, demand: &Demand, part: impl Fn(&Fit) -> R) -> impl Fn(usize) -> R {
        let known = self.fits.about(demand);
        move |slot| known.read(slot, || Fit::of(&self.resources, slot, demand), &part)
    }

    /// What was known about a node for some pod is not true any more.
    fn forget(&mut self, slot: usize) {
        self.suitabilities.forget(slot);
        self.fits.forget(slot);
    }

    /// Ports that pods take on a node.
    pub fn ports(&self, slot: usize) -> &[HostPort] {
        &self.ports[slot]
    }

    /// The lowest priority among the pods of a node.
    pub fn lowest_priority(&self, slot: usize) -> Option<i32> {
        self.priorities[slot].first_key_value().map(|(priority, _)| *priority)
    }

    /// The pods of a slot.
    pub fn pods_on(&self, slot: usize) -> impl Iterator<Item = (&ObjectKey, &Placed)> {
        self.pods_on[slot].iter().filter_map(|key| Some((&**key, &**self.pods.get(key)?)))
    }

    /// Where a pod is.
    pub fn placement(&self, key: &ObjectKey) -> Option<Placement<'_>> {
        self.pods.get(key).map(|placed| Placement { uid: &placed.uid, assumed: placed.assumed })
    }

    fn slot_for(&mut self, name: &str) -> usize {
        if let Some(slot) = self.index.get(name) {
            return *slot;
        }
        let slot = self.vacant.pop().unwrap_or(self.nodes.len());
        let slots = self.nodes.len().max(slot + 1);
        self.nodes.resize(slots, None);
        self.names.resize(slots, String::new());
        self.ports.resize(slots, Vec::new());
        self.priorities.resize(slots, BTreeMap::new());
        self.pods_on.resize(slots, BTreeSet::new());
        self.resources.grow(slots);
        name.clone_into(&mut self.names[slot]);
        self.index.insert(name.to_owned(), slot);
        slot
    }

    /// Gives a slot back that has neither a node nor pods.
    fn vacate(&mut self, slot: usize) {
        if self.nodes[slot].is_none() && self.resources.pod_count.requested[slot] == 0 {
            self.index.remove(&self.names[slot]);
            self.names[slot].clear();
            self.vacant.push(slot);
        }
    }

    /// A node came or changed. If anything changed that decisions depend on, returns its slot, and what it was before.
    pub fn set_node(&mut self, name: &str, node: Arc<Node>) -> Option<(usize, Option<Arc<Node>>)> {
        let slot = self.slot_for(name);
        self.images.change(slot, self.nodes[slot].as_deref(), Some(&node));
        if let Some(known) = self.nodes[slot].as_mut().filter(|known| same(known, &node)) {
            *known = node;
            return None;
        }
        self.resources.set_node(slot, Some(&node));
        self.crowd.set_node(slot, Some(&node));
        self.forget(slot);
        let before = self.nodes[slot].replace(node);
        if before.is_none() {
            self.present += 1;
        }
        Some((slot, before))
    }

    /// A node is gone; pods may still be known to be on it.
    pub fn remove_node(&mut self, name: &str) {
        let Some(slot) = self.slot(name) else { return };
        if let Some(node) = self.nodes[slot].take() {
            self.images.change(slot, Some(&node), None);
            self.present -= 1;
        }
        self.crowd.set_node(slot, None);
        self.forget(slot);
        self.resources.set_node(slot, None);
        self.vacate(slot);
    }

    /// A pod is on a node, or shall be (`assumed`). Returns the slot that it left or takes less of than before.
    pub fn place(
        &mut self,
        key: &ObjectKey,
        uid: &str,
        node: &str,
        mut usage: Usage,
        assumed: bool,
    ) -> Option<usize> {
        if let Some(known) = self.pods.get_mut(key)
            && known.uid == uid
            && known.usage == usage
            && self.names[known.slot] == node
        {
            known.assumed = assumed;
            return None;
        }
        let left = self.remove_pod(key);
        let slot = self.slot_for(node);
        usage.identity = self.crowd.shared(usage.identity);
        self.count(slot, &usage, 1);
        self.ports[slot].extend(usage.ports.iter().cloned());
        *self.priorities[slot].entry(usage.priority).or_default() += 1;
        let key = Arc::new(key.clone());
        self.pods_on[slot].insert(key.clone());
        self.pods.insert(key, Box::new(Placed { uid: uid.to_owned(), slot, assumed, usage }));
        left
    }

    /// A pod is gone, at its end, or was not bound. Returns the slot that has more room now.
    pub fn remove_pod(&mut self, key: &ObjectKey) -> Option<usize> {
        let Placed { slot, usage, .. } = *self.pods.remove(key)?;
        self.pods_on[slot].remove(key);
        self.count(slot, &usage, -1);
        for port in &usage.ports {
            let ports = &mut self.ports[slot];
            if let Some(at) = ports.iter().position(|taken| taken == port) {
                ports.swap_remove(at);
            }
        }
        if let Some(count) = self.priorities[slot].get_mut(&usage.priority) {
            *count -= 1;
            if *count == 0 {
                self.priorities[slot].remove(&usage.priority);
            }
        }
        self.vacate(slot);
        Some(slot)
    }

    /// Adds (`sign` 1) or takes away (-1) what a pod takes.
    fn count(&mut self, slot: usize, usage: &Usage, sign: i64) {
        self.fits.forget(slot);
        self.volumes.count(&usage.claims, sign);
        self.crowd.count(slot, &usage.identity, usage.relations.as_ref(), sign);
        self.resources.count(slot, usage, sign);
    }
}

/// Whether two states of a node are the same to a scheduler: heartbeats are not news.
fn same(a: &Node, b: &Node) -> bool {
    fn allocatable(node: &Node) -> Option<&resources::List> {
        node.status.as_ref()?.allocatable.as_ref()
    }
    a.metadata.labels == b.metadata.labels && a.spec == b.spec && allocatable(a) == allocatable(b)
}
