//! Ranks pods for eviction, and builds the eviction message. Pure.

use std::cmp::Reverse;
use std::sync::Arc;

use api_machinery::quantity::{Notation, Quantity};
use host::files::disk_usage::DiskUsage;
use k8s_openapi::api::core::v1::{Container, Pod};
use small_code::StableSort;

use super::thresholds::MetThreshold;
use crate::rules::pod::{all_containers, name, namespace, spec};
use crate::rules::podspec::quantity;

#[derive(Debug, Clone, Default)]
pub(crate) struct PodUsage {
    pub memory: u64,
    /// On the file system that is under pressure.
    pub disk: DiskUsage,
    pub processes: u64,
    pub containers: Vec<ContainerUsage>,
}

/// In bytes.
#[derive(Debug, Clone)]
pub(crate) struct ContainerUsage {
    pub name: String,
    pub memory: u64,
    pub disk: u64,
}

#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    pub pod: Arc<Pod>,
    /// `None` if unknown; such a pod is evicted first.
    pub used: Option<PodUsage>,
}

/// Sorts into eviction order: usage above requests first, then lower priority, then the larger excess.
/// See upstream's `rankMemoryPressure`, `rankDiskPressureFunc` and `rankPIDPressure`.
pub(crate) fn rank_for_eviction(resource: &str, candidates: &mut [Candidate]) {
    candidates.stable_sort_by_cached_key(|candidate| eviction_order(resource, candidate));
}

/// Compared field by field. The smallest is evicted first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EvictionOrder {
    tier: Tier,
    priority: i32,
    excess: Reverse<i128>,
    namespace: String,
    name: String,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Tier {
    UnknownUsage,
    ExceedsRequests,
    WithinRequests,
}

fn eviction_order(resource: &str, candidate: &Candidate) -> EvictionOrder {
    let pod = &candidate.pod;
    let excess = candidate.used.as_ref().map(|used| usage_above_request(resource, pod, used));
    let tier = match excess {
        // Process IDs cannot be requested, so the priority decides first, even before unknown usage.
        _ if resource == "pids" => Tier::ExceedsRequests,
        None => Tier::UnknownUsage,
        Some(1..) => Tier::ExceedsRequests,
        Some(_) => Tier::WithinRequests,
    };

    EvictionOrder {
        tier,
        priority: spec(pod).priority.unwrap_or(0),
        excess: Reverse(excess.unwrap_or(i128::MAX)),
        namespace: namespace(pod).to_owned(),
        name: name(pod).to_owned(),
    }
}

fn usage_above_request(resource: &str, pod: &Pod, used: &PodUsage) -> i128 {
    let requests = pod_rules::resources::requests(pod);
    match resource {
        "memory" => i128::from(used.memory) - i128::from(requests.memory),
        "ephemeral-storage" => i128::from(used.disk.bytes) - i128::from(requests.ephemeral_storage),
        "inodes" => i128::from(used.disk.inodes),
        _ => i128::from(used.processes),
    }
}

/// The text of upstream's `evictionMessage`, with its trailing space.
pub(crate) fn eviction_message(shortage: &MetThreshold, candidate: &Candidate) -> String {
    let resource = shortage.threshold.signal.resource();
    let mut text = format!("The node was low on resource: {resource}. ");

    let is_bytes = !matches!(resource, "inodes" | "pids");
    let format_amount = |amount: u64| {
        let notation = if is_bytes { Notation::BinarySi } else { Notation::DecimalSi };
        Quantity::from_units(i64::try_from(amount).unwrap_or(i64::MAX), notation).to_string()
    };

    let threshold = shortage.threshold.amount.resolve(shortage.observation.capacity);
    text.push_str(&format!(
        "Threshold quantity: {}, available: {}. ",
        format_amount(threshold),
        format_amount(shortage.observation.available)
    ));

    let pod_level = spec(&candidate.pod).resources.as_ref().and_then(|resources| resources.requests.as_ref());
    if resource == "memory"
        && let Some(request) = quantity(pod_level, resource)
        && let Some(used) = &candidate.used
    {
        text.push_str(&format!(
            "Pod {} was using {}, request is {request}, has larger consumption of memory. ",
            name(&candidate.pod),
            format_amount(used.memory)
        ));
    }

    for ContainerUsage { name, memory, disk } in candidate.used.iter().flat_map(|used| &used.containers) {
        let used = match resource {
            "memory" => *memory,
            "ephemeral-storage" => *disk,
            _ => continue,
        };
        let Some(container) = all_containers(&candidate.pod).find(|container| container.name == *name) else {
            continue;
        };

        let request = container_request(container, resource);
        if i128::from(used) > i128::from(request.units()) {
            text.push_str(&format!(
                "Container {name} was using {}, request is {request}, has larger consumption of {resource}. ",
                format_amount(used)
            ));
        }
    }
    text
}

fn container_request(container: &Container, resource: &str) -> Quantity {
    let requests = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    quantity(requests, resource).unwrap_or(Quantity::ZERO)
}

#[cfg(test)]
mod tests {
    use pod_rules::eviction::{Amount, Signal, Threshold};
    use serde_json::json;

    use super::super::thresholds::Observation;
    use super::*;
    use crate::rules::pod::{CRITICAL_PRIORITY, is_critical};

    fn candidate(name: &str, priority: i32, request: u64, memory: u64) -> Candidate {
        let requests = json!({"memory": request.to_string(), "ephemeral-storage": request.to_string()});
        let pod = json!({
            "metadata": {"name": name, "namespace": "n"},
            "spec": {"priority": priority, "containers": [{"name": "c", "resources": {"requests": requests}}]},
        });
        let used = PodUsage {
            memory,
            disk: DiskUsage { bytes: memory, inodes: 1000_u64.saturating_sub(memory) },
            processes: memory,
            containers: vec![ContainerUsage { name: "c".to_owned(), memory, disk: memory }],
        };
        Candidate { pod: Arc::new(serde_json::from_value(pod).expect("a pod")), used: Some(used) }
    }

    #[test]
    fn pods_are_ranked_by_excess_usage_and_priority() {
        let mut all = vec![
            candidate("modest", 0, 500, 400),
            candidate("important", 100, 100, 900),
            candidate("greedy", 0, 100, 300),
            candidate("greediest", 0, 100, 500),
            candidate("unimportant", -5, 100, 101),
            candidate("unknown", 1000, 0, 0),
        ];
        all[5].used = None;
        let expected = [
            ("memory", "unknown unimportant greediest greedy important modest"),
            ("ephemeral-storage", "unknown unimportant greediest greedy important modest"),
            ("inodes", "unknown unimportant greedy modest greediest important"),
            ("pids", "unimportant greediest modest greedy important unknown"),
        ];
        for (resource, order) in expected {
            rank_for_eviction(resource, &mut all);
            let names: Vec<_> = all.iter().map(|candidate| name(&candidate.pod)).collect();
            assert_eq!(names.join(" "), order, "{resource}");
        }
    }

    #[test]
    fn the_message_names_the_resource_and_its_consumers() {
        let threshold = Threshold {
            signal: Signal::MemoryAvailable,
            amount: Amount::Units(100 << 20),
            grace: None,
            reclaim: Amount::Units(0),
        };
        let observation = Observation { available: 99 << 20, capacity: 1 << 30 };
        let text =
            eviction_message(&MetThreshold { threshold, observation }, &candidate("p", 0, 1024, 3 << 20));
        assert_eq!(
            text,
            "The node was low on resource: memory. Threshold quantity: 100Mi, available: 99Mi. \
             Container c was using 3Mi, request is 1024, has larger consumption of memory. "
        );
    }

    #[test]
    fn critical_pods_are_not_evicted() {
        assert!(!is_critical(&candidate("p", 1_000_000_000, 0, 0).pod));
        assert!(is_critical(&candidate("p", CRITICAL_PRIORITY, 0, 0).pod));
        let marked = |key: &str| Pod {
            metadata: serde_json::from_value(json!({"annotations": {key: "file"}})).expect("metadata"),
            ..Pod::default()
        };
        assert!(is_critical(&marked("kubernetes.io/config.mirror")));
        assert!(!is_critical(&marked("kubernetes.io/config.source")), "any user can write it");
    }

    #[test]
    fn the_message_names_a_pod_level_request() {
        let mut candidate = candidate("p", 0, 8 << 20, 3 << 20);
        let spec = Arc::make_mut(&mut candidate.pod).spec.get_or_insert_default();
        spec.resources = serde_json::from_value(json!({"requests": {"memory": "2Mi"}})).expect("resources");
        let threshold = Threshold {
            signal: Signal::MemoryAvailable,
            amount: Amount::Units(1),
            grace: None,
            reclaim: Amount::Units(0),
        };
        let text =
            eviction_message(&MetThreshold { threshold, observation: Observation::default() }, &candidate);
        assert!(
            text.ends_with("Pod p was using 3Mi, request is 2Mi, has larger consumption of memory. "),
            "{text}"
        );
    }
}
