//! Scheduled pods and their affinity terms, indexed by node and by label, and nodes indexed by the topology keys in use.
//! Pods with the same identity form one group. A scheduling cycle reads only the groups and terms that concern its pod.
//!
//! The hash maps are only looked up, never iterated.

use std::borrow::Cow;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use api_client::ObjectKey;
use api_machinery::selector::{LabelSelector, Operator, Requirement};
use k8s_openapi::api::core::v1::Node;
use pod_rules::labels::{self, Labels};
use small_code::CollectBTree;

use crate::constraints::{ANY_NAMESPACE, AffinityTerm, Peers, PodConstraints, PodIdentity, Spread};

/// Pod counts by slot, sorted by slot, without zeros.
pub type PodCounts = Vec<(usize, i64)>;

/// Beyond this many topology keys, unused ones are dropped: users choose the keys.
const MAX_TOPOLOGY_KEYS: usize = 64;
/// Fewer unused values of a key are not worth forgetting.
const MIN_UNUSED_VALUES: usize = 64;

/// The domain of each node for one topology key.
#[derive(Debug, Default)]
pub struct Topology {
    values: BTreeMap<String, usize>,
    /// The domain number of each slot, from 1; 0 is none.
    slots: Vec<usize>,
    /// The slots of each domain number.
    members: Vec<BTreeSet<usize>>,
}

impl Topology {
    /// The domain number of a slot, if its node has the label.
    pub fn domain_of(&self, slot: usize) -> Option<usize> {
        self.slots.get(slot).copied().filter(|value| *value > 0)
    }

    /// The domain numbers, each with its slots. Some may have none.
    pub fn domains(&self) -> impl Iterator<Item = (usize, &BTreeSet<usize>)> {
        self.members.iter().enumerate().skip(1)
    }

    /// One more than the highest number.
    pub fn domain_limit(&self) -> usize {
        self.values.len() + 1
    }

    fn set(&mut self, slot: usize, value: Option<&String>) {
        if let Some(before) = self.domain_of(slot) {
            self.members[before].remove(&slot);
            self.slots[slot] = 0;
        }
        // Users choose the keys, so one that no node has must not take memory for each node.
        let Some(value) = value else { return };

        // Nodes come and go under new host names. Most values are in use otherwise, so this is rare.
        if self.values.len() > 2 * self.slots.len() + MIN_UNUSED_VALUES {
            self.forget_unused_values();
        }

        let next = self.values.len() + 1;
        let number = *self.values.entry(value.clone()).or_insert(next);
        self.members.resize_with(self.values.len() + 1, BTreeSet::new);
        self.members[number].insert(slot);
        if self.slots.len() <= slot {
            self.slots.resize(slot + 1, 0);
        }
        self.slots[slot] = number;
    }

    /// Renumbers the domains, without those that have no node.
    fn forget_unused_values(&mut self) {
        let old = std::mem::take(self);
        for (value, number) in &old.values {
            for slot in &old.members[*number] {
                self.set(*slot, Some(value));
            }
        }
    }
}

/// How the term of a scheduled pod acts on other pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TermRole {
    /// Required affinity.
    Affinity,
    /// Required anti-affinity.
    AntiAffinity,
    /// A preference, with its weight.
    Preferred(i64),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TermKey {
    term: Arc<AffinityTerm>,
    role: TermRole,
}

/// A term that scheduled pods have.
pub struct ExistingTerm<'a> {
    /// The pods that it selects.
    pub term: &'a AffinityTerm,
    /// How it acts on them.
    pub role: TermRole,
    /// Where the pods are that have it.
    pub slots: &'a PodCounts,
}

/// The scheduled pods of one identity.
#[derive(Debug)]
struct Group {
    identity: Arc<PodIdentity>,
    /// Those of its first pod, which the others share if theirs are equal.
    constraints: Option<Arc<PodConstraints>>,
    pods: PodCounts,
}

/// Sets of items by index value.
#[derive(Debug)]
struct Postings<T>(HashMap<String, BTreeSet<T>>);

impl<T> Default for Postings<T> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<T: Ord + Clone> Postings<T> {
    fn insert(&mut self, values: Vec<String>, item: &T) {
        for value in values {
            self.0.entry(value).or_default().insert(item.clone());
        }
    }

    fn remove(&mut self, values: Vec<String>, item: &T) {
        for value in values {
            let Some(items) = self.0.get_mut(&value) else { continue };
            items.remove(item);
            if items.is_empty() {
                self.0.remove(&value);
            }
        }
    }

    fn count(&self, value: &str) -> usize {
        self.0.get(value).map_or(0, BTreeSet::len)
    }

    /// The items that have any of the values.
    fn any_of(&self, values: &[String]) -> BTreeSet<&T> {
        values.iter().filter_map(|value| self.0.get(value)).flatten().collect_btree()
    }
}

/// Scheduled pods, indexed by identity, affinity term and topology domain.
#[derive(Debug, Default)]
pub struct PodTopologyIndex {
    group_ids: HashMap<Arc<PodIdentity>, u64>,
    last_group_id: u64,
    groups: BTreeMap<u64, Group>,
    groups_by_label: Postings<u64>,
    /// The terms of scheduled pods, and where those pods are.
    terms: BTreeMap<TermKey, PodCounts>,
    terms_by_selector: Postings<TermKey>,
    /// How many terms have each topology key.
    term_topologies: BTreeMap<String, usize>,
    topologies: BTreeMap<String, Topology>,
    namespaces: BTreeMap<String, Labels>,
    /// The selectors of Services.
    services: BTreeMap<ObjectKey, Labels>,
    services_by_selector: Postings<ObjectKey>,
}

fn increment_count(slots: &mut PodCounts, slot: usize) {
    match slots.binary_search_by_key(&slot, |(slot, _)| *slot) {
        Ok(at) => slots[at].1 += 1,
        Err(at) => slots.insert(at, (slot, 1)),
    }
}

fn decrement_count(slots: &mut PodCounts, slot: usize) {
    let Ok(at) = slots.binary_search_by_key(&slot, |(slot, _)| *slot) else { return };
    slots[at].1 -= 1;
    if slots[at].1 == 0 {
        slots.remove(at);
    }
}

/// The terms by which a scheduled pod acts on others.
fn term_keys(constraints: &PodConstraints) -> impl Iterator<Item = TermKey> {
    let affinity = constraints.affinity_terms.iter().map(|term| (term, TermRole::Affinity));
    let anti_affinity = constraints.anti_affinity.iter().map(|term| (term, TermRole::AntiAffinity));
    let preferred =
        constraints.preferred_terms.iter().map(|(term, weight)| (term, TermRole::Preferred(*weight)));
    affinity.chain(anti_affinity).chain(preferred).map(|(term, role)| TermKey { term: term.clone(), role })
}

fn label_index_value(scope: &str, key: &str, value: &str) -> String {
    [scope, "/", key, "=", value].concat()
}

fn owner_index_value(namespace: &str, owner: &str) -> String {
    [namespace, " ", owner].concat()
}

fn service_values(key: &ObjectKey, selector: &Labels) -> Vec<String> {
    labels::index_values(&key.namespace, selector.iter().map(|(key, value)| (key.as_str(), value.as_str())))
}

fn group_values(pod: &PodIdentity) -> Vec<String> {
    let mut values = vec![owner_index_value(&pod.namespace, &pod.owner)];
    for scope in [pod.namespace.as_str(), ANY_NAMESPACE] {
        values.push(scope.to_owned());
        values.extend(pod.labels.iter().map(|(key, value)| label_index_value(scope, key, value)));
    }
    values
}

fn term_values(term: &AffinityTerm) -> Vec<String> {
    if term.selector.is_nothing() {
        return Vec::new();
    }

    term.scopes()
        .into_iter()
        .flat_map(|scope| labels::index_values(scope, labels::required_by(&term.selector)))
        .collect()
}

impl PodTopologyIndex {
    /// Adds a pod to a slot.
    pub fn add_pod(
        &mut self,
        slot: usize,
        identity: &Arc<PodIdentity>,
        constraints: Option<&Arc<PodConstraints>>,
    ) {
        let id = *self.group_ids.entry(identity.clone()).or_insert_with(|| {
            self.last_group_id += 1;
            self.groups_by_label.insert(group_values(identity), &self.last_group_id);
            self.last_group_id
        });
        let group = self.groups.entry(id).or_insert_with(|| Group {
            identity: identity.clone(),
            constraints: constraints.cloned(),
            pods: Vec::new(),
        });
        increment_count(&mut group.pods, slot);

        let Some(constraints) = constraints else { return };
        for key in term_keys(constraints) {
            self.add_term(&key, slot);
        }
    }

    /// Removes a pod that was added with the same arguments.
    pub fn remove_pod(&mut self, slot: usize, identity: &PodIdentity, constraints: Option<&PodConstraints>) {
        let Some(&id) = self.group_ids.get(identity) else { return };
        let Some(group) = self.groups.get_mut(&id) else { return };
        decrement_count(&mut group.pods, slot);
        if group.pods.is_empty() {
            self.groups.remove(&id);
            self.group_ids.remove(identity);
            self.groups_by_label.remove(group_values(identity), &id);
        }

        let Some(constraints) = constraints else { return };
        for key in term_keys(constraints) {
            self.remove_term(&key, slot);
        }
    }

    fn add_term(&mut self, key: &TermKey, slot: usize) {
        match self.terms.entry(key.clone()) {
            Entry::Occupied(mut known) => increment_count(known.get_mut(), slot),
            Entry::Vacant(entry) => {
                entry.insert(vec![(slot, 1)]);
                self.terms_by_selector.insert(term_values(&key.term), key);
                *self.term_topologies.entry(key.term.topology.clone()).or_default() += 1;
            }
        }
    }

    fn remove_term(&mut self, key: &TermKey, slot: usize) {
        let Entry::Occupied(mut known) = self.terms.entry(key.clone()) else { return };
        decrement_count(known.get_mut(), slot);
        if !known.get().is_empty() {
            return;
        }

        known.remove();
        self.terms_by_selector.remove(term_values(&key.term), key);
        match self.term_topologies.get_mut(&key.term.topology) {
            Some(users) if *users > 1 => *users -= 1,
            _ => {
                self.term_topologies.remove(&key.term.topology);
            }
        }
    }

    /// Replaces a pod's identity and constraints by the equal ones of its siblings.
    pub fn intern(&self, identity: &mut Arc<PodIdentity>, constraints: &mut Option<Arc<PodConstraints>>) {
        let Some(group) = self.group_ids.get(&*identity).and_then(|id| self.groups.get(id)) else { return };
        identity.clone_from(&group.identity);
        if *constraints == group.constraints {
            constraints.clone_from(&group.constraints);
        }
    }

    /// All pod groups, with their counts by slot.
    pub fn groups(&self) -> impl Iterator<Item = (&PodIdentity, &PodCounts)> {
        self.groups.values().map(|group| (&*group.identity, &group.pods))
    }

    fn groups_with(&self, values: &[String]) -> Vec<(&PodIdentity, &PodCounts)> {
        let groups = self.groups_by_label.any_of(values).into_iter().filter_map(|id| self.groups.get(id));
        groups.map(|group| (&*group.identity, &group.pods)).collect()
    }

    /// The index values of the groups that meet the rarest requirement of a selector.
    fn rarest_index_values(&self, scope: &str, selector: &LabelSelector) -> Vec<String> {
        if selector.is_nothing() {
            return Vec::new();
        }

        let mut rarest = None;
        let mut fewest_groups = usize::MAX;
        for requirement in selector.requirements() {
            // The index has only the values that pods have, so it cannot serve the other operators.
            if !matches!(requirement.operator(), Operator::Equals | Operator::DoubleEquals | Operator::In) {
                continue;
            }

            let key = requirement.key();
            let values: Vec<String> =
                requirement.values().iter().map(|value| label_index_value(scope, key, value)).collect();
            let groups: usize = values.iter().map(|value| self.groups_by_label.count(value)).sum();
            if groups < fewest_groups {
                fewest_groups = groups;
                rarest = Some(values);
            }
        }
        rarest.unwrap_or_else(|| vec![scope.to_owned()])
    }

    /// A superset of the groups that a term matches.
    pub fn candidates_for(&self, term: &AffinityTerm) -> Vec<(&PodIdentity, &PodCounts)> {
        let values: Vec<String> = term
            .scopes()
            .into_iter()
            .flat_map(|scope| self.rarest_index_values(scope, &term.selector))
            .collect();
        self.groups_with(&values)
    }

    /// The pods that a constraint counts for a pod. A default constraint counts those that share the pod's controller
    /// and all of its Services (upstream's `DefaultSelector`), and does not apply (`None`) to a pod with neither.
    pub fn peers<'a>(&self, spread: &'a Spread, own: &'a PodIdentity) -> Option<Peers<'a>> {
        let namespace = own.namespace.as_str();
        if let Some(selector) = &spread.selector {
            return Some(Peers { namespace, selector: Cow::Borrowed(selector), owner: None });
        }

        let requirements = self.service_requirements(own);
        let owner = if own.owner.is_empty() { None } else { Some(own.owner.as_str()) };
        if owner.is_none() && requirements.is_empty() {
            return None;
        }
        Some(Peers { namespace, selector: Cow::Owned(LabelSelector::of(requirements)), owner })
    }

    /// The labels by which Services select a pod.
    fn service_requirements(&self, pod: &PodIdentity) -> Vec<Requirement> {
        let exists = |value: &str| self.services_by_selector.count(value) > 0;
        let values = labels::lookup_values(&pod.namespace, Some(&pod.labels), &exists);

        let mut required = BTreeMap::new();
        for service in self.services_by_selector.any_of(&values) {
            if let Some(selector) = self.services.get(service)
                && selector.iter().all(|(key, value)| pod.labels.get(key) == Some(value))
            {
                required.extend(selector);
            }
        }

        required
            .into_iter()
            .filter_map(|(key, value)| Requirement::new(key, Operator::Equals, [value.clone()]).ok())
            .collect()
    }

    /// A superset of the groups among the peers.
    pub fn candidates_among(&self, peers: &Peers<'_>) -> Vec<(&PodIdentity, &PodCounts)> {
        match peers.owner {
            Some(owner) => self.groups_with(&[owner_index_value(peers.namespace, owner)]),
            None => self.groups_with(&self.rarest_index_values(peers.namespace, &peers.selector)),
        }
    }

    /// A superset of the terms of scheduled pods that match a pod, and where those pods are.
    pub fn candidate_terms(&self, pod: &PodIdentity) -> Vec<ExistingTerm<'_>> {
        let exists = |value: &str| self.terms_by_selector.count(value) > 0;
        let values = [pod.namespace.as_str(), ANY_NAMESPACE]
            .map(|scope| labels::lookup_values(scope, Some(&pod.labels), &exists))
            .concat();

        let mut terms = Vec::new();
        for key in self.terms_by_selector.any_of(&values) {
            if let Some(slots) = self.terms.get(key) {
                terms.push(ExistingTerm { term: &key.term, role: key.role, slots });
            }
        }
        terms
    }

    /// The labels of a namespace.
    pub fn namespace_labels(&self, name: &str) -> Option<&Labels> {
        self.namespaces.get(name)
    }

    /// Adds, updates or removes a namespace. Returns whether anything changed.
    pub fn set_namespace(&mut self, name: &str, labels: Option<Labels>) -> bool {
        match labels {
            Some(labels) => self.namespaces.insert(name.to_owned(), labels.clone()) != Some(labels),
            None => self.namespaces.remove(name).is_some(),
        }
    }

    /// Adds, updates or removes the selector of a Service. Returns whether anything changed.
    pub fn set_service(&mut self, key: &ObjectKey, selector: Option<&Labels>) -> bool {
        if self.services.get(key) == selector {
            return false;
        }

        if let Some(previous) = self.services.remove(key) {
            self.services_by_selector.remove(service_values(key, &previous), key);
        }
        if let Some(selector) = selector {
            self.services_by_selector.insert(service_values(key, selector), key);
            self.services.insert(key.clone(), selector.clone());
        }
        true
    }

    /// The column of a topology key that was passed to [`PodTopologyIndex::build_columns`].
    pub fn topology(&self, label: &str) -> Option<&Topology> {
        self.topologies.get(label)
    }

    /// Builds the columns for these topology keys and for those of scheduled pods.
    pub fn build_columns(&mut self, keys: &[&str], nodes: &[Option<Arc<Node>>]) {
        let all = || keys.iter().copied().chain(self.term_topologies.keys().map(String::as_str));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_no_node_has_takes_no_memory_for_each_node() {
        let mut index = PodTopologyIndex::default();

        index.build_columns(&["example.com/unknown"], &vec![Some(Arc::default()); 1000]);

        let topology = index.topology("example.com/unknown").expect("it was built");
        assert!(topology.slots.is_empty() && topology.members.is_empty());
    }

    #[test]
    fn the_values_of_former_nodes_are_forgotten() {
        let mut topology = Topology::default();
        for slot in [0, 2] {
            topology.set(slot, Some(&"stays".to_owned()));
        }
        for number in 0..1000 {
            topology.set(1, Some(&number.to_string()));
            assert_eq!(topology.domain_of(0), topology.domain_of(2));
            assert_ne!(topology.domain_of(0), topology.domain_of(1));
        }
        assert!(topology.domain_limit() < 100);
    }
}
