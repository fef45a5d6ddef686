//! Scheduled pods and their affinity terms, indexed by node, and nodes indexed by the topology keys in use. Pods with
//! the same identity form one group, so a scheduling cycle iterates over groups instead of pods.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use pod_rules::labels::Labels;

use crate::constraints::{AffinityTerm, PodConstraints, PodIdentity};

/// Pod counts by slot, sorted by slot, without zeros.
pub type PodCounts = Vec<(usize, i64)>;

/// Beyond this many topology keys, unused ones are dropped: users choose the keys.
const MAX_TOPOLOGY_KEYS: usize = 64;

/// The domain of each node for one topology key.
#[derive(Debug, Default)]
pub struct Topology {
    values: BTreeMap<String, usize>,
    /// The domain number of each slot, from 1; 0 is none.
    slots: Vec<usize>,
}

impl Topology {
    /// The domain number of a slot, if its node has the label.
    pub fn value(&self, slot: usize) -> Option<usize> {
        self.slots.get(slot).copied().filter(|value| *value > 0)
    }

    /// The domain numbers of all slots, with 0 for none. Slots after the last node may be missing.
    pub fn column(&self) -> &[usize] {
        &self.slots
    }

    /// One more than the highest number.
    pub fn bound(&self) -> usize {
        self.values.len() + 1
    }

    fn set(&mut self, slot: usize, value: Option<&String>) {
        if self.slots.len() <= slot {
            self.slots.resize(slot + 1, 0);
        }
        let next = self.values.len() + 1;
        self.slots[slot] = value.map_or(0, |value| *self.values.entry(value.clone()).or_insert(next));
    }
}

/// Scheduled pods, indexed by identity, affinity term and topology domain.
#[derive(Debug, Default)]
pub struct PodTopologyIndex {
    groups: BTreeMap<Arc<PodIdentity>, PodCounts>,
    /// Required affinity terms of scheduled pods, and where those pods are.
    affinity_terms: BTreeMap<Arc<AffinityTerm>, PodCounts>,
    /// Their required anti-affinity terms.
    anti_affinity: BTreeMap<Arc<AffinityTerm>, PodCounts>,
    /// Their preferred terms, with weights.
    preferred_terms: BTreeMap<(Arc<AffinityTerm>, i64), PodCounts>,
    topologies: BTreeMap<String, Topology>,
    namespaces: BTreeMap<String, Labels>,
}

fn count<K: Ord + Clone>(all: &mut BTreeMap<K, PodCounts>, key: &K, slot: usize, sign: i64) {
    let slots = all.entry(key.clone()).or_default();
    match slots.binary_search_by_key(&slot, |(slot, _)| *slot) {
        Ok(at) if slots[at].1 + sign == 0 => drop(slots.remove(at)),
        Ok(at) => slots[at].1 += sign,
        Err(at) => slots.insert(at, (slot, sign)),
    }
    if slots.is_empty() {
        all.remove(key);
    }
}

impl PodTopologyIndex {
    /// Adds (`sign` 1) or removes (-1) a pod in a slot.
    pub fn count(
        &mut self,
        slot: usize,
        identity: &Arc<PodIdentity>,
        constraints: Option<&Arc<PodConstraints>>,
        sign: i64,
    ) {
        count(&mut self.groups, identity, slot, sign);
        let Some(constraints) = constraints else { return };
        for term in &constraints.affinity_terms {
            count(&mut self.affinity_terms, term, slot, sign);
        }
        for term in &constraints.anti_affinity {
            count(&mut self.anti_affinity, term, slot, sign);
        }
        for like in &constraints.preferred_terms {
            count(&mut self.preferred_terms, like, slot, sign);
        }
    }

    /// Interns an identity.
    pub fn shared(&self, identity: Arc<PodIdentity>) -> Arc<PodIdentity> {
        self.groups.get_key_value(&identity).map_or(identity, |(known, _)| known.clone())
    }

    /// The pod groups of a namespace.
    pub fn groups_in<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a PodIdentity, &'a PodCounts)> {
        let first = PodIdentity {
            namespace: namespace.to_owned(),
            labels: Labels::new(),
            owner: String::new(),
            deleting: false,
        };
        let groups = self.groups.range(Arc::new(first)..);
        let groups = groups.map(|(identity, slots)| (&**identity, slots));
        groups.take_while(move |(identity, _)| identity.namespace == namespace)
    }

    /// Required affinity terms of scheduled pods.
    pub fn affinity_terms(&self) -> impl Iterator<Item = (&AffinityTerm, &PodCounts)> {
        self.affinity_terms.iter().map(|(term, slots)| (&**term, slots))
    }

    /// All pod groups, with their counts by slot.
    pub fn groups(&self) -> impl Iterator<Item = (&PodIdentity, &PodCounts)> {
        self.groups.iter().map(|(identity, slots)| (&**identity, slots))
    }

    /// Required anti-affinity terms of scheduled pods.
    pub fn anti_affinity(&self) -> impl Iterator<Item = (&AffinityTerm, &PodCounts)> {
        self.anti_affinity.iter().map(|(term, slots)| (&**term, slots))
    }

    /// Preferred terms of scheduled pods, with weights.
    pub fn preferred_terms(&self) -> impl Iterator<Item = (&AffinityTerm, i64, &PodCounts)> {
        self.preferred_terms.iter().map(|((term, weight), slots)| (&**term, *weight, slots))
    }

    /// The labels of a namespace.
    pub fn namespace(&self, name: &str) -> Option<&Labels> {
        self.namespaces.get(name)
    }

    /// Adds, updates or removes a namespace. Returns whether anything changed.
    pub fn set_namespace(&mut self, name: &str, labels: Option<Labels>) -> bool {
        match labels {
            Some(labels) => self.namespaces.insert(name.to_owned(), labels.clone()) != Some(labels),
            None => self.namespaces.remove(name).is_some(),
        }
    }

    /// The column of a topology key that was passed to [`PodTopologyIndex::learn`].
    pub fn topology(&self, label: &str) -> Option<&Topology> {
        self.topologies.get(label)
    }

    /// Builds the columns for these topology keys and for those of scheduled pods.
    pub fn learn(&mut self, keys: &[&str], nodes: &[Option<Arc<Node>>]) {
        let terms = || {
            self.affinity_terms
                .keys()
                .chain(self.anti_affinity.keys())
                .chain(self.preferred_terms.keys().map(|(term, _)| term))
        };
        let all = || keys.iter().copied().chain(terms().map(|term| term.topology.as_str()));
        if all().all(|label| self.topologies.contains_key(label)) {
            return;
        }
        let too_many = self.topologies.len() > MAX_TOPOLOGY_KEYS;
        let wanted = all().filter(|label| too_many || !self.topologies.contains_key(*label));
        let wanted: Vec<String> = wanted.map(str::to_owned).collect();
        if too_many {
            self.topologies.clear();
        }
        for label in wanted {
            let mut topology = Topology::default();
            for (slot, node) in nodes.iter().enumerate() {
                topology.set(slot, node.as_ref().and_then(|node| value_of(node, &label)));
            }
            self.topologies.insert(label, topology);
        }
    }

    /// Adds, updates or removes a node.
    pub fn set_node(&mut self, slot: usize, node: Option<&Node>) {
        for (label, topology) in &mut self.topologies {
            topology.set(slot, node.and_then(|node| value_of(node, label)));
        }
    }
}

fn value_of<'a>(node: &'a Node, label: &str) -> Option<&'a String> {
    node.metadata.labels.as_ref()?.get(label)
}
