//! Finds the old cluster's network settings. The API has no field for most of them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use api_machinery::meta;
use api_machinery::range::Range;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::arguments::{self, Argument};
use crate::copy::Objects;

/// The backend that encrypts the traffic between pods.
pub(crate) const WIREGUARD: &str = "wireguard-native";

/// The flags that need not be given.
const DEFAULTS: [(&str, &str); 5] = [
    ("service-node-port-range", "30000-32767"),
    ("cluster-cidr", "10.42.0.0/16"),
    ("service-cidr", "10.43.0.0/16"),
    ("cluster-dns", "10.43.0.10"),
    ("cluster-domain", "cluster.local"),
];

/// The values of `cluster-cidr` and `service-cidr`, as far as the cluster has addresses from them.
pub fn cidrs(objects: &Objects) -> BTreeMap<String, String> {
    let arguments = arguments::of_servers(objects);

    let pods = configured_ranges(&arguments, "cluster-cidr").unwrap_or_else(|| {
        let ranges = objects.list("nodes").flat_map(|node| strings(&node, "/spec/podCIDRs"));
        enclosing_ranges(ranges.collect(), 56)
    });

    // Kubernetes has ServiceCIDRs since 1.33.
    let declared = objects.get("servicecidrs.networking.k8s.io", "", "kubernetes");
    let declared = declared.map(|range| strings(&range, "/spec/cidrs").join(","));
    let services = declared
        .or_else(|| configured_ranges(&arguments, "service-cidr"))
        .or_else(|| configured_ranges(&arguments, "service-cluster-ip-range"));
    let services = services.unwrap_or_else(|| {
        // The API server's Service is of the primary family, which comes first.
        let all =
            objects.get("services", "default", "kubernetes").into_iter().chain(objects.list("services"));
        enclosing_ranges(all.flat_map(|service| strings(&service, "/spec/clusterIPs")).collect(), 112)
    });

    let mut cidrs = BTreeMap::new();
    for (name, value) in [("cluster-cidr", pods), ("service-cidr", services)] {
        if !value.is_empty() {
            cidrs.insert(name.to_owned(), value);
        }
    }
    cidrs
}

/// A dual-stack cluster has its two ranges in one value, or repeats the flag. Each server repeats them again.
fn configured_ranges(arguments: &[Argument], flag: &str) -> Option<String> {
    let mut ranges: Vec<&str> = Vec::new();
    for argument in arguments.iter().filter(|argument| argument.name == flag) {
        for range in argument.value.split(',') {
            range.parse::<Range>().ok()?;
            match ranges.iter_mut().find(|known| known.contains(':') == range.contains(':')) {
                Some(same_family) => *same_family = range,
                None => ranges.push(range),
            }
        }
    }
    if ranges.is_empty() { None } else { Some(ranges.join(",")) }
}

/// The flags with which a server continues the old cluster's network.
pub(crate) fn flags(objects: &Objects, cidrs: &BTreeMap<String, String>) -> Vec<Argument> {
    let mut flags = Vec::from_iter(cidrs.iter().map(|(name, value)| Argument::new(name, value)));
    if let Some(dns) = objects.get("services", "kube-system", "kube-dns") {
        flags.push(Argument::new("cluster-dns", &strings(&dns, "/spec/clusterIPs").join(",")));
    }
    if let Some(domain) = cluster_domain(objects) {
        flags.push(Argument::new("cluster-domain", &domain));
    }

    let ports = node_ports(objects);
    flags.push(Argument::new("service-node-port-range", &format!("{}-{}", ports.start(), ports.end())));
    if let Some(backend) = backend(objects) {
        flags.push(Argument::new("flannel-backend", backend));
    }

    flags.retain(|flag| !DEFAULTS.contains(&(&flag.name, &flag.value)));
    flags
}

/// The first zone of CoreDNS's `kubernetes` plugin.
pub(crate) fn cluster_domain(objects: &Objects) -> Option<String> {
    let coredns = objects.get("configmaps", "kube-system", "coredns")?;
    let zones =
        coredns.str_at("/data/Corefile").lines().find_map(|line| line.trim().strip_prefix("kubernetes "))?;
    settings::cluster::parse_domain(zones.split(' ').next()?).ok()
}

/// The value of `--flannel-backend`, unless the default will do.
pub(crate) fn backend(objects: &Objects) -> Option<&'static str> {
    let arguments = arguments::of_servers(objects);
    let has_plugin = objects.list("daemonsets.apps").any(|set| installs_cni_plugin(&set));
    let has_wireguard_node = objects
        .list("nodes")
        .any(|node| meta::annotation(&node, "flannel.alpha.coreos.com/backend-type") == Some("wireguard"));

    match arguments::value(&arguments, "flannel-backend") {
        Some("ipsec" | "wireguard" | WIREGUARD) => Some(WIREGUARD),
        Some("none") => Some("none"),
        _ if has_plugin => Some("none"),
        Some("host-gw") => Some("host-gw"),
        None if has_wireguard_node => Some(WIREGUARD),
        _ => None,
    }
}

/// The default range of node ports, widened to include those in use.
pub fn node_ports(objects: &Objects) -> RangeInclusive<u16> {
    let mut range = 30000..=32767;
    for service in objects.list("services") {
        let ports = service.array_at("/spec/ports").iter();
        for port in ports.filter_map(|port| u16::try_from(port["nodePort"].as_u64()?).ok()) {
            range = port.min(*range.start())..=port.max(*range.end());
        }
    }
    range
}

fn installs_cni_plugin(daemon_set: &Value) -> bool {
    let plugins = [
        "antrea-agent",
        "aws-node",
        "calico-node",
        "canal",
        "cilium",
        "kindnet",
        "kube-flannel-ds",
        "weave-net",
    ];
    plugins.contains(&meta::name(daemon_set))
}

fn strings(object: &Value, pointer: &str) -> Vec<String> {
    object.array_at(pointer).iter().map(|value| value.str_or_empty().to_owned()).collect()
}

/// For each family, the range of the usual size around these addresses or CIDRs, or a larger one if that is too small.
fn enclosing_ranges(texts: Vec<String>, usual_ipv6_prefix: u8) -> String {
    let addresses: Vec<IpAddr> =
        texts.iter().filter_map(|text| text.split('/').next()?.parse().ok()).collect();
    let is_ipv4_first = addresses.first().is_some_and(IpAddr::is_ipv4);

    let mut ranges = Vec::new();
    for is_ipv4 in [is_ipv4_first, !is_ipv4_first] {
        let family = Vec::from_iter(addresses.iter().filter(|address| address.is_ipv4() == is_ipv4));
        let Some(first) = family.first() else { continue };

        let usual = if is_ipv4 { 16 } else { usual_ipv6_prefix };
        let mut candidates =
            (0..=usual).rev().filter_map(|prefix| format!("{first}/{prefix}").parse::<Range>().ok());
        let enclosing = candidates.find(|range| family.iter().all(|address| range.contains(**address)));
        ranges.extend(enclosing.map(|range| range.to_string()));
    }
    ranges.join(",")
}
