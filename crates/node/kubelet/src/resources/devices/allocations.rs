//! The devices that plugins advertise, and their allocation to containers. Pure.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{ResourceHealth, ResourceStatus};
use serde::{Deserialize, Serialize};
use small_code::CollectBTree;

use super::messages::{ContainerAllocateResponse, ContainerDevices, Device, HEALTHY};
use crate::resources::numa::{NumaSet, Supply};

const UNKNOWN_HEALTH: &str = "Unknown";

pub(super) type DeviceIds = BTreeSet<String>;

/// Why a container cannot have its devices, with upstream's messages.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AllocationError {
    #[error("cannot allocate unregistered device {resource}")]
    Unregistered { resource: String },
    #[error("no healthy devices present; cannot allocate unhealthy devices {resource}")]
    NoHealthyDevices { resource: String },
    #[error(
        "requested number of devices unavailable for {resource}. Requested: {needed}, Available: {available}"
    )]
    NotEnoughDevices { resource: String, needed: usize, available: usize },
    #[error("unknown Device Plugin {resource}")]
    UnknownPlugin { resource: String },
    #[error("device plugin GetPreferredAllocation rpc failed with err: {0}")]
    GetPreferredAllocation(grpc::Error),
    #[error(transparent)]
    Allocate(grpc::Error),
    #[error("no containers return in allocation response")]
    EmptyResponse,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Allocation {
    pub ids: DeviceIds,
    /// The plugin's response to `Allocate`. Its stored name is in the annotations of running containers.
    #[serde(rename = "with")]
    pub response: ContainerAllocateResponse,
}

/// A pod's allocations, by container and resource.
pub(super) type PodAllocations = BTreeMap<String, BTreeMap<String, Allocation>>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Amount {
    pub capacity: usize,
    pub allocatable: usize,
    /// A plugin is registered for the resource.
    pub is_served: bool,
}

/// By resource name.
pub(crate) type Amounts = BTreeMap<String, Amount>;

#[derive(Debug, Default)]
struct Resource {
    devices: BTreeMap<String, Device>,
    /// The number of the current plugin registration. Updates from earlier ones are ignored.
    registration_id: u64,
    is_served: bool,
}

impl Resource {
    fn usable(&self) -> impl Iterator<Item = &Device> {
        self.devices.values().filter(|device| self.is_served && device.health == HEALTHY)
    }

    fn device_health(&self, id: &str) -> &'static str {
        if !self.is_served {
            return UNKNOWN_HEALTH;
        }
        match self.devices.get(id) {
            Some(device) if device.health == HEALTHY => HEALTHY,
            Some(_) => "Unhealthy",
            None => UNKNOWN_HEALTH,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct DeviceRequest<'a> {
    pub uid: &'a str,
    pub container: &'a str,
    pub resource: &'a str,
    pub count: usize,
    /// Devices of earlier init containers that can be reused.
    pub reusable: &'a DeviceIds,
    /// The NUMA nodes to take devices from first.
    pub nodes: Option<NumaSet>,
}

/// The devices from which a request can be satisfied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CandidateDevices {
    /// Taken in any case: the pod has them already, or they are all that its NUMA nodes have.
    pub reused: DeviceIds,
    pub free: DeviceIds,
}

#[derive(Debug, Default)]
pub(super) struct DeviceAllocations {
    resources: BTreeMap<String, Resource>,
    pods: BTreeMap<String, PodAllocations>,
}

impl DeviceAllocations {
    /// Adds a resource that a plugin advertises, or did before the kubelet restarted.
    pub fn add_resource(&mut self, resource: &str) {
        self.resources.entry(resource.to_owned()).or_default();
    }

    pub fn has_resource(&self, resource: &str) -> bool {
        self.resources.contains_key(resource)
    }

    pub fn resource_names(&self) -> impl ExactSizeIterator<Item = &str> {
        self.resources.keys().map(String::as_str)
    }

    /// Registers a new plugin for a resource and returns its number. The previous devices stay until it lists its own.
    pub fn register_plugin(&mut self, resource: &str) -> u64 {
        let resource = self.resources.entry(resource.to_owned()).or_default();
        resource.registration_id += 1;
        resource.registration_id
    }

    fn resource_of_registration(&mut self, resource: &str, registration_id: u64) -> Option<&mut Resource> {
        self.resources.get_mut(resource).filter(|resource| resource.registration_id == registration_id)
    }

    /// Replaces the devices of a resource.
    pub fn set_devices(&mut self, resource: &str, registration_id: u64, devices: Vec<Device>) {
        if let Some(resource) = self.resource_of_registration(resource, registration_id) {
            resource.devices = devices.into_iter().map(|device| (device.id.clone(), device)).collect_btree();
            resource.is_served = true;
        }
    }

    /// Marks the devices of a disconnected plugin as unusable.
    pub fn mark_disconnected(&mut self, resource: &str, registration_id: u64) {
        if let Some(resource) = self.resource_of_registration(resource, registration_id) {
            resource.is_served = false;
        }
    }

    /// Drops the devices of a plugin whose grace period is over.
    pub fn remove_stale_devices(&mut self, resource: &str, registration_id: u64) {
        if let Some(resource) = self.resource_of_registration(resource, registration_id)
            && !resource.is_served
        {
            resource.devices.clear();
        }
    }

    pub fn amounts(&self) -> Amounts {
        let amount = |resource: &Resource| Amount {
            capacity: resource.devices.len(),
            allocatable: resource.usable().count(),
            is_served: resource.is_served,
        };
        self.resources.iter().map(|(name, resource)| (name.clone(), amount(resource))).collect_btree()
    }

    /// The candidates for a request, or why it cannot be satisfied.
    pub fn candidates(&self, request: &DeviceRequest<'_>) -> Result<CandidateDevices, AllocationError> {
        let DeviceRequest { resource: name, count, reusable, .. } = *request;
        let Some(resource) = self.resources.get(name) else {
            return Err(AllocationError::Unregistered { resource: name.to_owned() });
        };
        if resource.usable().next().is_none() {
            return Err(AllocationError::NoHealthyDevices { resource: name.to_owned() });
        }

        let reused: DeviceIds = reusable.iter().take(count).cloned().collect_btree();
        let free = self.free_devices(name, resource);
        let needed = count - reused.len();
        if free.len() < needed {
            return Err(AllocationError::NotEnoughDevices {
                resource: name.to_owned(),
                needed,
                available: free.len(),
            });
        }

        let Some(nodes) = request.nodes else { return Ok(CandidateDevices { reused, free }) };
        let mut aligned = free.clone();
        aligned.retain(|id| numa_nodes(&resource.devices[id]).overlaps(nodes));
        if aligned.len() >= needed {
            return Ok(CandidateDevices { reused, free: aligned });
        }
        Ok(CandidateDevices {
            reused: reused.union(&aligned).cloned().collect_btree(),
            free: free.difference(&aligned).cloned().collect_btree(),
        })
    }

    fn free_devices(&self, name: &str, resource: &Resource) -> DeviceIds {
        let allocations =
            self.pods.values().flat_map(BTreeMap::values).filter_map(|container| container.get(name));
        let in_use: BTreeSet<&String> = allocations.flat_map(|allocation| &allocation.ids).collect_btree();
        resource.usable().map(|device| &device.id).filter(|id| !in_use.contains(id)).cloned().collect_btree()
    }

    /// A resource's devices by their NUMA nodes, without those that have none.
    pub fn supplies(&self, name: &str, reusable: &DeviceIds) -> BTreeMap<NumaSet, Supply> {
        let mut supplies = BTreeMap::<NumaSet, Supply>::new();
        let Some(resource) = self.resources.get(name) else { return supplies };

        let free = self.free_devices(name, resource);
        for device in resource.devices.values().filter(|device| !numa_nodes(device).is_empty()) {
            let supply = supplies.entry(numa_nodes(device)).or_default();
            supply.total += 1;
            supply.free += usize::from(free.contains(&device.id));
            supply.reusable += usize::from(reusable.contains(&device.id));
        }
        supplies
    }

    /// Allocates devices: first those that the pod has, then those that the plugin prefers, then any.
    /// That is the order of upstream's `devicesToAllocate`.
    pub fn allocate(
        &mut self,
        request: &DeviceRequest<'_>,
        preferred: &[String],
    ) -> Result<DeviceIds, AllocationError> {
        let CandidateDevices { reused, free } = self.candidates(request)?;
        let preferred = preferred.iter().filter(|id| free.contains(*id));
        let mut ids = reused;
        for id in preferred.chain(&free) {
            if ids.len() == request.count {
                break;
            }
            ids.insert(id.clone());
        }

        let allocation = Allocation { ids: ids.clone(), response: ContainerAllocateResponse::default() };
        let container =
            self.pods.entry(request.uid.to_owned()).or_default().entry(request.container.to_owned());
        container.or_default().insert(request.resource.to_owned(), allocation);
        Ok(ids)
    }

    /// Records the plugin's response to `Allocate`.
    pub fn set_allocate_response(
        &mut self,
        request: &DeviceRequest<'_>,
        response: ContainerAllocateResponse,
    ) {
        let container = self.pods.get_mut(request.uid).and_then(|pod| pod.get_mut(request.container));
        if let Some(allocation) = container.and_then(|container| container.get_mut(request.resource)) {
            allocation.response = response;
        }
    }

    /// A pod's allocations; `None` if it was not admitted yet.
    pub fn pod_allocations(&self, uid: &str) -> Option<&PodAllocations> {
        self.pods.get(uid)
    }

    /// Marks the pod as admitted, even if it has no devices.
    pub fn mark_admitted(&mut self, uid: &str) {
        self.pods.entry(uid.to_owned()).or_default();
    }

    pub fn restore_pod(&mut self, uid: String, pod_allocations: PodAllocations) {
        self.pods.insert(uid, pod_allocations);
    }

    pub fn retain(&mut self, keep: &dyn Fn(&str) -> bool) {
        self.pods.retain(|uid, _| keep(uid));
    }

    pub fn release(&mut self, uid: &str) {
        self.pods.remove(uid);
    }

    /// By resource.
    fn container_allocations(&self, uid: &str, container: &str) -> Option<&BTreeMap<String, Allocation>> {
        self.pods.get(uid)?.get(container)
    }

    pub fn devices_of(&self, uid: &str, container: &str) -> Vec<ContainerDevices> {
        let mut devices = Vec::new();
        for (name, allocation) in self.container_allocations(uid, container).into_iter().flatten() {
            for id in &allocation.ids {
                let known = self.resources.get(name).and_then(|resource| resource.devices.get(id));
                devices.push(to_container_devices(name, id, known));
            }
        }
        devices
    }

    /// The health of a container's devices; unknown if their plugin is gone.
    pub fn health_of(&self, uid: &str, container: &str) -> Vec<ResourceStatus> {
        let mut statuses = Vec::new();
        for (name, allocation) in self.container_allocations(uid, container).into_iter().flatten() {
            let resource = self.resources.get(name);
            let devices = allocation.ids.iter().map(|id| {
                let health = resource.map_or(UNKNOWN_HEALTH, |resource| resource.device_health(id));
                ResourceHealth { resource_id: id.clone(), health: Some(health.to_owned()), message: None }
            });
            statuses.push(ResourceStatus { name: name.clone(), resources: Some(devices.collect()) });
        }
        statuses
    }

    /// All healthy devices, allocated or not.
    pub fn usable(&self) -> Vec<ContainerDevices> {
        let mut devices = Vec::new();
        for (name, resource) in &self.resources {
            for device in resource.usable() {
                devices.push(to_container_devices(name, &device.id, Some(device)));
            }
        }
        devices
    }
}

/// Some plugins pass on the kernel's -1 for an unknown node.
fn numa_nodes(device: &Device) -> NumaSet {
    let nodes = device.topology.iter().flat_map(|topology| &topology.nodes);
    NumaSet::of(nodes.filter_map(|node| u32::try_from(node.id).ok()))
}

fn to_container_devices(resource: &str, id: &str, device: Option<&Device>) -> ContainerDevices {
    ContainerDevices {
        resource_name: resource.to_owned(),
        device_ids: vec![id.to_owned()],
        topology: device.and_then(|device| device.topology.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GPU: &str = "example.com/gpu";

    fn ids(text: &str) -> DeviceIds {
        text.split_whitespace().map(str::to_owned).collect()
    }

    /// Devices by ID; `!` marks an unhealthy one.
    fn devices(text: &str) -> Vec<Device> {
        let device = |word: &str| Device {
            id: word.trim_end_matches('!').to_owned(),
            health: if word.ends_with('!') { "Unhealthy" } else { HEALTHY }.to_owned(),
            topology: None,
        };
        text.split_whitespace().map(device).collect()
    }

    fn allocations(text: &str) -> DeviceAllocations {
        let mut allocations = DeviceAllocations::default();
        let registration_id = allocations.register_plugin(GPU);
        allocations.set_devices(GPU, registration_id, devices(text));
        allocations
    }

    fn request<'a>(uid: &'a str, count: usize, reusable: &'a DeviceIds) -> DeviceRequest<'a> {
        DeviceRequest { uid, container: "c", resource: GPU, count, reusable, nodes: None }
    }

    fn figures(allocations: &DeviceAllocations) -> (usize, usize) {
        let amount = allocations.amounts()[GPU];
        (amount.capacity, amount.allocatable)
    }

    #[test]
    fn allocation_takes_reusable_then_preferred_then_any_devices() {
        // Devices of other pods, reusable devices, the count, the plugin's preference, and the result.
        let cases = [
            ("", "", 1, "", Ok("a")),
            ("a", "", 2, "", Ok("b c")),
            ("", "", 2, "d", Ok("a d")),
            ("d", "", 2, "d c", Ok("a c")),
            ("", "", 1, "c d", Ok("c")),
            ("c", "c", 2, "d", Ok("c d")),
            ("a b", "a b", 1, "d", Ok("a")),
            ("a b c", "", 2, "", Err("Requested: 2, Available: 1")),
            ("a b c d", "d", 3, "", Err("Requested: 2, Available: 0")),
        ];
        for (in_use, reusable, count, preferred, expected) in cases {
            let mut allocations = allocations("a b c d e!");
            let allocation = Allocation { ids: ids(in_use), ..Allocation::default() };
            allocations.restore_pod(
                "other".to_owned(),
                [("c".to_owned(), [(GPU.to_owned(), allocation)].into())].into(),
            );
            let reusable = ids(reusable);
            let preferred: Vec<_> = preferred.split_whitespace().map(str::to_owned).collect();
            let found = allocations.allocate(&request("u", count, &reusable), &preferred);
            let expected = expected
                .map(ids)
                .map_err(|figures| format!("requested number of devices unavailable for {GPU}. {figures}"));
            let found = found.map_err(|error| error.to_string());
            assert_eq!(found, expected, "{in_use:?} {reusable:?} {count} {preferred:?}");
        }
    }

    #[test]
    fn devices_are_exclusive_until_released() {
        let mut allocations = allocations("a b");
        let none = DeviceIds::new();
        assert_eq!(allocations.allocate(&request("u", 1, &none), &[]).ok(), Some(ids("a")));
        assert_eq!(allocations.allocate(&request("v", 1, &none), &["a".to_owned()]).ok(), Some(ids("b")));
        assert!(allocations.allocate(&request("w", 1, &none), &[]).is_err());
        assert_eq!(figures(&allocations), (2, 2), "what is used counts all the same");
        let health = |allocations: &DeviceAllocations| {
            let reported = allocations
                .health_of("v", "c")
                .into_iter()
                .flat_map(|reported| reported.resources.unwrap_or_default());
            let reported =
                reported.map(|one| format!("{} {}", one.resource_id, one.health.unwrap_or_default()));
            reported.collect::<Vec<_>>()
        };
        assert_eq!(health(&allocations), ["b Healthy"]);
        allocations.set_devices(GPU, 1, devices("a b!"));
        assert_eq!(health(&allocations), ["b Unhealthy"]);
        allocations.mark_disconnected(GPU, 1);
        assert_eq!(health(&allocations), ["b Unknown"]);
        allocations.set_devices(GPU, 1, devices("a b"));
        allocations.release("u");
        assert_eq!(allocations.allocate(&request("w", 1, &none), &[]).ok(), Some(ids("a")));
        assert_eq!(allocations.devices_of("w", "c"), [to_container_devices(GPU, "a", None)]);
        assert!(
            allocations.devices_of("w", "other").is_empty() && allocations.devices_of("u", "c").is_empty()
        );
    }

    #[test]
    fn counts_follow_health_and_registration() {
        let mut allocations = allocations("a b! c");
        let none = DeviceIds::new();
        assert_eq!((figures(&allocations), allocations.usable().len()), ((3, 2), 2));
        allocations.mark_disconnected(GPU, 1);
        assert_eq!(figures(&allocations), (3, 0), "it may come back");
        let refused = format!("no healthy devices present; cannot allocate unhealthy devices {GPU}");
        assert_eq!(allocations.allocate(&request("u", 1, &none), &[]).unwrap_err().to_string(), refused);
        assert_eq!(allocations.register_plugin(GPU), 2);
        allocations.remove_stale_devices(GPU, 1);
        assert_eq!(figures(&allocations), (3, 0), "there is another one already");
        allocations.set_devices(GPU, 2, devices("a"));
        allocations.set_devices(GPU, 1, devices("x y z"));
        allocations.mark_disconnected(GPU, 1);
        allocations.remove_stale_devices(GPU, 2);
        assert_eq!(figures(&allocations), (1, 1), "what is there is not forgotten");
        allocations.mark_disconnected(GPU, 2);
        allocations.remove_stale_devices(GPU, 2);
        assert_eq!(figures(&allocations), (0, 0), "the node goes on saying that there is none");
    }
}
