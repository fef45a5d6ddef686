//! What admitted pods hold, and what a new pod lacks. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use pod_rules::resource_claims::provides_resource;
use pod_rules::resources::{Resources, allocatable, allowed_pods, is_extended, spec_requests};

use crate::rules::pod::spec;

/// A pod that holds resources and host ports on this node.
pub(crate) struct AdmittedPod {
    pub pod: Arc<Pod>,
    pub requests: Resources,
}

pub(super) struct Shortage {
    pub resource: String,
    pub requested: i64,
    pub used: i64,
    pub capacity: i64,
}

impl Shortage {
    pub fn missing(&self) -> i64 {
        self.requested.saturating_sub(self.capacity.saturating_sub(self.used))
    }
}

pub(super) fn resource_amount(requests: &Resources, resource: &str) -> i64 {
    match resource {
        "pods" => 1,
        "cpu" => requests.milli_cpu,
        "memory" => requests.memory,
        "ephemeral-storage" => requests.ephemeral_storage,
        other => requests.extended.get(other).copied().unwrap_or(0),
    }
}

pub(super) fn insufficient_resources(
    pod: &Pod,
    node: &Node,
    others: &[AdmittedPod],
    devices: &BTreeSet<String>,
) -> Vec<Shortage> {
    let requests = spec_requests(spec(pod));
    let allocatable = allocatable(node);

    // An extended resource that the node does not list is a cluster-level one; see upstream's `removeMissingExtendedResources`.
    let extended = requests.extended.keys().map(String::as_str).filter(|name| {
        let is_listed = allocatable.extended.contains_key(*name) && !devices.contains(*name);
        (!is_extended(name) || is_listed) && !provides_resource(pod, name)
    });

    let mut shortages = Vec::new();
    for resource in ["pods", "cpu", "memory", "ephemeral-storage"].into_iter().chain(extended) {
        let requested = resource_amount(&requests, resource);
        let used = others
            .iter()
            .map(|other| resource_amount(&other.requests, resource))
            .fold(0, i64::saturating_add);
        let capacity =
            if resource == "pods" { allowed_pods(node) } else { resource_amount(&allocatable, resource) };

        let shortage = Shortage { resource: resource.to_owned(), requested, used, capacity };
        if requested > 0 && shortage.missing() > 0 {
            shortages.push(shortage);
        }
    }
    shortages
}
