//! Decides whether a name or address in a node's CSR belongs to something else in the cluster. Pure.
//!
//! A node writes its own status, so listing an address there proves nothing. One CA signs for kubelets and the API server,
//! and clients tell them apart by subject alternative names alone.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use api_machinery::names::is_dns1123_subdomain;
use api_machinery::range::Range;
use k8s_openapi::api::core::v1::{Node, Service};

use super::request::ParsedCsr;

/// The names and addresses that are in use.
#[derive(Default)]
pub(super) struct NamesInUse {
    /// Names and addresses of API servers, in the form of [`normalize`].
    pub api_servers: BTreeSet<String>,
    /// The node name of the API server's own machine. A bootstrap token obtains it only from that machine.
    pub server_node: Option<String>,
    /// Names that only the other servers of the cluster have: those of their machines. The same rule applies to them.
    pub peer_servers: BTreeSet<String>,
    pub nodes: Vec<Arc<Node>>,
    /// At least those that have one of the CSR's [`requested_hosts`].
    pub services: Vec<Arc<Service>>,
    pub service_ranges: Vec<Range>,
}

/// One spelling for all that TLS clients treat as the same host.
pub(super) fn normalize(host: &str) -> String {
    let host = host.trim_matches(['[', ']']).trim_end_matches('.');
    match host.parse::<IpAddr>() {
        Ok(address) => address.to_canonical().to_string(),
        Err(_) => host.to_ascii_lowercase(),
    }
}

/// Whether a host is the node's name or among its status addresses.
pub(super) fn is_listed(node: &Node, host: &str) -> bool {
    let host = normalize(host);
    let mut addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    node.metadata.name.as_ref() == Some(&host) || addresses.any(|entry| normalize(&entry.address) == host)
}

/// Whether the node controller has stopped receiving the node's heartbeats.
pub(super) fn is_unreachable(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "Unknown")
}

impl NamesInUse {
    /// Whether this node name is that of an API server's machine.
    pub fn is_server_node(&self, name: &str) -> bool {
        self.server_node.as_deref() == Some(name) || self.peer_servers.contains(name)
    }

    /// Why a serving certificate must not be approved automatically, if so.
    pub fn conflict(&self, node: &str, csr: &ParsedCsr) -> Option<String> {
        for name in &csr.dns_names {
            if let Some(reason) = self.name_conflict(node, name) {
                return Some(format!("{name:?} {reason}"));
            }
        }

        for &address in &csr.addresses {
            if let Some(reason) = self.address_conflict(node, address) {
                return Some(format!("{address} {reason}"));
            }
        }
        None
    }

    fn name_conflict(&self, node: &str, name: &str) -> Option<&'static str> {
        if !is_dns1123_subdomain(name).is_empty() {
            return Some("is not a lowercase DNS name without wildcards");
        }
        if name != node && !name.starts_with(&format!("{node}.")) {
            return Some("is not the node's name, with or without a domain");
        }

        if name == node && self.is_server_node(node) {
            return None;
        }
        if let Ok(address) = name.parse() {
            return self.address_conflict(node, address);
        }

        let labels: Vec<&str> = name.split('.').collect();
        let well_known =
            matches!(labels[..], ["kubernetes"] | ["kubernetes", "default", ..] | [.., "localhost"]);
        if well_known || self.api_servers.contains(name) {
            return Some("is a name of the API server");
        }

        let is_short_name = |service: &Arc<Service>| {
            let parts = [service.metadata.name.as_deref(), service.metadata.namespace.as_deref()];
            labels.iter().copied().map(Some).eq(parts)
        };
        if labels.iter().skip(2).any(|label| *label == "svc") || self.services.iter().any(is_short_name) {
            return Some("is a Service name");
        }

        // No node can take away another's name by listing it.
        if name != node && self.other_nodes(node).any(|other| is_listed(other, name)) {
            return Some("belongs to another node");
        }
        None
    }

    fn address_conflict(&self, node: &str, address: IpAddr) -> Option<&'static str> {
        let address = address.to_canonical();
        let text = address.to_string();
        if address.is_loopback() || address.is_unspecified() || self.api_servers.contains(&text) {
            return Some("is an address of the API server");
        }

        let mut of_services = self.services.iter().flat_map(|service| service_addresses(service));
        if self.service_ranges.iter().any(|range| range.contains(address))
            || of_services.any(|other| other == address)
        {
            return Some("is a Service address");
        }

        if self.other_nodes(node).any(|other| is_listed(other, &text) || pod_cidrs_contain(other, address)) {
            return Some("belongs to another node");
        }
        None
    }

    fn other_nodes(&self, node: &str) -> impl Iterator<Item = &Arc<Node>> {
        self.nodes.iter().filter(move |other| other.metadata.name.as_deref() != Some(node))
    }
}

fn pod_cidrs_contain(node: &Node, address: IpAddr) -> bool {
    let cidrs = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
    cidrs.filter_map(|cidr| cidr.parse::<Range>().ok()).any(|range| range.contains(address))
}

/// The short name and the addresses of a Service, for an index.
pub(super) fn service_hosts(service: &Service) -> Vec<String> {
    let parts =
        [&service.metadata.name, &service.metadata.namespace].map(|part| part.as_deref().unwrap_or_default());
    service_addresses(service).map(|address| address.to_string()).chain([parts.join(".")]).collect()
}

/// The [`service_hosts`] that a CSR would conflict with.
pub(super) fn requested_hosts(csr: &ParsedCsr) -> impl Iterator<Item = String> {
    let addresses = csr.addresses.iter().map(|address| address.to_canonical().to_string());
    csr.dns_names.iter().map(|name| normalize(name)).chain(addresses)
}

/// Cluster IPs and load balancer IPs. External IPs are left out: they are usually nodes' own addresses.
fn service_addresses(service: &Service) -> impl Iterator<Item = IpAddr> {
    let cluster = service.spec.iter().flat_map(|spec| spec.cluster_ips.iter().flatten());
    let balancer = service.status.iter().filter_map(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    let balancer = balancer.flatten().filter_map(|ingress| ingress.ip.as_ref());
    cluster.chain(balancer).filter_map(|address| address.parse().ok())
}
