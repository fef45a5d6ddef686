//! Resolves a Service to the ready endpoints in its EndpointSlices.
//!
//! The cluster IP is not used, since a control plane without a node has no kube-proxy to translate it.

use std::net::{IpAddr, SocketAddr};

use api_machinery::status::ApiError;
use api_machinery::tunnel::is_dialable;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use super::Destination;
use crate::types::Lookup;
use crate::types::references::node_name;

/// The label that links an EndpointSlice to its Service.
pub const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// One of a Service's ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServicePort<'a> {
    /// By its number.
    Number(u16),
    /// By its name, which is empty where there is only one.
    Name(&'a str),
}

/// Which endpoints may be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    /// Only pods of the Service's namespace, at their own addresses, so that a crafted EndpointSlice cannot redirect
    /// the server.
    Pods,
    /// All endpoints: the administrator who configured the Service vouches for it.
    All,
}

/// A usable endpoint of a Service.
pub(super) struct Replica {
    pub destination: Destination,
    pub backing: Backing,
}

/// What is behind an endpoint, going by the pod that it names. The EndpointSlice may lag behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Backing {
    Pod,
    /// The pod is not ready, is gone, or has another address by now.
    UnreadyPod,
    /// It names no pod of the Service's namespace.
    Address,
}

/// The endpoints of a Service port, those of its primary IP family first. Never empty.
pub(super) async fn resolve_endpoints(
    lookup: &dyn Lookup,
    namespace: &str,
    name: &str,
    port: ServicePort<'_>,
    trust: Trust,
) -> Result<Vec<Destination>, ApiError> {
    let not_found = || ApiError::not_found("", "services", name);
    let service = lookup.get("", "services", namespace, name).await?.ok_or_else(not_found)?;
    if service.str_at("/spec/type") == "ExternalName" {
        return Err(ApiError::service_unavailable("unsupported service type \"ExternalName\""));
    }
    let port_name = match port {
        ServicePort::Name(name) => name,
        ServicePort::Number(number) => port_name(&service, number).ok_or_else(|| {
            ApiError::service_unavailable(format!("no service port {number} found for service {name:?}"))
        })?,
    };

    let found = find_replicas(lookup, namespace, name, port_name, trust).await?;
    if found.is_empty() {
        let message = format!("no endpoints available for service {name:?}");
        return Err(ApiError::service_unavailable(message));
    }

    let prefers_ipv6 = service["spec"]["ipFamilies"][0] == "IPv6";
    let destinations = found.into_iter().map(|replica| replica.destination);
    let (mut primary, secondary): (Vec<_>, Vec<_>) =
        destinations.partition(|endpoint| endpoint.address().is_ipv6() == prefers_ipv6);
    primary.extend(secondary);
    Ok(primary)
}

/// The endpoints that get the traffic of the port with this name.
pub(super) async fn find_replicas(
    lookup: &dyn Lookup,
    namespace: &str,
    name: &str,
    port_name: &str,
    trust: Trust,
) -> Result<Vec<Replica>, ApiError> {
    let mut found = find_endpoints(lookup, namespace, name, port_name, trust, is_ready).await?;
    if found.is_empty() {
        // The cache may lag behind what the caller just wrote.
        lookup.wait_until_fresh().await?;
        found = find_endpoints(lookup, namespace, name, port_name, trust, is_ready).await?;
    }
    // Upstream reaches a webhook through kube-proxy, which falls back to these while the last pods shut down.
    if found.is_empty() && trust == Trust::All {
        found =
            find_endpoints(lookup, namespace, name, port_name, trust, is_serving_while_terminating).await?;
    }
    Ok(found)
}

/// The usable endpoints of the port with this name.
async fn find_endpoints(
    lookup: &dyn Lookup,
    namespace: &str,
    name: &str,
    port: &str,
    trust: Trust,
    is_usable: fn(&Value) -> bool,
) -> Result<Vec<Replica>, ApiError> {
    let slices =
        lookup.list_by_label("discovery.k8s.io", "endpointslices", namespace, SERVICE_NAME, name).await?;

    let mut found = Vec::new();
    for slice in &slices {
        let Some(port) = slice_port(slice, port) else { continue };
        for endpoint in slice.array_field("endpoints").iter().filter(|endpoint| is_usable(endpoint)) {
            found.extend(to_replica(lookup, namespace, endpoint, port, trust).await?);
        }
    }
    Ok(found)
}

/// The name of the TCP port with this number.
pub(super) fn port_name(service: &Value, number: u16) -> Option<&str> {
    let ports = service.array_at("/spec/ports");
    let port = ports.iter().find(|port| is_tcp(port) && port["port"] == number)?;
    Some(port.str_field("name"))
}

fn is_tcp(port: &Value) -> bool {
    matches!(port.str_field("protocol"), "" | "TCP")
}

/// The target port of the Service port with this name.
fn slice_port(slice: &Value, name: &str) -> Option<u16> {
    let port =
        slice.array_field("ports").iter().find(|port| is_tcp(port) && port.str_field("name") == name)?;
    port["port"].as_u64().and_then(|port| u16::try_from(port).ok())
}

/// A missing condition means ready.
fn is_ready(endpoint: &Value) -> bool {
    endpoint.pointer("/conditions/ready").and_then(Value::as_bool) != Some(false)
}

fn is_serving_while_terminating(endpoint: &Value) -> bool {
    let conditions = &endpoint["conditions"];
    conditions["terminating"] == true && conditions["serving"] != false
}

async fn to_replica(
    lookup: &dyn Lookup,
    namespace: &str,
    endpoint: &Value,
    port: u16,
    trust: Trust,
) -> Result<Option<Replica>, ApiError> {
    let Ok(address) = endpoint["addresses"][0].str_or_empty().parse() else { return Ok(None) };
    if !is_dialable(address) {
        return Ok(None);
    }
    let socket = SocketAddr::new(address, port);

    let target_ref = &endpoint["targetRef"];
    let names_pod = target_ref["kind"] == "Pod" && target_ref.str_field("namespace") == namespace;
    let pod =
        if names_pod { lookup.get("", "pods", namespace, target_ref.str_field("name")).await? } else { None };

    // The pod is authoritative about its node.
    let pod = pod.filter(|pod| pod_addresses(pod).any(|own| own == address));
    let destination = match (pod.as_deref().map(node_name), trust) {
        (Some(""), _) | (None, Trust::Pods) => return Ok(None),
        (Some(node), _) => Destination::Pod { node: node.to_owned(), address: socket },
        (None, Trust::All) => Destination::Address(socket),
    };

    let backing = match pod {
        Some(pod) if !is_reported_unready(&pod) => Backing::Pod,
        _ if names_pod => Backing::UnreadyPod,
        _ => Backing::Address,
    };
    Ok(Some(Replica { destination, backing }))
}

fn is_reported_unready(pod: &Value) -> bool {
    let conditions = pod.array_at("/status/conditions");
    conditions.iter().any(|condition| condition["type"] == "Ready" && condition["status"] != "True")
}

/// The addresses that a pod has.
pub fn pod_addresses(pod: &Value) -> impl Iterator<Item = IpAddr> + '_ {
    let status = pod.get("status").unwrap_or(&Value::Null);
    let pod_ips = status.array_field("podIPs").iter().map(|entry| entry.str_field("ip"));
    std::iter::once(status.str_field("podIP")).chain(pod_ips).filter_map(|address| address.parse().ok())
}
