//! The nftables tables that keep pods to their own addresses. Pure.
//!
//! Only ports with an owner are checked. So the tables stop no pod that a runtime attaches without this kubelet, such as after a
//! return to an earlier release.

use std::collections::BTreeMap;
use std::net::IpAddr;

use host::ip_family::IpFamily;
use host::links::{PodBridge, PortOwner};
use ipnet::IpNet;

/// The name of the tables, in the families `bridge`, `ip` and `ip6`.
pub(super) const TABLE: &str = "skiff-pod-addresses";
/// The target address of a neighbour advertisement. nft has a name for it only from 1.0.9 on.
const ADVERTISED: &str = "@th,64,128";

/// The owners of ports, by the ports' names.
pub(super) type Owners = BTreeMap<String, PortOwner>;

/// Within the node's pod CIDRs, a port may use only its owner's addresses.
pub(super) fn frame_script(bridge: &PodBridge, owners: &Owners) -> String {
    if owners.is_empty() {
        return removal("bridge");
    }

    let macs = set_of(owners.values().map(|owner| owner.mac.to_string()));
    let own_macs = set_of(owners.iter().map(|(port, owner)| format!("\"{port}\" . {}", owner.mac)));
    let mut frames = vec![
        // The receiver would remove tags that hide the addresses from these rules.
        "ether type { 0x8100, 0x88a8 } drop".to_owned(),
        // The bridge would send the other pod's packets to this port.
        format!("ether saddr {macs} iifname . ether saddr != {own_macs} drop"),
        "icmpv6 type { nd-router-advert, nd-redirect } drop".to_owned(),
    ];
    for family in IpFamily::ALL {
        frames.extend(address_rules(bridge, owners, family));
    }

    let mut adverts = Vec::new();
    for (port, address) in addresses(owners) {
        if let IpAddr::V6(address) = address {
            adverts.push(format!("iifname \"{port}\" {ADVERTISED} {:#x} accept", address.to_bits()));
        }
    }
    adverts.push("drop".to_owned());

    let ports = set_of(owners.keys().map(|port| format!("\"{port}\"")));
    let chains =
        format!("chain adverts {{\n{}\n}}\nchain frames {{\n{}\n}}\n", adverts.join("\n"), frames.join("\n"));
    replacement("bridge", &chains, &format!("iifname {ports} jump frames"))
}

fn address_rules(bridge: &PodBridge, owners: &Owners, family: IpFamily) -> Vec<String> {
    let Some(subnet) = subnet_of(bridge, family) else {
        return vec![format!("{} saddr != {} drop", family.nft(), unrouted_sources(family))];
    };

    let owned = addresses(owners).filter(|(_, address)| IpFamily::of(*address) == family);
    let pairs: Vec<String> = owned.map(|(port, address)| format!("\"{port}\" . {address}")).collect();
    let only_own = |field: &str| {
        if pairs.is_empty() {
            return format!("{field} {subnet} drop");
        }
        format!("{field} {subnet} iifname . {field} != {} drop", set_of(pairs.iter().cloned()))
    };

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

fn set_of(elements: impl Iterator<Item = String>) -> String {
    format!("{{ {} }}", elements.collect::<Vec<_>>().join(", "))
}

/// The table is flushed, so that its hook stays registered. That comes before conntrack and `br_netfilter`.
fn replacement(family: &str, chains: &str, rule: &str) -> String {
    let table = format!("table {family} {TABLE}");
    let hook = "type filter hook prerouting priority -300; policy accept;";
    format!("add {table}\nflush {table}\n{table} {{\n{chains}chain from-pods {{\n{hook}\n{rule}\n}}\n}}\n")
}

fn removal(family: &str) -> String {
    format!("add table {family} {TABLE}\ndelete table {family} {TABLE}\n")
}
