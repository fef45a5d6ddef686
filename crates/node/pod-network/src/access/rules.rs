//! The nftables table that decides who reaches pods and Services, and what else the host forwards. Pure.
//!
//! It only drops. What it lets pass is still subject to NetworkPolicy and to the host's firewall.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::IpAddr;

use host::network::forwarding::SeparateLinks;
use host::network::ip_family::IpFamily;
use ipnet::IpNet;
use serde_json::Value;

use crate::plan::{DEVICE, Mode, VXLAN_ID, VXLAN_PORT, WIREGUARD_DEVICE};

/// The table's name, in the families `ip` and `ip6`.
pub const TABLE: &str = "skiff-access";
/// Later versions read these sets.
pub(super) const NODES_SET: &str = "nodes";
pub(super) const SERVICES_SET: &str = "services";

/// What a node's flags say about who may reach the cluster's addresses.
#[derive(Clone, Debug, Default)]
pub struct Clients {
    /// The networks that may route to pods and Services.
    pub allowed: Vec<IpNet>,
    /// The families whose pod CIDR is routed outside the cluster. It is open to all, unless `allowed` has that family.
    pub routed: Vec<IpFamily>,
}

/// The parts of the rules that are fixed while the agent runs.
#[derive(Clone, Debug)]
pub struct Settings {
    /// `None` if another CNI plugin provides the network, and so decides who reaches it.
    pub mode: Option<Mode>,
    /// The bridge that pods are attached to.
    pub bridge: &'static str,
    /// The node's own addresses.
    pub addresses: Vec<IpAddr>,
    /// The links that have those, if pod traffic crosses them without encapsulation.
    pub direct_links: Vec<String>,
    /// The cluster's pod CIDRs.
    pub pods: Vec<IpNet>,
    /// The configured Service CIDRs.
    pub services: Vec<IpNet>,
    /// Who is admitted besides pods and nodes.
    pub clients: Clients,
}

impl Settings {
    /// The families that need a table. VXLAN may run over one that no pod has.
    pub(super) fn families(&self) -> Vec<IpFamily> {
        let mut families = self.pod_families();
        families.extend(self.addresses.first().map(|address| IpFamily::of(*address)));
        families.sort_unstable();
        families.dedup();
        families
    }

    pub(super) fn pod_families(&self) -> Vec<IpFamily> {
        self.pods.iter().map(|cidr| IpFamily::of(cidr.addr())).collect()
    }
}

/// The parts that the API and the kernel tell.
#[derive(Clone, Debug, Default)]
pub(super) struct Observed {
    /// The addresses of all nodes.
    pub nodes: BTreeSet<IpAddr>,
    /// Further Service CIDRs.
    pub services: Vec<IpNet>,
    /// Whether there is a VXLAN device, which an earlier backend may have left.
    pub has_vxlan: bool,
    /// Whether an earlier agent has left these rules.
    pub has_table: bool,
    pub separate: SeparateLinks,
}

/// Brings the tables of all families up to date, in one transaction.
pub(super) fn script(settings: &Settings, observed: &Observed) -> String {
    settings.families().into_iter().map(|family| Table { family, settings, observed }.script()).collect()
}

struct Table<'a> {
    family: IpFamily,
    settings: &'a Settings,
    observed: &'a Observed,
}

impl Table<'_> {
    /// The table is flushed rather than replaced, so that its hooks stay registered and no packet slips between two versions.
    fn script(&self) -> String {
        let table = format!("{} {TABLE}", self.family.nft());
        let separation = self.separation_rules();
        if self.settings.mode.is_none() && separation.is_empty() {
            return format!("add table {table}\ndelete table {table}\n");
        }

        let own_addresses = &self.settings.addresses;
        let nodes = self.observed.nodes.iter().chain(own_addresses).copied();
        let nodes: Vec<_> = nodes.filter(|address| IpFamily::of(*address) == self.family).collect();
        let services = self.in_family(&[&self.settings.services[..], &self.observed.services].concat());

        let mut script = format!("add table {table}\nflush table {table}\n");
        for (name, flags, elements) in
            [(NODES_SET, "", set_of(nodes)), (SERVICES_SET, "flags interval; ", set_of(services))]
        {
            script += &format!("add set {table} {name} {{ type {}; {flags}}}\n", self.family.nft_type());
            script += &format!("flush set {table} {name}\n");
            script.extend(elements.map(|elements| format!("add element {table} {name} {elements}\n")));
        }

        script += &format!("table {table} {{\nchain admit {{\n{}\n}}\n", self.admission_rules().join("\n"));
        let [vxlan_in, vxlan_out] = self.vxlan_rules();
        for (name, hook, rules) in [
            // After conntrack, and before kube-proxy translates the address in any of its modes.
            ("to-services", "prerouting priority -150", self.service_rules()),
            ("to-pods", "forward priority -10", self.pod_rules()),
            ("vxlan-in", "input priority -10", vxlan_in),
            // Before masquerading.
            ("vxlan-out", "postrouting priority 0", vxlan_out),
            // After it.
            ("between-networks", "postrouting priority 200", separation),
        ] {
            let rules = rules.join("\n");
            script += &format!("chain {name} {{\ntype filter hook {hook}; policy accept;\n{rules}\n}}\n");
        }
        script + "}\n"
    }

    /// Accepts those who may reach what is not published, and drops the others.
    fn admission_rules(&self) -> Vec<String> {
        let ip = self.family.nft();
        // The node at which a connection enters the pod network has admitted it.
        let mut rules = vec![
            "ct state established,related accept".to_owned(),
            format!(
                r#"iifname {{ "lo", "{}", "{DEVICE}", "{WIREGUARD_DEVICE}" }} accept"#,
                self.settings.bridge
            ),
        ];
        // With WireGuard, nodes come only through the tunnel. Any machine on the link could take a node's address.
        if self.settings.mode != Some(Mode::WireGuard) {
            rules.push(format!("{ip} saddr @{NODES_SET} accept"));
        }

        let mut sources = self.settings.clients.allowed.clone();
        if self.settings.mode.is_some_and(Mode::uses_direct_routes) {
            sources.extend(&self.settings.pods);
        }
        rules.extend(set_of(self.in_family(&sources)).map(|sources| format!("{ip} saddr {sources} accept")));
        rules.push("drop".to_owned());
        rules
    }

    fn service_rules(&self) -> Vec<String> {
        if self.settings.mode.is_none() {
            return Vec::new();
        }

        // Another network of the host may overlap the range. Its address on that link is no Service's.
        vec![format!("{} daddr @{SERVICES_SET} fib daddr . iif type != local jump admit", self.family.nft())]
    }

    fn pod_rules(&self) -> Vec<String> {
        let Settings { mode, bridge, direct_links, clients, .. } = self.settings;
        let is_open = clients.routed.contains(&self.family) && self.in_family(&clients.allowed).is_empty();
        let Some(pods) = self.pods() else { return Vec::new() };
        if mode.is_none() || is_open {
            return Vec::new();
        }

        // Guests on the host's other bridges may use the same addresses among themselves. A translated connection came through
        // a published port, or has been admitted to a Service.
        let links =
            [*bridge, DEVICE, WIREGUARD_DEVICE].into_iter().chain(direct_links.iter().map(String::as_str));
        let links = link_set(links).unwrap_or_default();
        vec![format!("{} daddr {pods} oifname {links} ct status & dnat == 0 jump admit", self.family.nft())]
    }

    /// The rules for packets to this node, and for those that it passes on.
    fn vxlan_rules(&self) -> [Vec<String>; 2] {
        if !self.settings.mode.is_some_and(|mode| mode.uses_vxlan() || self.observed.has_vxlan) {
            return Default::default();
        }

        // The host's own VXLAN devices may share the port, with another VNI.
        let vxlan = format!("udp dport {VXLAN_PORT} @th,96,24 {VXLAN_ID}");
        let ip = self.family.nft();
        [
            vec![
                format!("{vxlan} {ip} saddr != @{NODES_SET} drop"),
                format!("{vxlan} {ip} daddr != @{NODES_SET} drop"),
            ],
            // Masquerading would give a pod's packet the address of a node, and the pod the choice of any inner source.
            vec![format!(
                "{vxlan} {ip} daddr @{NODES_SET} {ip} saddr != @{NODES_SET} ct direction original drop"
            )],
        ]
    }

    /// Keeps the host from routing between the links that it had when Skiff turned forwarding on. Bridged packets have no
    /// incoming link at this hook.
    fn separation_rules(&self) -> Vec<String> {
        let Some(links) = self.observed.separate.get(&self.family) else { return Vec::new() };
        let [sources, destinations] =
            [&links.sources, &links.destinations].map(|names| link_set(names.iter().map(String::as_str)));
        let (Some(sources), Some(destinations), Some(pods)) = (sources, destinations, self.pods()) else {
            return Vec::new();
        };

        let ip = self.family.nft();
        // Skiff's own pods are not on those links, and kube-proxy would masquerade whoever poses as one.
        let from_pods = if self.settings.mode.is_some() { "drop" } else { "accept" };
        vec![
            format!("iifname != {sources} accept"),
            format!("oifname != {destinations} accept"),
            "ct state established,related accept".to_owned(),
            format!("{ip} daddr {pods} accept"),
            "ct status dnat accept".to_owned(),
            format!("ct original {ip} saddr {pods} {from_pods}"),
            // What a rule of the host masquerades is meant to be forwarded. This also covers the outer packets of its tunnels.
            "ct status snat accept".to_owned(),
            "fib saddr type local accept".to_owned(),
            "drop".to_owned(),
        ]
    }

    fn pods(&self) -> Option<String> {
        set_of(self.in_family(&self.settings.pods))
    }

    /// Without overlaps, which nftables refuses.
    fn in_family(&self, networks: &[IpNet]) -> Vec<IpNet> {
        let mut networks = IpNet::aggregate(&networks.to_vec());
        networks.retain(|network| IpFamily::of(network.addr()) == self.family);
        networks
    }
}

/// `None` without elements, since nftables has no empty set.
fn set_of(elements: Vec<impl Display>) -> Option<String> {
    let elements: Vec<String> = elements.iter().map(ToString::to_string).collect();
    if elements.is_empty() { None } else { Some(format!("{{ {} }}", elements.join(", "))) }
}

/// nft cannot quote every name that a link may have.
fn link_set<'a>(names: impl Iterator<Item = &'a str>) -> Option<String> {
    set_of(names.filter(|name| !name.contains(['"', '\\', '*'])).map(|name| format!("\"{name}\"")).collect())
}

/// The elements of a set, in a table as `nft --json` lists it.
pub(super) fn listed_elements(listing: &Value, name: &str) -> Vec<IpNet> {
    let objects = listing["nftables"].as_array().into_iter().flatten();
    let sets = objects.map(|object| &object["set"]).filter(|set| set["name"] == name);
    sets.filter_map(|set| set["elem"].as_array()).flatten().filter_map(parse_element).collect()
}

fn parse_element(element: &Value) -> Option<IpNet> {
    if let Some(address) = element.as_str() {
        return address.parse::<IpAddr>().ok().map(IpNet::from);
    }

    let prefix = &element["prefix"];
    IpNet::new(prefix["addr"].as_str()?.parse().ok()?, prefix["len"].as_u64()?.try_into().ok()?).ok()
}
