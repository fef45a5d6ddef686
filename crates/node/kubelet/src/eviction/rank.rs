//! Ranks pods for eviction, and builds the eviction message. Pure.

use std::cmp::Reverse;
use std::sync::Arc;

use api_machinery::quantity::{Notation, Quantity};
use host::disk_usage::DiskUsage;
use k8s_openapi::api::core::v1::{Container, Pod};
use small_code::StableSort;

use super::thresholds::MetThreshold;
use crate::pod::{all_containers, name, namespace, spec};
use crate::podspec::quantity;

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
pub(crate) fn rank(resource: &str, candidates: &mut [Candidate]) {
    candidates.stable_sort_by_cached_key(|candidate| {
        let pod = &candidate.pod;
        let priority = spec(pod).priority.unwrap_or(0);
        let who = (namespace(pod).to_owned(), name(pod).to_owned());
        let Some(used) = &candidate.used else {
            // For process IDs the priority decides first, even before unknown usage.
            return ((resource == "pids", false), priority, Reverse(i128::MAX), who);
        };
        let requests = pod_rules::resources::requests(pod);
        let above = |used: u64, request: i64| i128::from(used) - i128::from(request);
        let (over, counts) = match resource {
            "memory" => (above(used.memory, requests.memory), true),
            "ephemeral-storage" => (above(used.disk.bytes, requests.ephemeral_storage), true),
            "inodes" => (above(used.disk.inodes, 0), true),
            // Process IDs cannot be requested.
            _ => (above(used.processes, 0), false),
        };
        ((true, counts && over <= 0), priority, Reverse(over), who)
    });
}

pub(crate) fn message(shortage: &MetThreshold, candidate: &Candidate) -> String {
    let resource = shortage.threshold.signal.resource();
    let mut text = format!("The node was low on resource: {resource}. ");
    let binary = !matches!(resource, "inodes" | "pids");
    let shown = |amount: u64| {
        let notation = if binary { Notation::BinarySi } else { Notation::DecimalSi };
        Quantity::from_units(i64::try_from(amount).unwrap_or(i64::MAX), notation).to_string()
    };
    let threshold = shortage.threshold.amount.of(shortage.observation.whole);
    text.push_str(&format!(
        "Threshold quantity: {}, available: {}. ",
        shown(threshold),
        shown(shortage.observation.available)
    ));
    let pod_level = spec(&candidate.pod).resources.as_ref().and_then(|resources| resources.requests.as_ref());
    if resource == "memory"
        && let Some((request, used)) = quantity(pod_level, resource).zip(candidate.used.as_ref())
    {
        text.push_str(&format!(
            "Pod {} was using {}, request is {request}, has larger consumption of memory. ",
            name(&candidate.pod),
            shown(used.memory)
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
        let request = request(container, resource);
        if i128::from(used) > i128::from(request.units()) {
            text.push_str(&format!(
                "Container {name} was using {}, request is {request}, has larger consumption of {resource}. ",
                shown(used)
            ));
        }
    }
    text
}

fn request(container: &Container, resource: &str) -> Quantity {
    let requests = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    quantity(requests, resource).unwrap_or(Quantity::ZERO)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::thresholds::Observation;
    use super::*;
    use crate::config::eviction::{Amount, Signal, Threshold};
    use crate::pod::{CRITICAL_PRIORITY, is_critical};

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
            rank(resource, &mut all);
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
        let observation = Observation { available: 99 << 20, whole: 1 << 30 };
        let text = message(&MetThreshold { threshold, observation }, &candidate("p", 0, 1024, 3 << 20));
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
        let marked = |value: &str| Pod {
            metadata: serde_json::from_value(json!({"annotations": {"kubernetes.io/config.source": value}}))
                .expect("metadata"),
            ..Pod::default()
        };
        assert!(is_critical(&marked("file")) && !is_critical(&marked("api")));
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
        let text = message(&MetThreshold { threshold, observation: Observation::default() }, &candidate);
        assert!(
            text.ends_with("Pod p was using 3Mi, request is 2Mi, has larger consumption of memory. "),
            "{text}"
        );
    }
}
