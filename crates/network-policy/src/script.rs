//! Renders a plan as an nftables script. Pure. Only addresses, numbers and digests are written, never text from objects.
//!
//! The chains are fixed and the sets anonymous, so one `flush table` replaces everything while the hooks stay registered.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::Ipv4Addr;

use crate::intervals::Intervals;
use crate::plan::{Filter, MAX_COMBINATIONS, Plan, Traffic};
use crate::policy::Direction;

/// Name of the table, in the `inet` family.
pub const TABLE: &str = "skiff-network-policy";
/// No packet enters this chain. It records which pod the rules assume at each address; the suffix is the format version.
pub(crate) const OWNERS_CHAIN: &str = "pods-v1";

/// Pod identities by address.
pub(crate) type AddressOwners = BTreeMap<Ipv4Addr, String>;

const ESTABLISHED: &str = "ct state established,related accept";
const NEIGHBOR_DISCOVERY: &str = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept";

fn set(elements: impl Iterator<Item = impl Display>) -> String {
    format!("{{ {} }}", elements.map(|element| element.to_string()).collect::<Vec<_>>().join(", "))
}

fn interval<T: Display + From<u32>>((first, last): (u32, u32)) -> String {
    match first == last {
        true => T::from(first).to_string(),
        false => format!("{}-{}", T::from(first), T::from(last)),
    }
}

fn interval_set<T: Display + From<u32>>(intervals: &Intervals) -> String {
    set(intervals.iter().map(interval::<T>))
}

/// Adds a condition to alternative matches: as a set, or as one alternative per interval.
fn and_any<T: Display + From<u32>>(
    matches: &[String],
    field: &str,
    values: &Intervals,
    as_set: bool,
) -> Vec<String> {
    let values =
        if as_set { vec![interval_set::<T>(values)] } else { values.iter().map(interval::<T>).collect() };
    matches
        .iter()
        .flat_map(|before| values.iter().map(move |value| format!("{before}{field} {value} ")))
        .collect()
}

/// A rule about some addresses; nftables has no empty set.
fn address_rule(field: &str, addresses: &Intervals, rest: &str) -> Option<String> {
    (!addresses.is_empty()).then(|| format!("ip {field} {} {rest}", interval_set::<Ipv4Addr>(addresses)))
}

fn chain(name: &str, lines: impl IntoIterator<Item = impl Display>) -> String {
    let lines: String = lines.into_iter().map(|line| format!("    {line}\n")).collect();
    format!("  chain {name} {{\n{lines}  }}\n")
}

fn base_chain(hook: &str, priority: i32, exemption: Option<&str>, jumps: &[&str]) -> String {
    let header = format!("type filter hook {hook} priority {priority}; policy accept;");
    let start = [header.as_str(), ESTABLISHED, NEIGHBOR_DISCOVERY];
    chain(hook, start.into_iter().chain(exemption).chain(jumps.iter().copied()))
}

/// Empties the table of a family, creating it if necessary.
pub(crate) fn flush(family: &str) -> String {
    format!("add table {family} {TABLE}\nflush table {family} {TABLE}\n")
}

/// Replaces all rules, and leaves the owners chain empty.
pub(crate) fn rules(plan: &Plan, bridge: &str) -> String {
    let both = ["jump from-pod", "jump to-pod"];
    let chains = [
        chain(OWNERS_CHAIN, None::<&str>),
        chain("from-pod", filter(plan, &plan.egress, Direction::Egress, bridge)),
        chain("to-pod", filter(plan, &plan.ingress, Direction::Ingress, bridge)),
        // Routed and bridged packets: after DNAT and kube-proxy's rejections, before masquerading.
        base_chain("forward", 10, None, &both),
        // IPVS sends what it has translated through this hook. The node's own connections, such as probes, pass.
        base_chain("output", 10, Some("fib saddr type local accept"), &both),
        // Pods to the node. IPVS has taken the packets for Services at priority 99.
        base_chain("input", 110, Some("iifname \"lo\" accept"), &["jump from-pod"]),
    ];
    format!("{}table inet {TABLE} {{\n{}}}\n", flush("inet"), chains.concat())
}

/// Returns for what is allowed, and drops all other traffic of local pods, including pods that are not known yet.
fn filter(plan: &Plan, filter: &Filter, direction: Direction, bridge: &str) -> Vec<String> {
    let (own, peer, interface) = match direction {
        Direction::Ingress => ("daddr", "saddr", "oifname"),
        Direction::Egress => ("saddr", "daddr", "iifname"),
    };
    let open = plan.local_pods.keys().copied().filter(|address| !filter.isolated.contains(address)).collect();
    let mut rules = Vec::from_iter(address_rule(own, &open, "return"));
    if !filter.isolated.is_empty() {
        // A pod can always reach itself, also through a Service.
        let pairs = set(filter.isolated.iter().map(|address| format!("{address} . {address}")));
        rules.push(format!("ip saddr . ip daddr {pairs} return"));
    } else if direction == Direction::Ingress {
        rules.push("meta nfproto ipv4 fib daddr type { broadcast, multicast } return".to_owned());
    }
    for (traffic @ Traffic { peers, ports }, pods) in &filter.allowed {
        let as_sets = traffic.combinations(pods) > MAX_COMBINATIONS;
        let mut matches = and_any::<Ipv4Addr>(&[String::new()], &format!("ip {own}"), pods, as_sets);
        if let Some(peers) = peers {
            matches = and_any::<Ipv4Addr>(&matches, &format!("ip {peer}"), peers, as_sets);
        }
        if let Some((protocol, numbers)) = ports {
            matches = and_any::<u32>(
                &matches,
                &format!("{} dport", protocol.name().to_lowercase()),
                numbers,
                as_sets,
            );
        }
        rules.extend(matches.into_iter().map(|matched| matched + "return"));
    }
    // The interface also covers broadcast, multicast and link-local IPv6; the addresses cover other CNI configurations.
    rules.push(format!("{interface} \"{bridge}\" drop"));
    rules.extend(address_rule(own, &plan.guarded, "drop"));
    if !filter.isolated_ipv6.is_empty() {
        rules.push(format!("ip6 {own} {} drop", set(filter.isolated_ipv6.iter())));
    }
    rules
}

/// For kernels whose bridges bypass the IP hooks: only known pods that no policy isolates exchange bridged packets.
pub(crate) fn bridge_fallback(plan: &Plan) -> String {
    let open = plan.local_pods.keys().copied().filter(|address| !plan.is_isolated(address)).collect();
    let to_open = address_rule("daddr", &open, "accept");
    let rules = [
        Some("type filter hook forward priority 0; policy accept;".to_owned()),
        to_open.and_then(|rest| address_rule("saddr", &open, &rest)),
        address_rule("saddr", &plan.guarded, "drop"),
        address_rule("daddr", &plan.guarded, "drop"),
        Some("iifname \"veth*\" oifname \"veth*\" ip6 daddr fe80::/10 meta l4proto != 58 drop".to_owned()),
    ];
    format!(
        "{}table bridge {TABLE} {{\n{}}}\n",
        flush("bridge"),
        chain("forward", rules.into_iter().flatten())
    )
}

/// Appends to the owners chain.
pub(crate) fn add_owners(owners: &AddressOwners) -> String {
    let rule = |(address, pod)| {
        format!("add rule inet {TABLE} {OWNERS_CHAIN} ip saddr {address} comment \"{pod}\"\n")
    };
    owners.iter().map(rule).collect()
}

/// Reads the owners chain from the output of `nft list`.
pub(crate) fn parse_owners(listing: &str) -> AddressOwners {
    let owner = |line: &str| {
        let (address, pod) = line.trim().strip_prefix("ip saddr ")?.split_once(" comment ")?;
        Some((address.parse().ok()?, pod.trim_matches('"').to_owned()))
    };
    listing.lines().filter_map(owner).collect()
}
