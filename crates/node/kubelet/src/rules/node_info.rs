//! Facts about the node and the cluster that are fixed once the container runtime has responded.

use k8s_openapi::api::core::v1::Pod;

use crate::rules::lifecycle::{NodeFacts, RuntimePod};
use crate::rules::pod::is_host_network;
use crate::rules::podspec::{ClusterFacts, Downward, NodeResources};

/// Read-only input to pod statuses, container configurations and the downward API.
pub(crate) struct NodeInfo {
    pub facts: NodeFacts,
    pub cluster: ClusterFacts,
    pub resources: NodeResources,
}

impl NodeInfo {
    /// The pod's IP addresses: the node's with `hostNetwork`, otherwise those of its ready sandbox.
    pub fn pod_ips(&self, pod: &Pod, runtime: &RuntimePod) -> Vec<String> {
        if is_host_network(pod) {
            return self.facts.addresses.clone();
        }
        runtime
            .ready_sandbox()
            .map(|sandbox| crate::rules::pod_ips::order_pod_ips(&sandbox.ips, &self.facts.addresses))
            .unwrap_or_default()
    }

    pub fn downward<'a>(&'a self, pod: &'a Pod, pod_ips: &'a [String]) -> Downward<'a> {
        Downward { pod, pod_ips, host_ips: &self.facts.addresses, node: &self.resources }
    }
}
