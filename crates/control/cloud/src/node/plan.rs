//! Computes the patches that bring a Node in line with its instance. Pure.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, NodeAddress, Taint};
use serde_json::{Value, json};
use small_code::StableSort;

use crate::provider::{InstanceMetadata, NodeRef, ProviderError};

/// The taint that keeps pods off a node until it is initialized.
pub(crate) const UNINITIALIZED_TAINT: &str = "node.cloudprovider.kubernetes.io/uninitialized";
/// The taint of a node whose instance is stopped.
pub(crate) const SHUTDOWN_TAINT: &str = "node.cloudprovider.kubernetes.io/shutdown";
/// The annotation with the kubelet's `--node-ip`.
const PROVIDED_IP_ANNOTATION: &str = "alpha.kubernetes.io/provided-node-ip";

pub(crate) fn is_uninitialized(node: &Node) -> bool {
    has_taint(node, UNINITIALIZED_TAINT)
}

pub(crate) fn has_taint(node: &Node, key: &str) -> bool {
    taints(node).iter().any(|taint| taint.key == key)
}

pub(crate) fn taints(node: &Node) -> &[Taint] {
    node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default()
}

pub(crate) fn label<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    node.metadata.labels.as_ref()?.get(key).map(String::as_str)
}

pub(crate) fn provider_id(node: &Node) -> Option<&str> {
    node.spec.as_ref()?.provider_id.as_deref().filter(|id| !id.is_empty())
}

pub(crate) fn addresses(node: &Node) -> &[NodeAddress] {
    node.status.as_ref().and_then(|status| status.addresses.as_deref()).unwrap_or_default()
}

pub(crate) fn node_ref(node: &Node) -> NodeRef {
    let pair = |address: &NodeAddress| (address.type_.clone(), address.address.clone());
    NodeRef {
        name: node.metadata.name.clone().unwrap_or_default(),
        provider_id: provider_id(node).map(str::to_owned),
        addresses: addresses(node).iter().map(pair).collect(),
        created: node.metadata.creation_timestamp.as_ref().map(|time| time.0),
    }
}

/// Two merge patches, each only if there is something to change.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    pub(super) status: Option<Value>,
    /// The patch for everything else. It replaces the taints, so it is conditional on the resourceVersion.
    pub(super) node: Option<Value>,
}

pub(super) fn plan(node: &Node, metadata: &InstanceMetadata) -> Result<Plan, ProviderError> {
    let wanted = wanted_addresses(node, &metadata.addresses)?;
    Ok(Plan { status: status_patch(node, &wanted), node: node_patch(node, metadata) })
}

fn status_patch(node: &Node, wanted: &[(String, String)]) -> Option<Value> {
    if wanted.is_empty() || wanted == node_ref(node).addresses {
        return None;
    }

    let list: Vec<Value> =
        wanted.iter().map(|(kind, address)| json!({"type": kind, "address": address})).collect();
    Some(json!({"status": {"addresses": list}}))
}

fn node_patch(node: &Node, metadata: &InstanceMetadata) -> Option<Value> {
    let mut change = json!({});
    if is_uninitialized(node) {
        let others: Vec<_> = taints(node).iter().filter(|taint| taint.key != UNINITIALIZED_TAINT).collect();
        change["spec"]["taints"] = json!(others);
    }
    if provider_id(node).is_none() && !metadata.provider_id.is_empty() {
        change["spec"]["providerID"] = metadata.provider_id.clone().into();
    }

    let labels = missing_labels(node, metadata);
    if !labels.is_empty() {
        change["metadata"]["labels"] = labels.into();
    }
    if change == json!({}) {
        return None;
    }

    change["metadata"]["resourceVersion"] = node.metadata.resource_version.clone().into();
    Some(change)
}

/// The instance's addresses, with the kubelet's `--node-ip` first. As in upstream's `GetNodeAddressesFromNodeIP`, an address
/// that the cloud does not know is an error.
fn wanted_addresses(node: &Node, cloud: &[(String, String)]) -> Result<Vec<(String, String)>, ProviderError> {
    let annotations = node.metadata.annotations.as_ref();
    let mut wanted = cloud.to_vec();
    let annotation = annotations.and_then(|annotations| annotations.get(PROVIDED_IP_ANNOTATION));
    // A dual-stack node has two. Each moves to the front, so the first one is moved last.
    for provided in annotation.into_iter().flat_map(|list| list.rsplit(',')) {
        if !cloud.iter().any(|(_, address)| is_same_ip(address, provided)) {
            let message =
                format!("failed to get node address from cloud provider that matches ip: {provided}");
            return Err(ProviderError::Permanent(message));
        }
        wanted.stable_sort_by_key(|(_, address)| !is_same_ip(address, provided));
    }

    // Like upstream's `updateNodeAddress`, keep the kubelet's host name if the cloud reports none.
    if !wanted.iter().any(|(kind, _)| kind == "Hostname")
        && let Some(hostname) = addresses(node).iter().find(|address| address.type_ == "Hostname")
    {
        wanted.push((hostname.type_.clone(), hostname.address.clone()));
    }
    Ok(wanted)
}

/// An IPv6 address has several spellings.
fn is_same_ip(left: &str, right: &str) -> bool {
    left.parse::<IpAddr>().is_ok_and(|left| right.trim().parse() == Ok(left))
}

/// Each value also gets its deprecated beta label, as in upstream's `getNodeModifiersFromCloudProvider`.
fn missing_labels(node: &Node, metadata: &InstanceMetadata) -> serde_json::Map<String, Value> {
    let known = [
        (["node.kubernetes.io/instance-type", "beta.kubernetes.io/instance-type"], &metadata.instance_type),
        (["topology.kubernetes.io/zone", "failure-domain.beta.kubernetes.io/zone"], &metadata.zone),
        (["topology.kubernetes.io/region", "failure-domain.beta.kubernetes.io/region"], &metadata.region),
    ];

    let mut missing = serde_json::Map::new();
    for (keys, value) in known {
        for key in keys {
            if !value.is_empty() && label(node, key) != Some(value) {
                missing.insert(key.to_owned(), value.clone().into());
            }
        }
    }
    missing
}
