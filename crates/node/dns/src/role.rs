//! Decides whether this server or another one, such as CoreDNS, gets the queries for a cluster DNS address. Pure.

use std::net::IpAddr;
use std::ops::Deref;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use pod_rules::node_services::has_serving_endpoint;

/// The namespace of the DNS Service and of the ConfigMaps with stub domains.
pub const NAMESPACE: &str = "kube-system";
/// The name of the DNS Service.
pub const SERVICE: &str = "kube-dns";

/// Whether this is the Service that `skiff server` maintains unless it has `--disable coredns`.
pub fn is_built_in(service: &Service) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    service.metadata.namespace.as_deref() == Some(NAMESPACE)
        && service.metadata.name.as_deref() == Some(SERVICE)
        && selector.is_none_or(|selector| selector.is_empty())
}

/// Whether the Service with this address has an endpoint, to which kube-proxy then sends the queries.
pub fn is_replaced(
    address: IpAddr,
    services: &[impl Deref<Target = Service>],
    slices: &[impl Deref<Target = EndpointSlice>],
) -> bool {
    let Some(service) = services.iter().find(|service| has_cluster_ip(service, address)) else {
        return false;
    };

    let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
    slices.iter().map(Deref::deref).any(|slice| {
        let owner =
            slice.metadata.labels.as_ref().and_then(|labels| labels.get("kubernetes.io/service-name"));
        slice.metadata.namespace == service.metadata.namespace
            && owner == service.metadata.name.as_ref()
            && slice.address_type == family
            && has_serving_endpoint(slice)
    })
}

fn has_cluster_ip(service: &Service, address: IpAddr) -> bool {
    let Some(spec) = &service.spec else { return false };
    spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip).any(|text| text.parse() == Ok(address))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_a_serving_endpoint_of_the_address_replaces_this_server() {
        let service: Service = from_value(json!({
            "metadata": {"name": "kube-dns", "namespace": "kube-system"},
            "spec": {"clusterIP": "10.43.0.10", "selector": {"k8s-app": "kube-dns"}},
        }))
        .unwrap();
        assert!(!is_built_in(&service));
        for (address, owner, ready, expected) in [
            ("10.43.0.10", "kube-dns", true, true),
            ("10.43.0.10", "kube-dns", false, false),
            ("10.43.0.10", "other", true, false),
            ("10.43.0.11", "kube-dns", true, false),
        ] {
            let slice: EndpointSlice = from_value(json!({
                "metadata": {"namespace": "kube-system", "labels": {"kubernetes.io/service-name": owner}},
                "addressType": "IPv4", "endpoints": [{"addresses": ["10.42.0.7"], "conditions": {"ready": ready}}],
            }))
            .unwrap();
            assert_eq!(is_replaced(address.parse().unwrap(), &[&service], &[&slice]), expected);
        }
    }
}
