//! The nftables objects of one Service port: elements in shared maps, shared chains, and its own chains and sets if it
//! has session affinity, source ranges or very many backends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use host::network::ip_family::IpFamily;
use ipnet::IpNet;

use super::element::MapGroup;
use super::{AFFINITY_SET_PREFIX, Chain, Key, MapName, Ruleset, Value, fingerprint};
use crate::plan::{Access, Backend, Frontend, FrontendType, PortName, PortPlan, Ranges};

/// The conntrack mark bit for connections through a node port or external address, which are masqueraded. Other bits
/// are kept.
pub(super) const MARK: &str = "0x4000";

/// Without a random port, connections that start at the same moment can get the same one, and one of them loses a packet.
pub(super) const MASQUERADE: &str = "masquerade fully-random";

/// Hooks of the NAT chains.
pub(super) const PREROUTING: &str = "type nat hook prerouting priority -100;";
pub(super) const OUTPUT: &str = "type nat hook output priority -100;";
pub(super) const POSTROUTING: &str = "type nat hook postrouting priority 100;";
/// Hooks of the chains that reject packets.
pub(super) const INPUT: &str = "type filter hook input priority 0;";
pub(super) const FORWARD: &str = "type filter hook forward priority 0;";
pub(super) const FILTER_OUTPUT: &str = "type filter hook output priority 0;";

/// A port with more backends gets a chain of its own. Each slot is a map, and the kernel finds a table's maps by going through all of
/// them, so slots cost the square of their number. A chain has a map too, which is why not every port gets one.
const MAX_SLOTS: u16 = 128;

/// The clients of an external frontend whose connections are marked for masquerading.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Marking {
    /// All, for traffic policy Cluster.
    Everyone,
    /// Only the node itself, whose source may be the Service's own address. With traffic policy Local, pods keep theirs.
    OwnNode,
}

impl Marking {
    /// For the clients that may reach every backend.
    pub(super) fn of(access: &Access) -> Self {
        if access.local_only { Self::OwnNode } else { Self::Everyone }
    }

    /// The name of the chain that marks connections before `chain`.
    pub(super) fn chain_name(self, chain: &str) -> String {
        match self {
            Self::Everyone => format!("{chain}-marked"),
            Self::OwnNode => format!("{chain}-own-marked"),
        }
    }

    pub(super) fn rule(self) -> String {
        let matches = if self == Self::OwnNode { "fib saddr type local " } else { "" };
        format!("{matches}ct mark set ct mark or {MARK}")
    }

    /// The chain that marks connections and continues in `next`, with its name.
    fn chain_before(self, next: &str) -> (String, Chain) {
        (self.chain_name(next), Chain::plain([self.rule(), format!("goto {next}")]))
    }
}

/// A map or chain that Services share. It exists as long as one of them needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SharedObject {
    /// A map.
    Map(MapName),
    /// Translates to the backend in a slot.
    Slot(MapGroup, u16),
    /// Picks one of N slots at random.
    Pick(MapGroup, u16),
    /// The same after marking the connection.
    MarkedPick(MapGroup, u16, Marking),
}

impl SharedObject {
    /// The chain's name and rules; a map has none.
    pub fn chain(self, ip: IpFamily) -> Option<(String, Chain)> {
        let (name, rule) = match self {
            Self::Map(_) => return None,
            Self::Slot(group, slot) => {
                let map = MapName::Slot(group, slot);
                (map.to_string(), format!("dnat {} to {} map @{map}", ip.nft(), group.key_expression(ip)))
            }
            Self::Pick(group, count) => {
                let slots: Vec<_> =
                    (0..count).map(|slot| format!("{slot} : goto {}", MapName::Slot(group, slot))).collect();
                (pick_chain_name(group, count), random_pick_rule(&slots))
            }
            Self::MarkedPick(group, count, marking) => {
                return Some(marking.chain_before(&pick_chain_name(group, count)));
            }
        };
        Some((name, Chain::plain([rule])))
    }
}

/// `slots` are the entries of a verdict map, numbered from zero.
fn random_pick_rule(slots: &[String]) -> String {
    format!("numgen random mod {} vmap {{ {} }}", slots.len(), slots.join(", "))
}

fn pick_chain_name(group: MapGroup, count: u16) -> String {
    format!("{}-pick-{count}", group.prefix())
}

/// The nftables objects of one port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fragment {
    /// Elements in shared maps.
    pub elements: BTreeMap<(MapName, Key), Value>,
    /// Shared maps and chains.
    pub shared: BTreeSet<SharedObject>,
    /// Chains of its own.
    pub chains: BTreeMap<String, Chain>,
    /// Sets of its own, with their types.
    pub sets: BTreeMap<String, String>,
}

/// Builds the objects of one port.
pub fn fragment(name: &PortName, plan: &PortPlan) -> Fragment {
    let mut fragment = Fragment::default();
    let port = Port::new(name, plan);
    for (frontend, access) in &plan.frontends {
        fragment.add_frontend(&port, *frontend, access);
    }
    fragment
}

fn identity_of(name: &PortName) -> String {
    fingerprint(&format!("{name} {}", name.protocol.name()))
}

/// An address as part of a chain's or set's name, which cannot contain colons.
fn address_in_name(address: IpAddr) -> String {
    address.to_string().replace(':', "_")
}

/// A port, and the names of its own chains and sets.
struct Port<'a> {
    name: &'a PortName,
    identity: String,
    plan: &'a PortPlan,
}

impl<'a> Port<'a> {
    fn new(name: &'a PortName, plan: &'a PortPlan) -> Self {
        Self { name, identity: identity_of(name), plan }
    }

    /// The chain that chooses among `backends`, for all frontends of the port.
    fn choice_name(&self, prefix: &str, backends: &[Backend]) -> String {
        let suffix = if backends == self.plan.cluster { "" } else { "-local" };
        format!("{prefix}-{}{suffix}", self.identity)
    }

    fn set_name(&self, (address, port): &Backend) -> String {
        format!("{AFFINITY_SET_PREFIX}{}-{}-{port}", self.identity, address_in_name(*address))
    }

    fn chain_name(&self, (address, port): &Backend) -> String {
        format!("stick-{}-{}-{port}", self.identity, address_in_name(*address))
    }
}

impl Fragment {
    fn add_frontend(&mut self, port: &Port<'_>, frontend: Frontend, access: &Access) {
        let Port { name, plan, .. } = *port;
        let FrontendMaps { key, internal, external } = FrontendMaps::of(frontend);
        if access.frontend_type == FrontendType::ClusterIp {
            match plan.backends(access) {
                // Only other nodes have backends: drop instead of rejecting, since the Service is still available.
                [] if !plan.cluster.is_empty() => self.set_verdict(internal, key, Value::Drop),
                [] => {}
                backends => self.route_to_backends(port, internal, key, backends, None),
            }
            return;
        }

        self.restrict_sources(name, frontend, access);
        if plan.is_node_port_off_localhost && internal == MapGroup::Node {
            self.elements.insert((MapName::OffLocalhost, key), Value::Nothing);
        }
        if plan.cluster.is_empty() {
            let set =
                if internal == MapGroup::Service { MapName::Refused } else { MapName::RefusedNodePorts };
            self.elements.insert((set, key), Value::Nothing);
            return;
        }

        self.route_to_backends(port, internal, key, &plan.cluster, Some(Marking::of(access)));
        if access.local_only {
            match plan.local.as_slice() {
                [] => self.set_verdict(external, key, Value::Drop),
                local => self.route_to_backends(port, external, key, local, None),
            }
        }
    }

    pub(super) fn set_verdict(&mut self, group: MapGroup, key: Key, verdict: Value) {
        self.elements.insert((MapName::Frontends(group), key), verdict);
    }

    /// Directs a frontend to one of `backends`.
    fn route_to_backends(
        &mut self,
        port: &Port<'_>,
        group: MapGroup,
        key: Key,
        backends: &[Backend],
        marking: Option<Marking>,
    ) {
        self.add_hairpins(backends);
        let chain = if let Some(timeout) = port.plan.affinity {
            let chain = self.add_affinity_chain(port, timeout, backends);
            self.add_marking(chain, marking)
        } else if backends.len() > usize::from(MAX_SLOTS) {
            let chain = self.add_listing_chain(port, backends);
            self.add_marking(chain, marking)
        } else {
            self.add_slots(group, key, backends, marking)
        };
        self.set_verdict(group, key, Value::Goto(chain.into()));
    }

    /// Marks these backends for hairpin masquerading.
    pub(super) fn add_hairpins(&mut self, backends: &[Backend]) {
        for (address, _) in backends {
            self.elements.insert((MapName::Hairpin, Key::Pair(*address, *address)), Value::Nothing);
        }
    }

    /// A chain that picks one of `backends` from the slot maps.
    fn add_slots(
        &mut self,
        group: MapGroup,
        key: Key,
        backends: &[Backend],
        marking: Option<Marking>,
    ) -> String {
        let count = u16::try_from(backends.len()).expect("at most MAX_SLOTS");
        for (slot, (address, port)) in (0..count).zip(backends) {
            let map = MapName::Slot(group, slot);
            self.shared.extend([SharedObject::Map(map), SharedObject::Slot(group, slot)]);
            self.elements.insert((map, key), Value::Backend(*address, *port));
        }

        self.shared.insert(SharedObject::Pick(group, count));
        let name = pick_chain_name(group, count);
        let Some(marking) = marking else { return name };
        self.shared.insert(SharedObject::MarkedPick(group, count, marking));
        marking.chain_name(&name)
    }

    /// A chain whose one rule lists all `backends`.
    fn add_listing_chain(&mut self, port: &Port<'_>, backends: &[Backend]) -> String {
        let name = port.choice_name("spread", backends);
        if self.chains.contains_key(&name) {
            return name;
        }

        let entry = |(slot, (address, port)): (usize, &Backend)| format!("{slot} : {address} . {port}");
        let entries: Vec<String> = backends.iter().enumerate().map(entry).collect();
        let rule = format!(
            "meta l4proto {} dnat {} addr . port to numgen random mod {} map {{ {} }}",
            port.name.protocol.name(),
            IpFamily::of(backends[0].0).nft(),
            entries.len(),
            entries.join(", ")
        );
        self.chains.insert(name.clone(), Chain::plain([rule]));
        name
    }

    /// A chain that sends a client to its previous backend, or picks one. Affinity is shared by all frontends of the
    /// port.
    fn add_affinity_chain(&mut self, port: &Port<'_>, timeout: Duration, backends: &[Backend]) -> String {
        let name = port.choice_name("sticky", backends);
        if self.chains.contains_key(&name) {
            return name;
        }

        let protocol = port.name.protocol.name();
        let mut rules = Vec::new();
        let mut slots = Vec::new();
        for (slot, backend) in backends.iter().enumerate() {
            let set = port.set_name(backend);
            let chain = port.chain_name(backend);
            let target = SocketAddr::from(*backend);
            let family = IpFamily::of(target.ip());
            let ip = family.nft();
            rules.push(format!("{ip} saddr @{set} goto {chain}"));
            slots.push(format!("{slot} : goto {chain}"));

            let remember = format!("update @{set} {{ {ip} saddr timeout {}s }}", timeout.as_secs());
            let translate = format!("meta l4proto {protocol} dnat {ip} to {target}");
            self.chains.insert(chain, Chain::plain([remember, translate]));
            self.sets.insert(set, format!("{}; size 65536; flags dynamic,timeout", family.nft_type()));
        }

        rules.push(random_pick_rule(&slots));
        self.chains.insert(name.clone(), Chain::plain(rules));
        name
    }

    /// The chain that marks a connection, if that is needed, and continues in the port's chain `name`.
    fn add_marking(&mut self, name: String, marking: Option<Marking>) -> String {
        let Some(marking) = marking else { return name };
        let (marking_name, chain) = marking.chain_before(&name);
        self.chains.insert(marking_name.clone(), chain);
        marking_name
    }

    /// Enforces `loadBalancerSourceRanges`, with or without backends: other clients get no response at all.
    pub(super) fn restrict_sources(&mut self, name: &PortName, frontend: Frontend, access: &Access) {
        let Some(first) = access.sources.first() else { return };
        let (map, suffix) = match frontend {
            Frontend::Address(address, ..) => (MapName::Restricted, address_in_name(address)),
            Frontend::NodePort(..) => (MapName::RestrictedNodePorts, "node".to_owned()),
        };

        let key = FrontendMaps::of(frontend).key;
        let chain = format!("sources-{}-{suffix}", identity_of(name));
        let ip = first.family().nft();
        let allowed = access.sources.iter().map(|network| format!("{ip} saddr {network} return"));
        self.chains.insert(chain.clone(), Chain::plain(allowed.chain(["drop".to_owned()])));
        self.elements.insert((map, key), Value::Jump(Arc::from(chain)));
    }
}

/// The maps in which a frontend has elements, and its key in them.
pub(super) struct FrontendMaps {
    pub key: Key,
    /// For pods and the node itself, and for external clients that `external` has no element for.
    pub internal: MapGroup,
    /// For external clients, with traffic policy Local.
    pub external: MapGroup,
}

impl FrontendMaps {
    pub fn of(frontend: Frontend) -> Self {
        match frontend {
            Frontend::Address(address, protocol, port) => Self {
                key: Key::Address(address, protocol, port),
                internal: MapGroup::Service,
                external: MapGroup::ServiceLocal,
            },
            Frontend::NodePort(protocol, port) => Self {
                key: Key::Node(protocol, port),
                internal: MapGroup::Node,
                external: MapGroup::NodeLocal,
            },
        }
    }
}

/// The ruleset without any Service.
pub fn base(ranges: &Ranges) -> Ruleset {
    assemble(
        ranges.family(),
        [MapName::Hairpin, MapName::Refused, MapName::RefusedNodePorts, MapName::OffLocalhost],
        base_chains(ranges),
    )
}

/// The ruleset of a node where another program implements Services.
pub(super) fn egress_only(ranges: &Ranges) -> Ruleset {
    let chain = Chain { hook: POSTROUTING.to_owned(), ..Chain::plain(masquerade_egress(ranges)) };
    Ruleset {
        family: ranges.family(),
        maps: BTreeMap::new(),
        chains: [("masquerade-out".to_owned(), chain)].into(),
    }
}

/// A chain that exists without any Service.
pub(super) struct BaseChain<'a> {
    pub name: &'a str,
    /// Empty for a chain that only other rules lead to.
    pub hook: &'a str,
    pub rules: Vec<String>,
}

/// A ruleset with the maps of the frontends and their source ranges, the further `maps`, and `chains`.
pub(super) fn assemble<'a>(
    family: IpFamily,
    maps: impl IntoIterator<Item = MapName>,
    chains: impl IntoIterator<Item = BaseChain<'a>>,
) -> Ruleset {
    let mut ruleset = Ruleset { family, ..Ruleset::default() };
    let restricted = [MapName::Restricted, MapName::RestrictedNodePorts];
    for map in maps.into_iter().chain(restricted).chain(MapGroup::ALL.map(MapName::Frontends)) {
        let empty = super::Map { kind: map.kind(family), elements: BTreeMap::new() };
        ruleset.maps.insert(map.to_string(), empty);
    }
    for BaseChain { name, hook, rules } in chains {
        let chain = Chain { hook: hook.to_owned(), ..Chain::plain(rules) };
        ruleset.chains.insert(name.to_owned(), chain);
    }
    ruleset
}

/// Matches the addresses that serve node ports; `None` if there are none in this family.
fn node_port_destinations(ranges: &Ranges) -> Option<String> {
    let ip = ranges.family().nft();
    let loopback = ranges.family().select("127.0.0.0/8", "::1");
    let local = format!("fib daddr type local {ip} daddr != {loopback} ");
    match ranges.node_port_networks() {
        None => Some(local),
        Some(networks) if networks.is_empty() => None,
        Some(networks) => Some(format!("{local}{ip} daddr {} ", anonymous_set(&networks))),
    }
}

/// The map lookups for new connections, incoming and locally generated.
pub(super) fn lookup_rules(ranges @ Ranges { pods, .. }: &Ranges) -> (Vec<String>, Vec<String>) {
    let ip = ranges.family().nft();
    let key = MapGroup::Service.key_expression(ranges.family());
    let find = |group: MapGroup, matches: &str| {
        format!("{matches}{} vmap @{}", group.key_expression(ranges.family()), MapName::Frontends(group))
    };
    let restricted = format!("{key} vmap @{}", MapName::Restricted);
    let external = format!("{ip} saddr != {pods} fib saddr type != local ");

    let mut outgoing = vec![restricted.clone(), find(MapGroup::Service, "")];
    let mut incoming = vec![restricted, find(MapGroup::ServiceLocal, &external), find(MapGroup::Service, "")];
    if let Some(to_node) = node_port_destinations(ranges) {
        // In IPVS mode, cluster IPs are local addresses too.
        let restricted = format!(
            "{to_node}{ip} daddr != {} {} vmap @{}",
            service_networks(ranges),
            MapGroup::Node.key_expression(ranges.family()),
            MapName::RestrictedNodePorts
        );
        outgoing.extend([restricted.clone(), find(MapGroup::Node, &to_node)]);
        incoming.extend([
            restricted,
            find(MapGroup::NodeLocal, &format!("{external}{to_node}")),
            find(MapGroup::Node, &to_node),
        ]);
    }
    if ranges.has_localhost() {
        let node_port = MapGroup::Node.key_expression(ranges.family());
        let on_localhost = format!("ip daddr 127.0.0.1 {node_port} != @{} ", MapName::OffLocalhost);
        outgoing.push(find(MapGroup::Node, &on_localhost));
    }
    (incoming, outgoing)
}

/// Matches the clients of cluster IPs that are masqueraded.
pub(super) fn masqueraded_clients(ranges: &Ranges) -> String {
    if ranges.masquerade_all {
        String::new()
    } else {
        format!("{} saddr != {} ", ranges.family().nft(), ranges.pods)
    }
}

/// The Service CIDRs as the right side of a match.
pub(super) fn service_networks(ranges: &Ranges) -> String {
    anonymous_set(&ranges.service_networks())
}

fn anonymous_set(networks: &[IpNet]) -> String {
    format!("{{ {} }}", networks.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
}

/// Masquerades pod egress, unless that is turned off.
pub(super) fn masquerade_egress(ranges @ Ranges { pods, .. }: &Ranges) -> Option<String> {
    if !ranges.masquerades() {
        return None;
    }

    let ip = ranges.family().nft();
    let services = service_networks(ranges);
    // These stay on the bridge, where neighbour discovery and the discovery protocols of pods need the real source.
    let on_link = ranges.family().select("{ 224.0.0.0/4, 255.255.255.255 }", "{ fe80::/10, ff00::/8 }");
    Some(format!(
        "{ip} saddr {pods} {ip} daddr != {pods} {ip} daddr != {services} {ip} daddr != {on_link} \
         fib daddr type != local {MASQUERADE}"
    ))
}

/// Rejects addresses in the Service CIDRs that this node does not serve.
pub(super) fn reject_untranslated(ranges: &Ranges) -> String {
    format!("{} daddr {} fib daddr type != local reject", ranges.family().nft(), service_networks(ranges))
}

/// Rejects the new connections that match. Replies to the node's own connections may have any port.
fn reject_new(matches: &str) -> [String; 2] {
    [
        // A reset, because the kernel limits ICMP errors to a client whose packet would leave by the link it arrived on.
        format!("ct state new meta l4proto tcp {matches} reject with tcp reset"),
        format!("ct state new {matches} reject"),
    ]
}

fn base_chains(ranges: &Ranges) -> [BaseChain<'static>; 6] {
    let family = ranges.family();
    let ip = family.nft();
    let (incoming, outgoing) = lookup_rules(ranges);

    // Before the connection is translated back, the original destination says whether it came through a service.
    let through_service = format!("ct status dnat ct original {ip} daddr {}", service_networks(ranges));
    let mut masquerade = vec![
        // A pod could not reply through the Service to a node's address, or to its own.
        format!("{through_service} {}{MASQUERADE}", masqueraded_clients(ranges)),
        format!("ct status dnat {ip} saddr . {ip} daddr @{} {MASQUERADE}", MapName::Hairpin),
        // Replies must come back through the node that translated, even to a pod: it may be another node's.
        format!("ct status dnat ct mark and {MARK} == {MARK} {MASQUERADE}"),
    ];
    masquerade.extend(masquerade_egress(ranges));

    let refuse_addresses =
        reject_new(&format!("{} @{}", MapGroup::Service.key_expression(family), MapName::Refused));
    let mut refuse_routed = vec![reject_untranslated(ranges)];
    refuse_routed.extend(refuse_addresses.clone());

    // Without endpoints nothing is translated, and a program of the node that has the port would get the connection.
    let mut refuse_local = refuse_addresses.to_vec();
    if let Some(to_node) = node_port_destinations(ranges) {
        refuse_local.extend(reject_new(&format!(
            "{to_node}{} @{}",
            MapGroup::Node.key_expression(family),
            MapName::RefusedNodePorts
        )));
    }

    [
        BaseChain { name: "translate-in", hook: PREROUTING, rules: incoming },
        BaseChain { name: "translate-out", hook: OUTPUT, rules: outgoing },
        BaseChain { name: "masquerade-out", hook: POSTROUTING, rules: masquerade },
        BaseChain { name: "refuse-here", hook: INPUT, rules: refuse_local },
        BaseChain { name: "refuse-forwarded", hook: FORWARD, rules: refuse_routed.clone() },
        BaseChain { name: "refuse-own", hook: FILTER_OUTPUT, rules: refuse_routed },
    ]
}
