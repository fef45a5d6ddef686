//! Renders a plan as an nftables script. Pure. Only addresses, numbers and digests are written, never text from objects.
//!
//! The chains are fixed and the sets anonymous, so one `flush table` replaces everything while the hooks stay registered.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;

use host::network::ip_family::IpFamily;
use small_code::CollectBTree;

use crate::intervals::{self, Intervals};
use crate::plan::{Filter, MAX_COMBINATIONS, Plan, Traffic};
use crate::policy::Direction;

/// Name of the table, in the `inet` family.
pub const TABLE: &str = "skiff-network-policy";
/// No packet enters this chain. It records which pod the rules assume at each address; the suffix is the format version.
pub(crate) const OWNERS_CHAIN: &str = "pods-v1";

/// The owner of the self-test's addresses.
pub(crate) const SELF_TEST: &str = "self-test";

/// Pod identities by address.
pub(crate) type AddressOwners = BTreeMap<IpAddr, String>;

const ESTABLISHED: &str = "ct state established,related accept";
const NEIGHBOR_DISCOVERY: &str = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept";

fn anonymous_set(elements: impl Iterator<Item = impl Display>) -> String {
    format!("{{ {} }}", elements.map(|element| element.to_string()).collect::<Vec<_>>().join(", "))
}

/// Writes a number of an [`Intervals`].
type Notation = fn(u128) -> String;
const ADDRESS: Notation = |number| intervals::number_to_address(number).to_string();
const PORT: Notation = |number| number.to_string();

fn elements(values: &Intervals, write: Notation) -> impl Iterator<Item = String> {
    values.iter().map(
        move |(first, last)| {
            if first == last { write(first) } else { format!("{}-{}", write(first), write(last)) }
        },
    )
}

/// Adds a condition to alternative matches: as a set, or as one alternative per interval.
fn add_condition(
    matches: &[String],
    field: &str,
    values: impl Iterator<Item = String>,
    as_set: bool,
) -> Vec<String> {
    let values = if as_set { vec![anonymous_set(values)] } else { values.collect() };
    matches
        .iter()
        .flat_map(|before| values.iter().map(move |value| format!("{before}{field} {value} ")))
        .collect()
}

/// A rule about some addresses; nftables has no empty set.
fn address_rule(family: IpFamily, field: &str, addresses: &Intervals, rest: &str) -> Option<String> {
    let addresses = addresses.in_family(family);
    if addresses.is_empty() {
        return None;
    }
    Some(format!("{} {field} {} {rest}", family.nft(), anonymous_set(elements(&addresses, ADDRESS))))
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
        chain("from-pod", filter_rules(plan, &plan.egress, Direction::Egress, bridge)),
        chain("to-pod", filter_rules(plan, &plan.ingress, Direction::Ingress, bridge)),
        // Routed and bridged packets: after DNAT and kube-proxy's rejections, before masquerading.
        base_chain("forward", 10, None, &both),
        // IPVS sends what it has translated through this hook. The node's own connections, such as probes, pass.
        // The IPv6 address of the VXLAN device is also the anycast address of the bridge's subnet.
        base_chain("output", 10, Some("fib saddr type { local, anycast } accept"), &both),
        // Pods to the node. IPVS has taken the packets for Services at priority 99.
        base_chain("input", 110, Some("iifname \"lo\" accept"), &["jump from-pod"]),
    ];
    format!("{}table inet {TABLE} {{\n{}}}\n", flush("inet"), chains.concat())
}

/// Returns for what is allowed, and drops all other traffic of local pods, including pods that are not known yet.
fn filter_rules(plan: &Plan, filter: &Filter, direction: Direction, bridge: &str) -> Vec<String> {
    let (own, interface) = match direction {
        Direction::Ingress => ("daddr", "oifname"),
        Direction::Egress => ("saddr", "iifname"),
    };
    let mut rules: Vec<String> =
        IpFamily::ALL.into_iter().flat_map(|family| allow_rules(plan, filter, direction, family)).collect();

    // The interface also covers broadcast, multicast and link-local IPv6; the addresses cover other CNI configurations.
    rules.push(format!("{interface} \"{bridge}\" drop"));
    for family in IpFamily::ALL {
        rules.extend(address_rule(family, own, &plan.guarded, "drop"));
    }
    rules
}

/// The rules that return for the allowed traffic of one family.
fn allow_rules(plan: &Plan, filter: &Filter, direction: Direction, family: IpFamily) -> Vec<String> {
    let (own, peer) = if direction == Direction::Ingress { ("daddr", "saddr") } else { ("saddr", "daddr") };
    let ip = family.nft();
    let open = plan.known_addresses().filter(|address| !filter.isolated.contains(address)).collect();
    let mut rules = Vec::from_iter(address_rule(family, own, &open, "return"));

    let isolated: Vec<_> =
        filter.isolated.iter().filter(|address| IpFamily::of(**address) == family).collect();
    if !isolated.is_empty() {
        // A pod can always reach itself, also through a Service.
        let pairs = anonymous_set(isolated.iter().map(|address| format!("{address} . {address}")));
        rules.push(format!("{ip} saddr . {ip} daddr {pairs} return"));
    } else if filter.isolated.is_empty()
        && direction == Direction::Ingress
        && !plan.guarded.in_family(family).is_empty()
    {
        let multicast =
            family.select("meta nfproto ipv4 fib daddr type { broadcast, multicast }", "ip6 daddr ff00::/8");
        rules.push(format!("{multicast} return"));
    }

    for (traffic, pods) in &filter.allowed {
        let Some((traffic, pods)) = traffic.in_family(pods, family) else { continue };
        let as_sets = traffic.combinations(&pods) > MAX_COMBINATIONS;
        let Traffic { peers, ports } = traffic;

        let mut matches =
            add_condition(&[String::new()], &format!("{ip} {own}"), elements(&pods, ADDRESS), as_sets);
        if let Some(peers) = peers {
            matches = add_condition(&matches, &format!("{ip} {peer}"), elements(&peers, ADDRESS), as_sets);
        }
        if let Some((protocol, numbers)) = ports {
            let field = format!("{} dport", protocol.name().to_lowercase());
            matches = add_condition(&matches, &field, elements(&numbers, PORT), as_sets);
        }
        rules.extend(matches.into_iter().map(|matched| matched + "return"));
    }
    rules
}

/// For kernels whose bridges bypass the IP hooks: only known pods that no policy isolates exchange bridged packets.
pub(crate) fn bridge_fallback(plan: &Plan) -> String {
    let open = plan.known_addresses().filter(|address| !plan.is_isolated(address)).collect();
    let mut rules =
        vec!["type filter hook forward priority 0; policy accept;".to_owned(), NEIGHBOR_DISCOVERY.to_owned()];

    for family in IpFamily::ALL {
        if let Some(to_open) = address_rule(family, "daddr", &open, "accept") {
            rules.extend(address_rule(family, "saddr", &open, &to_open));
        }
        rules.extend(address_rule(family, "saddr", &plan.guarded, "drop"));
        rules.extend(address_rule(family, "daddr", &plan.guarded, "drop"));
    }

    rules.push("iifname \"veth*\" oifname \"veth*\" ip6 daddr fe80::/10 meta l4proto != 58 drop".to_owned());
    format!("{}table bridge {TABLE} {{\n{}}}\n", flush("bridge"), chain("forward", rules))
}

/// Appends to the owners chain.
pub(crate) fn add_owners(owners: &AddressOwners) -> String {
    let rule = |(address, pod): (&IpAddr, &String)| {
        let ip = IpFamily::of(*address).nft();
        format!("add rule inet {TABLE} {OWNERS_CHAIN} {ip} saddr {address} comment \"{pod}\"\n")
    };
    owners.iter().map(rule).collect()
}

/// Reads the owners chain from the output of `nft list`.
pub(crate) fn parse_owners(listing: &str) -> AddressOwners {
    listing.lines().filter_map(|line| parse_owner(line.trim())).collect_btree()
}

fn parse_owner(line: &str) -> Option<(IpAddr, String)> {
    let rule = line.strip_prefix("ip saddr ").or(line.strip_prefix("ip6 saddr "))?;
    let (address, pod) = rule.split_once(" comment ")?;
    Some((address.parse().ok()?, pod.trim_matches('"').to_owned()))
}
