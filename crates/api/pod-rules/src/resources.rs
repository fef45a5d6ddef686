//! A pod's effective requests: containers run together, init containers in sequence and sidecars beside both; pod-level
//! requests replace the sum; overhead is added. Actual usage plays no part. See upstream's `PodRequests`.

use std::collections::BTreeMap;

use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Node, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;

use crate::status::condition;
use crate::view::{self, ContainerRole, ContainerView, PodView};

/// The millicores that scoring assumes for a container without a CPU request.
pub const DEFAULT_MILLI_CPU: i64 = 100;
/// The bytes that scoring assumes for a container without a memory request.
pub const DEFAULT_MEMORY: i64 = 200 * 1024 * 1024;

/// Allocatable or requested amounts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// CPU in millicores.
    pub milli_cpu: i64,
    /// Memory in bytes.
    pub memory: i64,
    /// Ephemeral storage in bytes.
    pub ephemeral_storage: i64,
    /// All others (extended resources, huge pages) by name, in whole units.
    pub extended: BTreeMap<String, i64>,
}

/// A `ResourceList`.
pub type ResourceList = BTreeMap<String, Text>;

/// A quantity in its resource's unit. Invalid quantities, which the API server rejects, count as zero.
fn amount(name: &str, text: &Text) -> i64 {
    let quantity = Quantity::parse(&text.0).unwrap_or(Quantity::ZERO);
    if name == "cpu" { quantity.millis() } else { quantity.units() }
}

impl Resources {
    /// Parses a list, ignoring `pods`; see [`allowed_pods`].
    pub fn of(list: Option<&ResourceList>) -> Resources {
        let mut resources = Resources::default();
        for (name, text) in list.into_iter().flatten().filter(|(name, _)| *name != "pods") {
            *resources.amount_mut(name) = amount(name, text);
        }
        resources
    }

    fn amount_mut(&mut self, name: &str) -> &mut i64 {
        match name {
            "cpu" => &mut self.milli_cpu,
            "memory" => &mut self.memory,
            "ephemeral-storage" => &mut self.ephemeral_storage,
            _ => self.extended.entry(name.to_owned()).or_default(),
        }
    }

    fn merge(&mut self, other: &Resources, with: impl Fn(i64, i64) -> i64) {
        self.milli_cpu = with(self.milli_cpu, other.milli_cpu);
        self.memory = with(self.memory, other.memory);
        self.ephemeral_storage = with(self.ephemeral_storage, other.ephemeral_storage);

        for (name, amount) in &other.extended {
            let slot = self.extended.entry(name.clone()).or_default();
            *slot = with(*slot, *amount);
        }
    }

    /// Adds other amounts.
    pub fn add(&mut self, other: &Resources) {
        self.merge(other, i64::saturating_add);
    }

    /// Subtracts other amounts. The result may be negative, so that adding them again restores it.
    pub fn subtract(&mut self, other: &Resources) {
        self.merge(other, i64::saturating_sub);
    }

    /// The larger of both, resource by resource.
    pub fn raise_to(&mut self, other: &Resources) {
        self.merge(other, i64::max);
    }

    /// Whether all amounts are zero.
    pub fn is_zero(&self) -> bool {
        self.milli_cpu == 0
            && self.memory == 0
            && self.ephemeral_storage == 0
            && self.extended.values().all(|amount| *amount == 0)
    }
}

/// The node's `status.allocatable`.
pub fn allocatable(node: &Node) -> Resources {
    Resources::of(node.status.as_ref().and_then(|status| status.allocatable.as_ref()))
}

/// The node's pod capacity.
pub fn allowed_pods(node: &Node) -> i64 {
    let list = node.status.as_ref().and_then(|status| status.allocatable.as_ref());
    list.and_then(|list| list.get("pods")).map_or(0, |text| amount("pods", text))
}

/// The pod's effective requests. During a resize the larger of the desired and the allocated or actual amount counts;
/// an infeasible resize does not count.
pub fn requests(pod: &impl PodView) -> Resources {
    aggregate_requests(pod.containers(), pod_level_requests(pod).as_ref(), pod.overhead(), |container| {
        container_requests(pod, container)
    })
}

/// The effective requests of a spec, ignoring any resize status.
pub fn spec_requests(spec: &PodSpec) -> Resources {
    aggregate_requests(
        view::spec_containers(spec),
        view::requests(spec.resources.as_ref()),
        spec.overhead.as_ref(),
        |container| Resources::of(container.requests),
    )
}

/// As [`requests`], with the scoring defaults for containers without a CPU or memory request.
pub fn nonzero_requests(pod: &impl PodView) -> Resources {
    aggregate_requests(pod.containers(), pod_level_requests(pod).as_ref(), pod.overhead(), |container| {
        let mut resources = container_requests(pod, container);
        let is_requested = |name: &str| container.requests.is_some_and(|list| list.contains_key(name));
        if !is_requested("cpu") {
            resources.milli_cpu = resources.milli_cpu.max(DEFAULT_MILLI_CPU);
        }
        if !is_requested("memory") {
            resources.memory = resources.memory.max(DEFAULT_MEMORY);
        }
        resources
    })
}

fn container_requests(pod: &impl PodView, container: ContainerView<'_>) -> Resources {
    let requested = || Resources::of(container.requests);
    let Some(status) = pod.container_statuses().find(|status| status.name == container.name) else {
        return requested();
    };

    let is_known = status.allocated.is_some() || status.actual.is_some();
    let mut held = if is_known && is_resize_infeasible(pod) { Resources::default() } else { requested() };
    held.raise_to(&Resources::of(status.allocated));
    held.raise_to(&Resources::of(status.actual));
    held
}

/// The requests of `spec.resources`, with a resize counted as for a container.
fn pod_level_requests(pod: &impl PodView) -> Option<ResourceList> {
    let mut requests = view::requests(pod.resources())?.clone();
    let is_infeasible = is_resize_infeasible(pod);

    for (name, request) in &mut requests {
        let reported = [pod.allocated_requests(), pod.actual_requests()];
        let held =
            reported.into_iter().filter_map(|list| list?.get(name)).max_by_key(|text| amount(name, text));
        if let Some(held) = held
            && (is_infeasible || amount(name, held) > amount(name, request))
        {
            request.clone_from(held);
        }
    }
    Some(requests)
}

/// Whether the kubelet reported the pending resize as infeasible.
pub fn is_resize_infeasible(pod: &impl PodView) -> bool {
    condition(pod, "PodResizePending").is_some_and(|pending| pending.reason.as_deref() == Some("Infeasible"))
}

fn aggregate_requests<'a>(
    containers: impl Iterator<Item = ContainerView<'a>>,
    pod_level: Option<&ResourceList>,
    overhead: Option<&ResourceList>,
    requests_of: impl Fn(ContainerView<'a>) -> Resources,
) -> Resources {
    let mut running = Resources::default();
    let mut sidecars = Resources::default();
    let mut init_peak = Resources::default();
    for container in containers {
        let own = requests_of(container);
        match container.role {
            ContainerRole::Regular => running.add(&own),
            ContainerRole::Sidecar => {
                running.add(&own);
                sidecars.add(&own);
                init_peak.raise_to(&sidecars);
            }
            ContainerRole::Init => {
                let mut with_sidecars = sidecars.clone();
                with_sidecars.add(&own);
                init_peak.raise_to(&with_sidecars);
            }
        }
    }
    running.raise_to(&init_peak);

    for (name, text) in pod_level.into_iter().flatten() {
        if is_pod_level(name) {
            *running.amount_mut(name) = amount(name, text);
        }
    }

    running.add(&Resources::of(overhead));
    running
}

/// Whether it is an extended resource, such as `example.com/gpu`.
pub fn is_extended(name: &str) -> bool {
    name.contains('/') && !name.contains("kubernetes.io/") && !name.starts_with("requests.")
}

/// Whether a resource can be requested at pod level.
pub fn is_pod_level(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with("hugepages-")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::partial::PartialPod;

    #[test]
    fn a_pod_level_resize_counts_what_the_pod_still_holds() {
        // Desired, allocated and actual CPUs, why the resize is pending, and the millicores that count.
        let cases = [
            ("1", "3", "2", "", 3000),
            ("1", "1", "2", "", 2000),
            ("9", "2", "2", "Deferred", 9000),
            ("9", "2", "2", "Infeasible", 2000),
        ];
        for (desired, allocated, actual, reason, expected) in cases {
            let pod = json!({
                "spec": {"resources": {"requests": {"cpu": desired}}},
                "status": {
                    "allocatedResources": {"cpu": allocated},
                    "resources": {"requests": {"cpu": actual}},
                    "conditions": [{"type": "PodResizePending", "status": "True", "reason": reason}],
                },
            });
            let partial = PartialPod::from_json(&pod.to_string()).expect("a pod");
            assert_eq!(super::requests(&partial).milli_cpu, expected, "{pod}");
        }
    }
}
