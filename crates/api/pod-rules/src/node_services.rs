//! Rules about the Services that nodes serve on their own addresses: cluster DNS and `servicelb` load balancers.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

/// The Service condition that the `servicelb` controller owns. While it is present, the ingress entries that list ports
/// are node addresses.
pub const SERVICE_LB_CONDITION: &str = "skiff.dev/ServiceLB";

/// Whether an endpoint accepts connections: it is ready, or still serves while it terminates.
pub fn is_serving(endpoint: &Endpoint) -> bool {
    let conditions = endpoint.conditions.as_ref();
    conditions.is_none_or(|conditions| conditions.ready != Some(false) || conditions.serving == Some(true))
}

/// Whether a slice has a serving endpoint. If the Service with the cluster DNS address has one, it gets the queries in
/// place of the node's DNS server.
pub fn has_serving_endpoint(slice: &EndpointSlice) -> bool {
    slice.endpoints.iter().flatten().any(is_serving)
}

/// Whether the `servicelb` controller manages the Service.
pub fn has_service_lb_condition(service: &Service) -> bool {
    let mut conditions = service.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == SERVICE_LB_CONDITION)
}

/// The ingress entries of a Service's status.
pub fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    balancer.and_then(|balancer| balancer.ingress.as_deref()).unwrap_or_default()
}

/// Whether the Service's ingress addresses are node addresses that `servicelb` assigned.
pub fn is_on_node_addresses(service: &Service) -> bool {
    let has_ports = |entry: &LoadBalancerIngress| entry.ports.as_ref().is_some_and(|ports| !ports.is_empty());
    has_service_lb_condition(service) && ingress(service).iter().all(has_ports)
}

/// Whether `servicelb` granted the Service this port on the node with these addresses. A port that was just added to
/// the spec is not granted until it has been checked for conflicts.
pub fn is_granted(service: &Service, node_addresses: &[IpAddr], protocol: &str, port: i32) -> bool {
    ingress(service).iter().any(|entry| {
        let address = entry.ip.as_deref().and_then(|address| address.parse::<IpAddr>().ok());
        let mut ports = entry.ports.iter().flatten();
        address.is_some_and(|address| node_addresses.contains(&address))
            && ports.any(|granted| granted.port == port && granted.protocol == protocol)
    })
}
