//! Allocatable and requested resources of all nodes, in columns: one array per resource, indexed by the node's slot.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;
use pod_rules::resources::{self, Resources};

use crate::pod_info::PodInfo;

/// The number and the requests of some pods.
#[derive(Clone, Debug, Default)]
pub struct PodTotals {
    /// How many they are.
    pub pods: i64,
    /// The sum of their requests.
    pub requests: Resources,
}

impl PodTotals {
    pub(crate) fn add_pod(&mut self, info: &PodInfo) {
        self.pods += 1;
        self.requests.add(&info.requests);
    }

    fn remove_pod(&mut self, info: &PodInfo) {
        self.pods -= 1;
        self.requests.subtract(&info.requests);
        // Users choose the names, which must not pile up.
        self.requests.extended.retain(|_, amount| *amount != 0);
    }
}

/// The pods of one node by priority, lowest first. It tells what preemption could free without visiting the pods.
#[derive(Clone, Debug, Default)]
pub(crate) struct PriorityLevels(Vec<(i32, PodTotals)>);

impl PriorityLevels {
    pub fn add_pod(&mut self, info: &PodInfo) {
        let position = self.0.partition_point(|(priority, _)| *priority < info.priority);
        if self.0.get(position).is_none_or(|(priority, _)| *priority != info.priority) {
            self.0.reserve_exact(1);
            self.0.insert(position, (info.priority, PodTotals::default()));
        }

        let (_, totals) = &mut self.0[position];
        totals.add_pod(info);
    }

    pub fn remove_pod(&mut self, info: &PodInfo) {
        let Ok(position) = self.0.binary_search_by_key(&info.priority, |(priority, _)| *priority) else {
            return;
        };

        let (_, totals) = &mut self.0[position];
        totals.remove_pod(info);
        if totals.pods == 0 {
            self.0.remove(position);
        }
    }

    pub fn lowest(&self) -> Option<i32> {
        self.0.first().map(|(priority, _)| *priority)
    }

    /// The pods of a lower priority than this.
    pub fn below(&self, priority: i32) -> PodTotals {
        let mut lower = PodTotals::default();
        for (_, totals) in self.0.iter().take_while(|(level, _)| *level < priority) {
            lower.pods += totals.pods;
            lower.requests.add(&totals.requests);
        }
        lower
    }
}

/// One resource on all nodes.
#[derive(Debug, Default)]
pub struct Column {
    /// The node's allocatable amount.
    pub allocatable: Vec<i64>,
    /// The sum of its pods' requests.
    pub requested: Vec<i64>,
}

impl Column {
    fn grow(&mut self, slots: usize) {
        self.allocatable.resize(slots, 0);
        self.requested.resize(slots, 0);
    }

    /// The unrequested amount on a node.
    pub fn free(&self, slot: usize) -> i64 {
        self.allocatable[slot].saturating_sub(self.requested[slot])
    }
}

/// One column per resource.
#[derive(Debug, Default)]
pub struct NodeResources {
    /// CPU in millicores.
    pub cpu: Column,
    /// Memory in bytes.
    pub memory: Column,
    /// Ephemeral storage in bytes.
    pub ephemeral: Column,
    /// Every other resource that a node has or had, by name.
    pub extended: BTreeMap<String, Column>,
    /// By name and slot, the requests for resources without a column. Users choose the names, and a column for each would
    /// multiply the size of a pod by the number of nodes.
    unoffered: BTreeMap<String, BTreeMap<usize, i64>>,
    /// Pod capacity and pod count.
    pub pod_count: Column,
    /// Requested CPU for scoring, with defaults for containers without a request.
    pub nonzero_cpu: Vec<i64>,
    /// The same for memory.
    pub nonzero_memory: Vec<i64>,
}

impl NodeResources {
    pub(crate) fn grow(&mut self, slots: usize) {
        self.nonzero_cpu.resize(slots, 0);
        self.nonzero_memory.resize(slots, 0);
        for column in [&mut self.cpu, &mut self.memory, &mut self.ephemeral, &mut self.pod_count] {
            column.grow(slots);
        }
        for column in self.extended.values_mut() {
            column.grow(slots);
        }
    }

    /// Sets the allocatable amounts of a slot: zero without a node.
    pub(crate) fn set_node(&mut self, slot: usize, node: Option<&Node>) {
        let allocatable = node.map(resources::allocatable).unwrap_or_default();
        self.cpu.allocatable[slot] = allocatable.milli_cpu;
        self.memory.allocatable[slot] = allocatable.memory;
        self.ephemeral.allocatable[slot] = allocatable.ephemeral_storage;
        self.pod_count.allocatable[slot] = node.map_or(0, resources::allowed_pods);

        for column in self.extended.values_mut() {
            column.allocatable[slot] = 0;
        }
        for (resource, amount) in allocatable.extended {
            self.extended_column(&resource).allocatable[slot] = amount;
        }
    }

    pub(crate) fn add_pod(&mut self, slot: usize, info: &PodInfo) {
        for (total, amount) in self.totals_and_requests(slot, info) {
            *total = total.saturating_add(amount);
        }

        for (resource, amount) in info.requests.extended.iter().filter(|(_, amount)| **amount != 0) {
            let total = self.extended_total(resource, slot);
            *total = total.saturating_add(*amount);
        }
    }

    pub(crate) fn remove_pod(&mut self, slot: usize, info: &PodInfo) {
        for (total, amount) in self.totals_and_requests(slot, info) {
            *total = total.saturating_sub(amount);
        }

        for (resource, amount) in info.requests.extended.iter().filter(|(_, amount)| **amount != 0) {
            let total = self.extended_total(resource, slot);
            *total = total.saturating_sub(*amount);
            self.forget_unused(resource, slot);
        }
    }

    /// The totals that every node has, each with a pod's part of it.
    fn totals_and_requests(&mut self, slot: usize, info: &PodInfo) -> [(&mut i64, i64); 6] {
        [
            (&mut self.pod_count.requested[slot], 1),
            (&mut self.cpu.requested[slot], info.requests.milli_cpu),
            (&mut self.memory.requested[slot], info.requests.memory),
            (&mut self.ephemeral.requested[slot], info.requests.ephemeral_storage),
            (&mut self.nonzero_cpu[slot], info.nonzero_cpu),
            (&mut self.nonzero_memory[slot], info.nonzero_memory),
        ]
    }

    fn extended_total(&mut self, resource: &str, slot: usize) -> &mut i64 {
        match self.extended.get_mut(resource) {
            Some(column) => &mut column.requested[slot],
            None => self.unoffered.entry(resource.to_owned()).or_default().entry(slot).or_default(),
        }
    }

    /// The column of a resource that a node has. A new one takes over what pods request already.
    fn extended_column(&mut self, resource: &str) -> &mut Column {
        let slots = self.nonzero_cpu.len();
        let column = self.extended.entry(resource.to_owned()).or_default();
        column.grow(slots);
        for (slot, total) in self.unoffered.remove(resource).unwrap_or_default() {
            column.requested[slot] = total;
        }
        column
    }

    /// Forgets a resource that no node has and no pod requests.
    fn forget_unused(&mut self, resource: &str, slot: usize) {
        if let Some(totals) = self.unoffered.get_mut(resource)
            && totals.get(&slot) == Some(&0)
        {
            totals.remove(&slot);
            if totals.is_empty() {
                self.unoffered.remove(resource);
            }
        }

        let unused = self.extended.get(resource).is_some_and(|column| {
            column.requested[slot] == 0
                && column.requested.iter().chain(&column.allocatable).all(|amount| *amount == 0)
        });
        if unused {
            self.extended.remove(resource);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_resource_gets_a_column_only_once_a_node_has_it() {
        let requests = json!({"example.com/gpu": "2", "example.com/unknown": "1"});
        let pod = json!({"metadata": {}, "spec": {"containers": [{"name": "c", "resources": {"requests": requests}}]}});
        let info = PodInfo::of(&serde_json::from_value(pod).expect("a pod"));
        let node = serde_json::from_value(json!({"status": {"allocatable": {"example.com/gpu": "3"}}}))
            .expect("a node");
        let mut resources = NodeResources::default();
        resources.grow(2);

        resources.add_pod(1, &info);
        assert!(resources.extended.is_empty());

        resources.set_node(1, Some(&node));
        assert_eq!(resources.extended["example.com/gpu"].free(1), 1);

        resources.remove_pod(1, &info);
        assert_eq!(resources.extended["example.com/gpu"].free(1), 3);
        assert!(resources.unoffered.is_empty());
    }
}
