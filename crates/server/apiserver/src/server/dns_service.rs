//! The built-in Service of the cluster DNS, and what a starting server does about it. Pure.
//!
//! It has no selector: the DNS server of each node serves its addresses.

use std::net::IpAddr;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use crate::server::config::Config;

/// The Service's namespace.
pub(crate) const NAMESPACE: &str = "kube-system";
/// The Service's name.
pub(crate) const NAME: &str = "kube-dns";

/// Service proxies leave a Service with this label alone.
const PROXY_LABEL: &str = "service.kubernetes.io/service-proxy-name";
const PROXY_NAME: &str = "skiff-dns";

/// The action that a starting server takes on the DNS Service.
#[derive(Debug, PartialEq)]
pub(crate) struct Plan {
    /// Delete the stored Service first: Skiff created it, and DNS is now disabled or has other addresses.
    pub delete: bool,
    /// The Service to maintain.
    pub wanted: Option<Value>,
}

/// Decides from the stored Services and EndpointSlices.
pub(crate) fn plan(config: &Config, services: &[&Value], slices: &[&Value]) -> Plan {
    let is_named = |service: &&Value| meta::namespace(service) == NAMESPACE && meta::name(service) == NAME;
    let stored = services.iter().copied().find(is_named).filter(|service| is_unchanged(service, slices));
    let addresses = &config.dns_addresses;
    if addresses.is_empty() || !config.dns_service {
        return Plan { delete: !addresses.is_empty() && stored.is_some(), wanted: None };
    }

    let mut others = services.iter().copied().filter(|service| !is_named(service));
    if let Some(other) = others.find(|service| cluster_ips(service).iter().any(|ip| addresses.contains(ip))) {
        let namespace = meta::namespace(other);
        let name = meta::name(other);
        tracing::warn!(
            "the Service {namespace}/{name} has the cluster DNS address; not creating {NAMESPACE}/{NAME}"
        );
        return Plan { delete: false, wanted: None };
    }

    let can_create = addresses.iter().all(|address| is_in_service_range(config, *address));
    let has_moved = stored.is_some_and(|service| cluster_ips(service) != *addresses);
    Plan { delete: has_moved && can_create, wanted: Some(service(addresses)) }
}

fn is_in_service_range(config: &Config, address: IpAddr) -> bool {
    config.service_cidr.contains(address)
        || config.secondary_service_cidr.is_some_and(|range| range.contains(address))
}

/// The merge patch that adds or removes the label which keeps another program's service proxy away, if one is needed.
///
/// Such a proxy rejects the connections to a Service without endpoints; Cilium does even beside kube-proxy. Once another DNS
/// server is behind the Service, every proxy has to serve it.
pub(crate) fn proxy_label_patch(has_other_proxy: bool, service: &Value, slices: &[&Value]) -> Option<Value> {
    let is_wanted = has_other_proxy && !has_backends(service, slices);
    let value = match meta::label(service, PROXY_LABEL) {
        None if is_wanted => json!(PROXY_NAME),
        Some(PROXY_NAME) if !is_wanted => Value::Null,
        _ => return None,
    };

    let version = &service["metadata"]["resourceVersion"];
    Some(json!({"metadata": {"resourceVersion": version, "labels": {PROXY_LABEL: value}}}))
}

fn is_empty(map: &Value) -> bool {
    map.as_object().is_none_or(serde_json::Map::is_empty)
}

fn has_backends(service: &Value, slices: &[&Value]) -> bool {
    let has_slice = slices.iter().any(|slice| {
        meta::namespace(slice) == NAMESPACE
            && slice["metadata"]["labels"]["kubernetes.io/service-name"] == NAME
    });
    has_slice || !is_empty(&service["spec"]["selector"])
}

/// Whether the Service is as a server created it, and so not that of another DNS server.
fn is_unchanged(service: &Value, slices: &[&Value]) -> bool {
    let mut own_labels = labels();
    if meta::label(service, PROXY_LABEL) == Some(PROXY_NAME) {
        own_labels[PROXY_LABEL] = json!(PROXY_NAME);
    }
    service["metadata"]["labels"] == own_labels
        && is_empty(&service["metadata"]["annotations"])
        && !has_backends(service, slices)
}

fn cluster_ips(service: &Value) -> Vec<IpAddr> {
    let listed = service.array_at("/spec/clusterIPs").iter();
    listed.filter_map(|address| address.as_str()?.parse().ok()).collect()
}

fn labels() -> Value {
    json!({"k8s-app": "kube-dns", "kubernetes.io/cluster-service": "true", "kubernetes.io/name": "CoreDNS"})
}

fn service(addresses: &[IpAddr]) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": labels()},
        "spec": {
            "type": "ClusterIP", "clusterIP": addresses.first(), "clusterIPs": addresses,
            "ipFamilyPolicy": if addresses.len() > 1 { "RequireDualStack" } else { "SingleStack" },
            "ports": [
                {"name": "dns", "port": 53, "protocol": "UDP", "targetPort": 53},
                {"name": "dns-tcp", "port": 53, "protocol": "TCP", "targetPort": 53},
            ],
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_own_service_is_deleted() {
        let enabled = Config::default();
        let disabled = Config { dns_service: false, ..Config::default() };
        let ours = service(&enabled.dns_addresses);
        let moved = service(&[IpAddr::from([10, 43, 0, 53])]);
        let mut coredns = ours.clone();
        let mut renamed = ours.clone();
        coredns["spec"]["selector"] = json!({"k8s-app": "kube-dns"});
        renamed["metadata"]["name"] = json!("coredns");
        for (config, stored, expected) in [
            (&enabled, &ours, (false, true)),
            (&enabled, &moved, (true, true)),
            (&enabled, &renamed, (false, false)),
            (&disabled, &ours, (true, false)),
            (&disabled, &coredns, (false, false)),
        ] {
            let found = plan(config, &[stored], &[]);
            assert_eq!((found.delete, found.wanted.is_some()), expected, "{stored}");
        }
        let slice =
            json!({"metadata": {"namespace": NAMESPACE, "labels": {"kubernetes.io/service-name": NAME}}});
        assert!(!plan(&disabled, &[&ours], &[&slice]).delete);

        let mut labelled = ours.clone();
        labelled["metadata"]["labels"][PROXY_LABEL] = json!(PROXY_NAME);
        assert!(plan(&disabled, &[&labelled], &[]).delete);
    }
}
