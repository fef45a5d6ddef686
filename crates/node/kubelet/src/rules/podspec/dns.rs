//! A sandbox's resolver configuration, from the pod's policy, the cluster's servers and the node's own resolver.

use cri::messages::DnsConfig;
use host::network::resolv_conf::{MAX_NAME_SERVERS, ResolvConf, set_option};
use k8s_openapi::api::core::v1::{Pod, PodDNSConfig};

use super::ClusterFacts;
use crate::rules::pod::{namespace, spec};

/// The limits of upstream's `formDNSSearchFitsLimits`.
const MAX_SEARCHES: usize = 32;
const MAX_SEARCH_LIST_CHARS: usize = 2048;
const MAX_DOMAIN_CHARS: usize = 253;

/// The node's resolver configuration. The default is that of `resolvConf: ""`: pods inherit nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resolver {
    /// The name servers for pods on the host network.
    pub servers: Vec<String>,
    /// The name servers for other pods, which cannot reach the host's loopback.
    pub reachable_servers: Vec<String>,
    pub searches: Vec<String>,
    pub options: Vec<String>,
    /// The node resolves names only through a server on the host itself.
    pub is_host_only: bool,
}

impl Resolver {
    pub fn new(file: ResolvConf) -> Self {
        let reachable = file.name_servers.iter().filter(|server| !server.is_host_only());
        let reachable_servers: Vec<String> = reachable.map(ToString::to_string).collect();
        Self {
            servers: file.name_servers.iter().map(ToString::to_string).collect(),
            is_host_only: reachable_servers.is_empty(),
            reachable_servers,
            searches: file.searches,
            options: file.options,
        }
    }

    #[cfg(test)]
    pub fn parse(text: &str) -> Self {
        Self::new(ResolvConf::parse(text))
    }
}

/// The configuration, within the limits of resolvers.
pub fn sandbox_dns(pod: &Pod, cluster: &ClusterFacts, node: &Resolver) -> DnsConfig {
    let mut config = merged_dns_config(pod, cluster, node);
    apply_limits(&mut config);
    config
}

/// The messages of `DNSConfigForming` events: what [`sandbox_dns`] omits.
pub fn dns_warnings(pod: &Pod, cluster: &ClusterFacts, node: &Resolver) -> Vec<String> {
    apply_limits(&mut merged_dns_config(pod, cluster, node))
}

pub fn wants_cluster_dns(pod: &Pod) -> bool {
    match spec(pod).dns_policy.as_deref().unwrap_or("ClusterFirst") {
        "ClusterFirstWithHostNet" => true,
        "ClusterFirst" => !crate::rules::pod::is_host_network(pod),
        _ => false,
    }
}

fn merged_dns_config(pod: &Pod, cluster: &ClusterFacts, node: &Resolver) -> DnsConfig {
    let pod_spec = spec(pod);
    let host_network = pod_spec.host_network.unwrap_or(false);
    let policy = pod_spec.dns_policy.as_deref().unwrap_or("ClusterFirst");
    let mut config = match policy {
        "None" => DnsConfig::default(),
        _ if wants_cluster_dns(pod) && !cluster.dns_servers.is_empty() => {
            cluster_first_config(pod, cluster, node)
        }
        // With an empty configuration, runtimes would copy the host's file after all.
        _ if *node == Resolver::default() => DnsConfig {
            servers: vec!["127.0.0.1".to_owned()],
            searches: vec![".".to_owned()],
            options: Vec::new(),
        },
        _ => DnsConfig {
            servers: if host_network { node.servers.clone() } else { node.reachable_servers.clone() },
            searches: node.searches.clone(),
            options: node.options.clone(),
        },
    };

    if let Some(dns_config) = &pod_spec.dns_config {
        merge_pod_dns_config(&mut config, dns_config);
    }

    if config.servers.is_empty() && node.is_host_only {
        config.servers = fallback_servers(cluster, node, host_network);
    }
    config
}

/// Servers and search domains are appended, and options replace those of the same name; see upstream's `appendDNSConfig`.
fn merge_pod_dns_config(config: &mut DnsConfig, dns_config: &PodDNSConfig) {
    append_unique(&mut config.servers, dns_config.nameservers.iter().flatten());
    append_unique(&mut config.searches, dns_config.searches.iter().flatten());

    for option in dns_config.options.iter().flatten() {
        let name = option.name.as_deref().unwrap_or_default();
        match option.value.as_ref().filter(|value| !value.is_empty()) {
            Some(value) => set_option(&mut config.options, &format!("{name}:{value}")),
            None => set_option(&mut config.options, name),
        }
    }
}

/// The servers for a pod that inherits none, because the node resolves names only on the host itself.
fn fallback_servers(cluster: &ClusterFacts, node: &Resolver, host_network: bool) -> Vec<String> {
    if cluster.dns_servers.is_empty() {
        return if host_network { Vec::new() } else { node.servers.clone() };
    }
    if !host_network {
        // The cluster DNS runs in the host's network namespace, and so can forward to the host's own server.
        return cluster.dns_servers.clone();
    }

    // A file without servers means the host's own, or that DHCP has not written it yet. A pod's copy never changes, but
    // the cluster DNS reads the node's file for every query.
    let mut servers = vec!["127.0.0.1".to_owned()];
    append_unique(&mut servers, &cluster.dns_servers);
    servers
}

fn apply_limits(config: &mut DnsConfig) -> Vec<String> {
    let mut warnings = Vec::new();
    if config.servers.len() > MAX_NAME_SERVERS {
        config.servers.truncate(MAX_NAME_SERVERS);
        warnings.push(format!("Nameserver limits were exceeded; using only: {}", config.servers.join(" ")));
    }

    let count = config.searches.len();
    config.searches.retain(|domain| domain.len() <= MAX_DOMAIN_CHARS);
    config.searches.truncate(MAX_SEARCHES);
    while config.searches.join(" ").len() > MAX_SEARCH_LIST_CHARS {
        config.searches.pop();
    }
    if config.searches.len() < count {
        warnings.push(format!("Search Line limits were exceeded; using only: {}", config.searches.join(" ")));
    }
    warnings
}

fn cluster_first_config(pod: &Pod, cluster: &ClusterFacts, node: &Resolver) -> DnsConfig {
    let domain = &cluster.domain;
    let mut searches = Vec::new();
    if !domain.is_empty() {
        searches = vec![format!("{}.svc.{domain}", namespace(pod)), format!("svc.{domain}"), domain.clone()];
    }
    append_unique(&mut searches, &node.searches);
    DnsConfig { servers: cluster.dns_servers.clone(), searches, options: vec!["ndots:5".to_owned()] }
}

fn append_unique<'a>(list: &mut Vec<String>, more: impl IntoIterator<Item = &'a String>) {
    for item in more {
        if !list.contains(item) {
            list.push(item.clone());
        }
    }
}
