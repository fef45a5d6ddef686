//! The devices that drivers publish: ResourceSlices, grouped into pools and indexed by node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, NodeSelector};
use k8s_openapi::api::resource::v1::{
    CounterSet, Device, DeviceRequestAllocationResult, ResourceSlice, ResourceSliceSpec,
};
use pod_rules::affinity;
use small_code::{CollectBTree, StableSort};

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PoolId {
    driver: String,
    pool: String,
}

/// The nodes that can reach a device.
pub(super) struct NodeSelection<'a> {
    pub node_name: Option<&'a str>,
    pub selector: Option<&'a NodeSelector>,
    pub all_nodes: bool,
}

/// Identifies a device in the cluster: `driver/pool/device`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DeviceId(Arc<str>);

impl std::fmt::Display for DeviceId {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl DeviceId {
    /// Only the pool name can contain a slash, so the parts stay distinct.
    fn new(driver: &str, pool: &str, device: &str) -> Self {
        Self(format!("{driver}/{pool}/{device}").into())
    }

    pub fn of(result: &DeviceRequestAllocationResult) -> Self {
        Self::new(&result.driver, &result.pool, &result.device)
    }
}

/// A device in a ResourceSlice.
#[derive(Clone, Debug)]
pub(super) struct PublishedDevice {
    pub id: DeviceId,
    slice: Arc<ResourceSlice>,
    index: usize,
}

impl PublishedDevice {
    pub fn slice(&self) -> &ResourceSliceSpec {
        &self.slice.spec
    }

    pub fn device(&self) -> &Device {
        &self.slice.spec.devices.as_deref().unwrap_or_default()[self.index]
    }

    /// The node name, node selector and `allNodes` that apply to the device.
    pub fn node_selection(&self) -> NodeSelection<'_> {
        let slice = self.slice();
        let device = self.device();
        let (name, selector, all) = if slice.per_device_node_selection == Some(true) {
            (&device.node_name, &device.node_selector, device.all_nodes)
        } else {
            (&slice.node_name, &slice.node_selector, slice.all_nodes)
        };

        NodeSelection {
            node_name: name.as_deref().filter(|name| !name.is_empty()),
            selector: selector.as_ref(),
            all_nodes: all == Some(true),
        }
    }

    pub fn is_available_on(&self, node: &Node) -> bool {
        match self.node_selection() {
            NodeSelection { node_name: Some(name), .. } => node.metadata.name.as_deref() == Some(name),
            NodeSelection { selector: Some(selector), .. } => affinity::matches_selector(selector, node),
            NodeSelection { all_nodes, .. } => all_nodes,
        }
    }
}

/// The newest generation of a pool.
#[derive(Debug)]
pub(super) struct Pool {
    /// `driver/pool`.
    pub name: String,
    pub devices: Vec<PublishedDevice>,
    pub counter_sets: Vec<CounterSet>,
    /// Whether all of its slices have been seen.
    pub is_complete: bool,
    /// Why no device of it can be allocated.
    pub invalid: Option<String>,
    /// Describes a device that consumes a counter which the pool lacks. Its other devices can still be allocated.
    pub unknown_counter: Option<String>,
    has_binding_conditions: bool,
}

impl Pool {
    fn new(id: &PoolId, slices: &BTreeMap<String, Arc<ResourceSlice>>) -> Self {
        let PoolId { driver, pool } = id;
        let newest = slices.values().map(|slice| slice.spec.pool.generation).max();
        let current: Vec<_> =
            slices.values().filter(|slice| Some(slice.spec.pool.generation) == newest).collect();

        let mut devices = Vec::new();
        let mut names = BTreeSet::new();
        let mut invalid = None;
        for slice in &current {
            for (index, device) in slice.spec.devices.iter().flatten().enumerate() {
                if !names.insert(&device.name) {
                    invalid = Some(format!("duplicate device name {}", device.name));
                }
                let id = DeviceId::new(driver, pool, &device.name);
                devices.push(PublishedDevice { id, slice: Arc::clone(slice), index });
            }
        }

        let sets = current.iter().flat_map(|slice| slice.spec.shared_counters.iter().flatten());
        let mut names = BTreeSet::new();
        if let Some(set) = sets.clone().find(|set| !names.insert(&set.name)) {
            invalid = Some(format!("duplicate counter set name {}", set.name));
        }
        let counter_sets: Vec<CounterSet> = sets.cloned().collect();

        let is_complete = current
            .iter()
            .all(|slice| usize::try_from(slice.spec.pool.resource_slice_count) == Ok(current.len()));

        let unknown_counter = if is_complete { find_unknown_counter(&devices, &counter_sets) } else { None };
        let has_binding_conditions = devices
            .iter()
            .any(|device| device.device().binding_conditions.as_ref().is_some_and(|all| !all.is_empty()));

        Self {
            name: format!("{driver}/{pool}"),
            devices,
            counter_sets,
            is_complete,
            invalid,
            unknown_counter,
            has_binding_conditions,
        }
    }
}

fn find_unknown_counter(devices: &[PublishedDevice], sets: &[CounterSet]) -> Option<String> {
    for device in devices.iter().map(PublishedDevice::device) {
        for consumption in device.consumes_counters.iter().flatten() {
            let set = sets.iter().find(|set| set.name == consumption.counter_set);
            let mut names = consumption.counters.keys();
            if let Some(name) = names.find(|name| set.is_none_or(|set| !set.counters.contains_key(*name))) {
                return Some(format!(
                    "device {} consumes the unknown counter {}/{name}",
                    device.name, consumption.counter_set
                ));
            }
        }
    }
    None
}

/// The slices of one pool. The [`Pool`] is built on first use, because a driver updates its slices one by one.
#[derive(Debug, Default)]
struct PoolSlices {
    slices: BTreeMap<String, Arc<ResourceSlice>>,
    pool: std::sync::OnceLock<Pool>,
}

/// All pools.
#[derive(Debug, Default)]
pub(super) struct Pools {
    slices: BTreeMap<String, Arc<ResourceSlice>>,
    pools: BTreeMap<PoolId, PoolSlices>,
    /// For each `spec.nodeName`, the names of its slices. Slices without one are under the empty name.
    by_node: BTreeMap<String, BTreeSet<String>>,
}

fn pool_id(slice: &ResourceSlice) -> PoolId {
    PoolId { driver: slice.spec.driver.clone(), pool: slice.spec.pool.name.clone() }
}

impl Pools {
    /// Adds, replaces or removes a ResourceSlice.
    pub fn set_slice(&mut self, name: &str, slice: Option<Arc<ResourceSlice>>) {
        self.remove_slice(name);
        let Some(slice) = slice else { return };

        let pool = self.pools.entry(pool_id(&slice)).or_default();
        pool.slices.insert(name.to_owned(), slice.clone());
        pool.pool.take();

        let node = slice.spec.node_name.clone().unwrap_or_default();
        self.by_node.entry(node).or_default().insert(name.to_owned());
        self.slices.insert(name.to_owned(), slice);
    }

    fn remove_slice(&mut self, name: &str) {
        let Some(old) = self.slices.remove(name) else { return };

        let id = pool_id(&old);
        if let Some(pool) = self.pools.get_mut(&id) {
            pool.slices.remove(name);
            pool.pool.take();
            if pool.slices.is_empty() {
                self.pools.remove(&id);
            }
        }

        let node = old.spec.node_name.as_deref().unwrap_or_default();
        if let Some(names) = self.by_node.get_mut(node) {
            let was_listed = names.remove(name);
            if was_listed && names.is_empty() {
                self.by_node.remove(node);
            }
        }
    }

    /// The pools that may have devices for a node, in the order in which they are tried.
    pub fn for_node(&self, node: &Node) -> Vec<&Pool> {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let names = [name, ""].into_iter().filter_map(|name| self.by_node.get(name)).flatten();
        let slices = names.filter_map(|name| self.slices.get(name)).filter(|slice| {
            let selector = slice.spec.node_selector.as_ref();
            selector.is_none_or(|selector| affinity::matches_selector(selector, node))
        });
        let ids: BTreeSet<PoolId> = slices.map(|slice| pool_id(slice)).collect_btree();

        let mut pools = Vec::new();
        for id in &ids {
            if let Some(known) = self.pools.get(id) {
                pools.push(known.pool.get_or_init(|| Pool::new(id, &known.slices)));
            }
        }

        // Drivers rank their devices by the names of pools and slices.
        pools.stable_sort_by_key(|pool| pool.has_binding_conditions);
        pools
    }
}
