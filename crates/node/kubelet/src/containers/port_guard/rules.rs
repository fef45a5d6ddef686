//! The nftables tables that keep pods to their own addresses. Pure.
//!
//! Only ports with an owner are checked. So the tables stop no pod that a runtime attaches without this kubelet, such as after a
//! return to an earlier release.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;

use host::network::ip_family::IpFamily;
use host::network::links::{PodBridge, PortOwner};
use host::network::nft::netlink::{Change, ElementChange};
use ipnet::IpNet;

/// The name of the tables, in the families `bridge`, `ip` and `ip6`.
pub(super) const TABLE: &str = "skiff-pod-addresses";
/// The target address of a neighbour advertisement. nft has a name for it only from 1.0.9 on.
const ADVERTISED: &str = "@th,64,128";

/// The kernel's size of a link's name.
const NAME_BYTES: usize = 16;

/// The sets of the `bridge` table, and the types of their elements.
const SETS: [(&str, &str); 5] = [
    ("ports", "ifname"),
    ("macs", "ether_addr"),
    ("own-macs", "ifname . ether_addr"),
    ("own-ip", "ifname . ipv4_addr"),
    ("own-ip6", "ifname . ipv6_addr"),
];

/// An element of one of [`SETS`], as `nft` reads it and in the kernel's encoding.
struct Element {
    set: &'static str,
    text: String,
    key: Vec<u8>,
}

fn elements(port: &str, owner: &PortOwner) -> Vec<Element> {
    let mut name = port.as_bytes().to_vec();
    name.resize(NAME_BYTES, 0);
    let own = |set, text: &dyn Display, value: &[u8]| {
        let mut key = [&name, value].concat();
        // Each part of a concatenation fills whole registers.
        key.resize(key.len().next_multiple_of(4), 0);
        Element { set, text: format!("\"{port}\" . {text}"), key }
    };

    let mut elements = vec![
        Element { set: "ports", text: format!("\"{port}\""), key: name.clone() },
        Element { set: "macs", text: owner.mac.to_string(), key: owner.mac.0.to_vec() },
        own("own-macs", &owner.mac, &owner.mac.0),
    ];
    for address in &owner.addresses {
        elements.push(match address {
            IpAddr::V4(address) => own("own-ip", address, &address.octets()),
            IpAddr::V6(address) => own("own-ip6", address, &address.octets()),
        });
    }
    elements
}

/// What binds a further port. `None` if it has an IPv6 address, whose advertisements need a rule: nft 1.0.2 cannot look them up in a set.
pub(super) fn elements_of_port(port: &str, owner: &PortOwner) -> Option<Vec<ElementChange>> {
    if owner.addresses.iter().any(IpAddr::is_ipv6) {
        return None;
    }

    let add = |Element { set, key, .. }| ElementChange { map: set.to_owned(), key, change: Change::Member };
    Some(elements(port, owner).into_iter().map(add).collect())
}

/// The owners of ports, by the ports' names.
pub(super) type Owners = BTreeMap<String, PortOwner>;

/// Within the node's pod CIDRs, a port may use only its owner's addresses.
pub(super) fn frame_script(bridge: &PodBridge, owners: &Owners) -> String {
    if owners.is_empty() {
        return removal("bridge");
    }

    let mut frames = vec![
        // The receiver would remove tags that hide the addresses from these rules.
        "ether type { 0x8100, 0x88a8 } drop".to_owned(),
        // The bridge would send the other pod's packets to this port.
        "ether saddr @macs iifname . ether saddr != @own-macs drop".to_owned(),
        "icmpv6 type { nd-router-advert, nd-redirect } drop".to_owned(),
    ];
    for family in IpFamily::ALL {
        frames.extend(address_rules(bridge, family));
    }

    let mut adverts = Vec::new();
    for (port, address) in addresses(owners) {
        if let IpAddr::V6(address) = address {
            adverts.push(format!("iifname \"{port}\" {ADVERTISED} {:#x} accept", address.to_bits()));
        }
    }
    adverts.push("drop".to_owned());

    let sets = SETS.map(|(name, key)| format!("set {name} {{ type {key}; }}\n")).concat();
    let chains =
        format!("chain adverts {{\n{}\n}}\nchain frames {{\n{}\n}}\n", adverts.join("\n"), frames.join("\n"));
    replacement("bridge", &(sets + &chains), "iifname @ports jump frames") + &refill_sets(owners)
}

/// Flushing a table leaves its sets as they are.
fn refill_sets(owners: &Owners) -> String {
    let all: Vec<Element> = owners.iter().flat_map(|(port, owner)| elements(port, owner)).collect();
    let mut script = String::new();
    for (set, _) in SETS {
        script += &format!("flush set bridge {TABLE} {set}\n");
        let texts: Vec<&str> =
            all.iter().filter(|element| element.set == set).map(|element| &*element.text).collect();
        if !texts.is_empty() {
            script += &format!("add element bridge {TABLE} {set} {{ {} }}\n", texts.join(", "));
        }
    }
    script
}

fn address_rules(bridge: &PodBridge, family: IpFamily) -> Vec<String> {
    let Some(subnet) = subnet_of(bridge, family) else {
        return vec![format!("{} saddr != {} drop", family.nft(), unrouted_sources(family))];
    };

    let only_own = |field: &str| format!("{field} {subnet} iifname . {field} != @own-{} drop", family.nft());
    match subnet {
        IpNet::V4(_) => vec![only_own("ip saddr"), only_own("arp saddr ip")],
        IpNet::V6(subnet) => {
            let (mask, network) = (subnet.netmask().to_bits(), subnet.network().to_bits());
            let advert = format!(
                "icmpv6 type nd-neighbor-advert {ADVERTISED} & {mask:#x} == {network:#x} jump adverts"
            );
            vec![only_own("ip6 saddr"), advert]
        }
    }
}

/// Any other source must be routed to the bridge, as an administrator does for the clients of a VPN server in a pod.
pub(super) fn packet_script(bridge: &PodBridge, owners: &Owners) -> String {
    let mut script = String::new();
    for subnet in bridge.gateways.iter().map(IpNet::trunc) {
        let family = IpFamily::of(subnet.addr());
        let ip = family.nft();
        let foreign = format!("{ip} saddr != {subnet} {ip} saddr != {}", unrouted_sources(family));
        let rule = format!("iifname \"{}\" {foreign} fib saddr . iif oif missing drop", bridge.name);
        script += &if owners.is_empty() { removal(ip) } else { replacement(ip, "", &rule) };
    }
    script
}

/// Changes nothing, and fails on a kernel whose nftables cannot filter bridges.
pub(super) fn probe_script() -> String {
    let table = format!("bridge {TABLE}-probe");
    format!(
        "add table {table}\nadd chain {table} probe {{ type filter hook prerouting priority 0; }}\ndelete table {table}\n"
    )
}

/// What an interface sends from before it has an address, or only to its link.
fn unrouted_sources(family: IpFamily) -> &'static str {
    family.select("0.0.0.0", "{ ::, fe80::/10 }")
}

fn subnet_of(bridge: &PodBridge, family: IpFamily) -> Option<IpNet> {
    bridge.gateways.iter().find(|gateway| IpFamily::of(gateway.addr()) == family).map(IpNet::trunc)
}

fn addresses(owners: &Owners) -> impl Iterator<Item = (&String, IpAddr)> {
    owners.iter().flat_map(|(port, owner)| owner.addresses.iter().map(move |address| (port, *address)))
}

/// The table is flushed, so that its hook stays registered. That comes before conntrack and `br_netfilter`.
fn replacement(family: &str, declarations: &str, rule: &str) -> String {
    let table = format!("table {family} {TABLE}");
    let hook = "type filter hook prerouting priority -300; policy accept;";
    format!(
        "add {table}\nflush {table}\n{table} {{\n{declarations}chain from-pods {{\n{hook}\n{rule}\n}}\n}}\n"
    )
}

fn removal(family: &str) -> String {
    format!("add table {family} {TABLE}\ndelete table {family} {TABLE}\n")
}
