//! The downward API: `fieldRef` and `resourceFieldRef`.

use std::fmt::Write;

use api_machinery::field::go_quote;
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Pod, ResourceFieldSelector};

use super::{ConfigError, NodeResources, quantity};
use crate::rules::pod::{all_containers, name, namespace, spec, uid};

#[derive(Debug, Clone, Copy)]
pub struct Downward<'a> {
    pub pod: &'a Pod,
    pub pod_ips: &'a [String],
    pub host_ips: &'a [String],
    /// Its node's allocatable resources.
    pub node: &'a NodeResources,
}

/// The value of a `fieldRef`.
/// Errors: the field path is not supported.
pub fn field_ref_value(source: &Downward<'_>, path: &str) -> Result<String, ConfigError> {
    let pod = source.pod;
    let first = |list: &[String]| list.first().cloned().unwrap_or_default();
    if let Some((map, key)) = split_subscript(path) {
        let map = if map == "metadata.labels" { &pod.metadata.labels } else { &pod.metadata.annotations };
        return Ok(map.as_ref().and_then(|map| map.get(key)).cloned().unwrap_or_default());
    }

    Ok(match path {
        "metadata.name" => name(pod).to_owned(),
        "metadata.namespace" => namespace(pod).to_owned(),
        "metadata.uid" => uid(pod).to_owned(),
        "metadata.labels" => format_map(pod.metadata.labels.as_ref()),
        "metadata.annotations" => format_map(pod.metadata.annotations.as_ref()),
        "spec.nodeName" => spec(pod).node_name.clone().unwrap_or_default(),
        "spec.serviceAccountName" => spec(pod).service_account_name.clone().unwrap_or_default(),
        "status.hostIP" => first(source.host_ips),
        "status.hostIPs" => source.host_ips.join(","),
        "status.podIP" => first(source.pod_ips),
        "status.podIPs" => source.pod_ips.join(","),
        _ => return Err(ConfigError::new(format!("unsupported fieldPath: {path}"))),
    })
}

fn split_subscript(path: &str) -> Option<(&str, &str)> {
    let (map, rest) = path.split_once("['")?;
    let key = rest.strip_suffix("']")?;
    matches!(map, "metadata.labels" | "metadata.annotations").then_some((map, key))
}

/// `key="value"` lines, as downward volumes have them.
fn format_map(map: Option<&std::collections::BTreeMap<String, String>>) -> String {
    let mut text = String::new();
    for (position, (key, value)) in map.into_iter().flatten().enumerate() {
        let separator = if position == 0 { "" } else { "\n" };
        write!(text, "{separator}{key}={}", go_quote(value)).expect("writing to a string");
    }
    text
}

/// The value of a `resourceFieldRef`. `default_container` applies if the selector names none.
/// Errors: the container or the resource does not exist.
pub fn resource_field(
    source: &Downward<'_>,
    default_container: &str,
    selector: &ResourceFieldSelector,
) -> Result<String, ConfigError> {
    let container_name =
        selector.container_name.as_deref().filter(|name| !name.is_empty()).unwrap_or(default_container);
    let Some(container) = all_containers(source.pod).find(|container| container.name == container_name)
    else {
        return Err(ConfigError::new(format!("container {container_name} not found")));
    };

    let unsupported = || ConfigError::new(format!("unsupported container resource : {}", selector.resource));
    let (list, resource) = selector.resource.split_once('.').ok_or_else(unsupported)?;
    let resources = container.resources.clone().unwrap_or_default();
    // A limit of zero is none, as in upstream's `MergeContainerResourceLimits`.
    let is_limit = |limit: &Quantity| limit.nanos() != 0 || resource.starts_with("hugepages-");
    let amount = match list {
        "limits" => quantity(resources.limits.as_ref(), resource)
            .filter(is_limit)
            .or_else(|| quantity(spec(source.pod).resources.as_ref()?.limits.as_ref(), resource))
            .filter(is_limit)
            .or_else(|| node_allocatable(source.node, resource))
            .ok_or_else(unsupported)?,
        "requests" => quantity(resources.requests.as_ref(), resource).unwrap_or(Quantity::ZERO),
        _ => return Err(unsupported()),
    };

    let divisor = match selector.divisor.as_ref().map(|divisor| Quantity::parse(&divisor.0)) {
        Some(Ok(divisor)) if divisor.nanos() != 0 => divisor.nanos(),
        _ => Quantity::from_millis(1000).nanos(),
    };
    // Rounded up, as in upstream's `ExtractContainerResourceValue`: a limit of 100m CPU is one CPU.
    Ok(((amount.nanos() + divisor - 1) / divisor).to_string())
}

/// A missing limit defaults to the node's allocatable amount.
fn node_allocatable(node: &NodeResources, resource: &str) -> Option<Quantity> {
    let millis = match resource {
        "cpu" => node.cpu_millis,
        "memory" => node.memory.checked_mul(1000)?,
        "ephemeral-storage" => node.ephemeral_storage.checked_mul(1000)?,
        _ if resource.starts_with("hugepages-") => 0,
        _ => return None,
    };
    Some(Quantity::from_millis(millis))
}
