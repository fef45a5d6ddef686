//! Computes this node's desired overlay state from the cluster's Nodes. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use host::network::arp::MacAddress;
use host::network::links::{Neighbour, Route, Underlay};
use host::network::parse_cidr;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

/// Name of the VXLAN device.
pub const DEVICE: &str = "skiff-vxlan";
/// Name of the WireGuard device.
pub const WIREGUARD_DEVICE: &str = "skiff-wg";
/// The routing protocol number that marks Skiff's routes.
pub const PROTOCOL: u8 = 83;
/// The VNI.
pub const VXLAN_ID: u32 = 1;
/// Linux's default VXLAN port, which other pod networks use too. The IANA port conflicts with some clouds.
pub const VXLAN_PORT: u16 = 8472;
/// The Node annotation with the MAC address of its VXLAN device.
pub const MAC_ANNOTATION: &str = "skiff.local/vtep-mac";

/// Bytes that VXLAN adds to a packet: an outer IP, UDP and VXLAN header, and the inner Ethernet header.
const OVERHEAD_IPV4: u32 = 50;
const OVERHEAD_IPV6: u32 = 70;
/// Bytes that WireGuard adds over IPv6. A peer may call from either family.
const OVERHEAD_WIREGUARD: u32 = 80;
/// The kernel turns IPv6 off on an interface with less, so such pods get this and their packets are fragmented.
const MIN_IPV6_MTU: u32 = 1280;

/// How packets get to other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// VXLAN to every node.
    #[default]
    Vxlan,
    /// Plain routes to nodes on the same subnet; others are unreachable.
    Direct,
    /// Plain routes to nodes on the same subnet, VXLAN to the others.
    Auto,
    /// WireGuard to every node. [`crate::wireguard`] has its plan.
    WireGuard,
}

impl Mode {
    /// Whether the node has a VXLAN device.
    pub fn uses_vxlan(self) -> bool {
        matches!(self, Self::Vxlan | Self::Auto)
    }

    /// Whether packets may go to other nodes without encapsulation.
    pub(crate) fn uses_direct_routes(self) -> bool {
        matches!(self, Self::Direct | Self::Auto)
    }
}

/// An agent's choice of a pod network.
#[derive(Clone, Copy, Debug)]
pub struct Backend {
    /// `None` if another CNI plugin provides the network.
    pub mode: Option<Mode>,
    /// Whether WireGuard calls nodes at their ExternalIP.
    pub use_external_ip: bool,
}

/// The MTU of pod interfaces.
#[must_use]
pub fn pod_mtu(mode: Mode, underlay: &Underlay, pods_have_ipv6: bool) -> u32 {
    // The MTU of loopback says nothing about the path to other nodes.
    let link = if underlay.mtu > 9500 { 1500 } else { underlay.mtu };
    let overhead = match mode {
        Mode::Direct => 0,
        Mode::WireGuard => OVERHEAD_WIREGUARD,
        Mode::Vxlan | Mode::Auto if underlay.address.is_ipv4() => OVERHEAD_IPV4,
        Mode::Vxlan | Mode::Auto => OVERHEAD_IPV6,
    };

    let fitting = link.saturating_sub(overhead);
    if pods_have_ipv6 { fitting.max(MIN_IPV6_MTU.min(link)) } else { fitting }
}

/// The MAC address of a node's device: locally administered, and derived from the node's unique IP address.
#[must_use]
pub fn vtep_mac(address: IpAddr) -> MacAddress {
    let bytes = match address {
        IpAddr::V4(address) => address.octets(),
        IpAddr::V6(address) => {
            // Hosts in different subnets often share their last bytes, so the rest is mixed in.
            let subnet = (address.to_bits() >> 32) & ((1 << 80) - 1);
            let host = address.to_bits() & 0xffff_ffff;
            let mixed = subnet.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835) >> 96;
            let [.., a, b, c, d] = (mixed ^ host).to_be_bytes();
            [a, b, c, d]
        }
    };
    let [a, b, c, d] = bytes;
    MacAddress([0x0e, 0x53, a, b, c, d])
}

/// The desired state of the VXLAN device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// MAC address.
    pub mac: MacAddress,
    /// MTU.
    pub mtu: u32,
    /// The node's address.
    pub local: IpAddr,
    /// The node's source addresses towards pods of other nodes: the first address of each of its pod CIDRs, which no
    /// pod gets. Replies to them return through the overlay.
    pub addresses: BTreeSet<IpAddr>,
}

/// The desired overlay state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The VXLAN device, if the mode has one.
    pub device: Option<Device>,
    /// A route for each pod CIDR of another node.
    pub routes: BTreeSet<Route>,
    /// The MAC address of each gateway on the device.
    pub neighbours: BTreeSet<Neighbour>,
    /// FDB entries: the node behind each MAC address.
    pub forwarding: BTreeSet<Neighbour>,
}

/// The plan for the node `node_name`. Nodes that have no pod CIDR or are not reachable yet are left out.
#[must_use]
pub fn plan<'a>(
    nodes: impl IntoIterator<Item = &'a Node>,
    node_name: &str,
    mode: Mode,
    underlay: &Underlay,
) -> Plan {
    dual_stack_plan(nodes, node_name, mode, underlay, None)
}

/// Like [`plan`]. `secondary` has the node's address in the other family, whose pods direct routes reach through it.
#[must_use]
pub fn dual_stack_plan<'a>(
    nodes: impl IntoIterator<Item = &'a Node>,
    node_name: &str,
    mode: Mode,
    underlay: &Underlay,
    secondary: Option<&Underlay>,
) -> Plan {
    let nodes: Vec<&Node> = nodes.into_iter().collect();
    let pods_have_ipv6 = nodes.iter().any(|node| pod_cidrs(node).iter().any(|cidr| cidr.addr().is_ipv6()));
    let mut plan = Plan::default();
    if mode.uses_vxlan() {
        plan.device = Some(Device {
            mac: vtep_mac(underlay.address),
            mtu: pod_mtu(mode, underlay, pods_have_ipv6),
            local: underlay.address,
            addresses: BTreeSet::new(),
        });
    }

    let mut claims = Claims::default();
    let mut others = BTreeMap::new();
    for node in nodes {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        if name == node_name {
            let bases = pod_cidrs(node).into_iter().map(|range| range.addr());
            if let Some(device) = &mut plan.device {
                device.addresses.extend(bases);
            }
            for range in pod_cidrs(node) {
                claims.claim_cidr(range);
            }
        } else {
            others.insert(seniority(node), node);
        }
    }

    // A MAC address belongs to the IP address that it is derived from, whoever else publishes it.
    for address in others.values().filter_map(|node| internal_ip(node, underlay.address.is_ipv4())) {
        claims.claim_mac(vtep_mac(address), address);
    }

    for node in others.into_values() {
        let endpoint = internal_ip(node, underlay.address.is_ipv4());
        if endpoint.is_none() && (mode == Mode::Vxlan || secondary.is_none()) {
            continue;
        }

        for range in pod_cidrs(node) {
            if !claims.claim_cidr(range) {
                continue;
            }

            let direct =
                [underlay].into_iter().chain(secondary).find_map(|link| direct_route(node, range, link));
            if mode.uses_direct_routes()
                && let Some(route) = direct
            {
                plan.routes.insert(route);
            } else if mode.uses_vxlan()
                && let Some(endpoint) = endpoint
                && let Some(mac) = published_mac(node)
                && claims.claim_mac(mac, endpoint)
            {
                plan.add_tunnel(mac, endpoint, range);
            }
        }
    }
    plan
}

/// Older Nodes claim CIDRs first, so that a new one cannot displace them. A node cannot forge its creation time.
pub(crate) fn seniority(node: &Node) -> (Option<&Time>, Option<&str>) {
    (node.metadata.creation_timestamp.as_ref(), node.metadata.name.as_deref())
}

/// The pod CIDRs and MAC addresses that are taken. A node writes its own, so they may be those of another.
#[derive(Default)]
pub(crate) struct Claims {
    /// The first and last address of each CIDR. They do not overlap.
    cidrs: BTreeMap<IpAddr, IpAddr>,
    /// The node address behind each MAC address.
    macs: BTreeMap<MacAddress, IpAddr>,
}

impl Claims {
    /// Takes a CIDR. Returns false if any part of it is taken: a more specific route would win in the kernel.
    pub(crate) fn claim_cidr(&mut self, cidr: IpNet) -> bool {
        let nearest = self.cidrs.range(..=cidr.broadcast()).next_back();
        if nearest.is_some_and(|(_, last)| *last >= cidr.network()) {
            return false;
        }
        self.cidrs.insert(cidr.network(), cidr.broadcast());
        true
    }

    /// Takes a MAC address. Returns false if it leads to another node.
    fn claim_mac(&mut self, mac: MacAddress, node_address: IpAddr) -> bool {
        *self.macs.entry(mac).or_insert(node_address) == node_address
    }
}

/// The MAC address in a Node's annotation. An FDB entry for zero or a group address would attract others' frames.
fn published_mac(node: &Node) -> Option<MacAddress> {
    let mac = MacAddress::parse(node.metadata.annotations.as_ref()?.get(MAC_ANNOTATION)?)?;
    let is_group = mac.0[0] & 1 == 1;
    if is_group || mac == MacAddress::UNKNOWN { None } else { Some(mac) }
}

/// The route to a pod CIDR of a node that has an address in the link's subnet.
fn direct_route(node: &Node, range: IpNet, link: &Underlay) -> Option<Route> {
    let gateway = internal_ip(node, range.addr().is_ipv4())?;
    let subnet = IpNet::new(link.address, link.prefix).ok()?;
    if !subnet.contains(&gateway) {
        return None;
    }
    Some(Route { destination: range, gateway, link: link.link.clone() })
}

impl Plan {
    fn add_tunnel(&mut self, mac: MacAddress, address: IpAddr, range: IpNet) {
        let base = range.addr();
        self.routes.insert(Route { destination: range, gateway: base, link: DEVICE.to_owned() });
        self.neighbours.insert(Neighbour { mac, address: base });
        self.forwarding.insert(Neighbour { mac, address });
    }
}

/// The node's InternalIP in the given family.
fn internal_ip(node: &Node, v4: bool) -> Option<IpAddr> {
    node_address(node, "InternalIP", v4)
}

/// The node's first address of a type and family.
pub(crate) fn node_address(node: &Node, address_type: &str, v4: bool) -> Option<IpAddr> {
    let all = node.status.as_ref()?.addresses.as_ref()?;
    let of_type = all.iter().filter(|address| address.type_ == address_type);
    of_type.filter_map(|address| address.address.parse().ok()).find(|address: &IpAddr| {
        address.is_ipv4() == v4 && !address.is_unspecified() && !address.is_multicast()
    })
}

/// A node's pod CIDRs.
pub(crate) fn pod_cidrs(node: &Node) -> Vec<IpNet> {
    let Some(spec) = &node.spec else { return Vec::new() };
    let all: Vec<&String> = match &spec.pod_cidrs {
        Some(all) if !all.is_empty() => all.iter().collect(),
        _ => spec.pod_cidr.iter().collect(),
    };
    all.into_iter().filter_map(|text| parse_cidr(text)).collect()
}
