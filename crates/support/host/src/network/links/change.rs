//! Changes to links, addresses, routes and neighbours, and their rtnetlink requests. Defaults are those of iproute2.

use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::RawFd;
use std::{fmt, io};

use ipnet::IpNet;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage, CacheInfo};
use rtnetlink::packet_route::link::{InfoData, InfoVeth, LinkAttribute, LinkHeader, LinkMessage};
use rtnetlink::packet_route::neighbour::{
    NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteScope, RouteType};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use rtnetlink::{
    LinkBridge, LinkBridgePort, LinkDummy, LinkUnspec, LinkVeth, LinkVxlan, LinkWireguard,
    RouteMessageBuilder,
};
use rustix::io::Errno;

use super::{Neighbour, Route};
use crate::network::arp::MacAddress;

/// `RTPROT_BOOT`: the protocol of a route that `ip` adds without one.
pub const PROTOCOL_BOOT: u8 = 3;
/// `RT_TABLE_LOCAL`.
const LOCAL_TABLE: u32 = 255;
/// `NUD_NOARP | NUD_PERMANENT`.
const PERMANENT_FDB: NeighbourState = NeighbourState::Other(0xc0);
/// The label of an address from [`Change::RenewFloatingAddress`].
pub(super) const FLOATING_LABEL: &str = "skiff-vip";

/// A veth pair with one end on a bridge and the other in a network namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BridgedVeth {
    /// Name of the end on the bridge.
    pub name: String,
    /// Name of the bridge.
    pub bridge: String,
    /// MTU of both ends.
    pub mtu: u32,
    /// Name of the other end.
    pub peer: String,
    /// MAC address of the other end.
    pub peer_mac: MacAddress,
    /// The network namespace of the other end, which must stay open until the change is applied.
    pub peer_namespace: RawFd,
}

impl BridgedVeth {
    fn message(&self, bridge_index: u32) -> LinkMessage {
        // By default the kernel allocates queues for every CPU, and uses one.
        let single_queue = [LinkAttribute::NumTxQueues(1), LinkAttribute::NumRxQueues(1)];

        let mut peer = LinkUnspec::new_with_name(&self.peer)
            .address(self.peer_mac.0.into())
            .mtu(self.mtu)
            .setns_by_fd(self.peer_namespace)
            .build();
        peer.attributes.extend(single_queue.clone());

        let mut link = LinkVeth::new(&self.name, &self.peer)
            .mtu(self.mtu)
            .controller(bridge_index)
            .set_info_data(InfoData::Veth(InfoVeth::Peer(peer)))
            .build();
        link.attributes.extend(single_queue);
        link
    }
}

/// One change. It displays as the equivalent arguments of `ip` or `bridge`. A leading string is a link's name.
/// Deleting an object that does not exist succeeds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Creates a bridge, unless a link has that name.
    AddBridge(String),
    /// Passes the packets that cross a bridge through the IP hooks, whatever the host does for other bridges.
    FilterBridge(String),
    /// Creates a dummy link, unless a link has that name.
    AddDummy(String),
    /// Creates a veth pair.
    AddVeth {
        /// Name of this end.
        name: String,
        /// Name of the other end.
        peer: String,
        /// A process in the network namespace of the other end.
        peer_pid: u32,
    },
    /// Creates a veth pair from a bridge into another network namespace.
    AddBridgedVeth(BridgedVeth),
    /// Lets a bridge send frames from a port to every port, also back through that one (hairpin mode).
    OpenPort(String),
    /// Creates a VXLAN device that does not learn FDB entries.
    AddVxlan {
        /// Link name.
        name: String,
        /// MAC address.
        mac: MacAddress,
        /// MTU.
        mtu: u32,
        /// VNI.
        id: u32,
        /// Source address of encapsulated packets.
        local: IpAddr,
        /// UDP port.
        port: u16,
    },
    /// Creates a WireGuard device.
    AddWireGuard(String),
    /// Brings a link up.
    SetUp(String),
    /// Sets a link's MTU.
    SetMtu(String, u32),
    /// Sets a link's MAC address.
    SetMac(String, MacAddress),
    /// Sets a link's description.
    SetAlias(String, String),
    /// Attaches a link to a bridge, or detaches it.
    SetMaster(String, Option<String>),
    /// Deletes a link.
    DeleteLink(String),
    /// Assigns an address. An IPv6 address is usable at once, without duplicate address detection.
    ReplaceAddress(String, IpNet),
    /// Like [`Change::ReplaceAddress`], and an IPv4 address gets the broadcast address of its subnet.
    ReplaceSubnetAddress(String, IpNet),
    /// Removes an address.
    DeleteAddress(String, IpNet),
    /// Assigns an address that the kernel removes after this many seconds. No function of this module lists it.
    RenewFloatingAddress(String, Ipv4Addr, u32),
    /// Removes an address, if it is a floating one.
    DeleteFloatingAddress(String, Ipv4Addr),
    /// Sets a route through a gateway.
    ReplaceRoute {
        /// The route.
        route: Route,
        /// Treat the gateway as directly attached even if no prefix of the link contains it.
        onlink: bool,
        /// Routing protocol number.
        protocol: u8,
    },
    /// Deletes a route with this routing protocol number.
    DeleteRoute(Route, u8),
    /// Routes a network to a link, without a gateway.
    ReplaceLinkRoute(String, IpNet),
    /// Delivers packets for a network to this host.
    ReplaceLocalRoute(IpNet),
    /// Rejects packets for a network.
    ReplaceUnreachableRoute(IpNet),
    /// Deletes an unreachable route.
    DeleteUnreachableRoute(IpNet),
    /// Sets a permanent ARP or NDP entry.
    ReplaceNeighbour(String, Neighbour),
    /// Deletes an ARP or NDP entry.
    DeleteNeighbour(String, Neighbour),
    /// Sets a permanent FDB entry of a VXLAN device.
    ReplaceFdb(String, Neighbour),
    /// Deletes an FDB entry of a VXLAN device.
    DeleteFdb(String, Neighbour),
}

impl Change {
    /// The request and its flags. `index` looks up a link by name.
    pub(super) fn request(&self, index: impl Fn(&str) -> io::Result<u32>) -> io::Result<(Message, u16)> {
        let create = |link| (Message::NewLink(link), NLM_F_CREATE | NLM_F_EXCL);
        let set = |link| (Message::SetLink(link), 0);
        let replace = |message| (message, NLM_F_CREATE | NLM_F_REPLACE);
        let link = |name: &str| index(name).map(LinkUnspec::new_with_index);

        Ok(match self {
            Self::AddBridge(name) => create(LinkBridge::new(name).down().build()),
            Self::FilterBridge(name) => (filter_bridge(name), 0),
            Self::AddDummy(name) => create(LinkDummy::new(name).build()),
            Self::AddVeth { name, peer, peer_pid } => {
                let other = LinkUnspec::new_with_name(peer).setns_by_pid(*peer_pid).build();
                create(LinkVeth::new(name, peer).set_info_data(InfoData::Veth(InfoVeth::Peer(other))).build())
            }
            Self::AddBridgedVeth(veth) => create(veth.message(index(&veth.bridge)?)),
            Self::OpenPort(name) => (open_port(index(name)?), 0),
            Self::AddVxlan { name, mac, mtu, id, local, port } => {
                create(vxlan_message(name, *mac, *mtu, *id, *local, *port))
            }
            Self::AddWireGuard(name) => create(LinkWireguard::new(name).build()),
            Self::SetUp(name) => set(link(name)?.up().build()),
            Self::SetMtu(name, mtu) => set(link(name)?.mtu(*mtu).build()),
            Self::SetMac(name, mac) => set(link(name)?.address(mac.0.into()).build()),
            Self::SetAlias(name, alias) => set(link(name)?.alias(alias).build()),
            Self::SetMaster(name, bridge) => {
                let port = link(name)?;
                let bridge_index = if let Some(bridge) = bridge { index(bridge)? } else { 0 };
                set(port.controller(bridge_index).build())
            }
            Self::DeleteLink(name) => (Message::DelLink(link(name)?.build()), 0),
            Self::ReplaceAddress(name, net) => {
                replace(Message::NewAddress(address_message(index(name)?, *net)))
            }
            Self::ReplaceSubnetAddress(name, net) => replace(new_subnet_address(index(name)?, *net)),
            Self::DeleteAddress(name, net) => (Message::DelAddress(address_message(index(name)?, *net)), 0),
            Self::RenewFloatingAddress(name, address, seconds) => {
                replace(Message::NewAddress(floating_message(index(name)?, *address, *seconds)))
            }
            Self::DeleteFloatingAddress(name, address) => {
                (Message::DelAddress(floating_message(index(name)?, *address, 0)), 0)
            }
            Self::ReplaceRoute { route, onlink, protocol } => {
                let route = gateway_route(route, index(&route.link)?, *protocol);
                replace(Message::NewRoute(if *onlink { route.onlink() } else { route }.build()))
            }
            Self::DeleteRoute(route, protocol) => {
                delete_route(gateway_route(route, index(&route.link)?, *protocol))
            }
            Self::ReplaceLinkRoute(name, net) => replace(Message::NewRoute(
                route_builder(*net).output_interface(index(name)?).scope(RouteScope::Link).build(),
            )),
            Self::ReplaceLocalRoute(net) => {
                let local =
                    route_builder(*net).kind(RouteType::Local).scope(RouteScope::Host).table_id(LOCAL_TABLE);
                replace(Message::NewRoute(local.output_interface(index("lo")?).build()))
            }
            Self::ReplaceUnreachableRoute(net) => replace(Message::NewRoute(unreachable_route(*net).build())),
            Self::DeleteUnreachableRoute(net) => delete_route(unreachable_route(*net)),
            Self::ReplaceNeighbour(name, entry) => {
                replace(Message::NewNeighbour(neighbour_message(index(name)?, entry)))
            }
            Self::DeleteNeighbour(name, entry) => {
                (Message::DelNeighbour(neighbour_message(index(name)?, entry)), 0)
            }
            Self::ReplaceFdb(name, entry) => replace(Message::NewNeighbour(fdb_message(index(name)?, entry))),
            Self::DeleteFdb(name, entry) => (Message::DelNeighbour(fdb_message(index(name)?, entry)), 0),
        })
    }

    /// Whether an error means that the kernel is already in the requested state.
    pub(super) fn is_satisfied_by(&self, error: &io::Error) -> bool {
        let errno = Errno::from_io_error(error);
        match self {
            Self::AddBridge(_) | Self::AddDummy(_) => errno == Some(Errno::EXIST),
            Self::DeleteLink(_)
            | Self::DeleteAddress(..)
            | Self::DeleteFloatingAddress(..)
            | Self::DeleteRoute(..)
            | Self::DeleteUnreachableRoute(_)
            | Self::DeleteNeighbour(..)
            | Self::DeleteFdb(..) => {
                matches!(errno, Some(Errno::NODEV | Errno::ADDRNOTAVAIL | Errno::SRCH | Errno::NOENT))
            }
            _ => false,
        }
    }
}

fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

fn address_message(link: u32, net: IpNet) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = family(net.addr());
    message.header.prefix_len = net.prefix_len();
    message.header.index = link;
    message.header.flags.set(AddressHeaderFlags::Nodad, net.addr().is_ipv6());
    message.attributes = vec![AddressAttribute::Local(net.addr()), AddressAttribute::Address(net.addr())];
    message
}

fn floating_message(link: u32, address: Ipv4Addr, seconds: u32) -> AddressMessage {
    let mut lifetime = CacheInfo::default();
    lifetime.ifa_valid = seconds;
    lifetime.ifa_preferred = seconds;

    let mut message = address_message(link, IpAddr::V4(address).into());
    message.attributes.push(AddressAttribute::Label(FLOATING_LABEL.to_owned()));
    message.attributes.push(AddressAttribute::CacheInfo(lifetime));
    message
}

fn new_subnet_address(link: u32, net: IpNet) -> Message {
    let mut message = address_message(link, net);
    if let IpNet::V4(net) = net {
        message.attributes.push(AddressAttribute::Broadcast(net.broadcast()));
    }
    Message::NewAddress(message)
}

/// `RTM_SETLINK` would ignore the settings of a port.
fn open_port(port: u32) -> Message {
    Message::NewLink(LinkBridgePort::new(port).hairpin(true).isolated(false).build())
}

/// As for a port, the request is `RTM_NEWLINK`. The builder would also bring the bridge up.
fn filter_bridge(name: &str) -> Message {
    let mut link = LinkBridge::new(name).nf_call_iptables(true).nf_call_ip6tables(true).build();
    link.header = LinkHeader::default();
    Message::NewLink(link)
}

fn vxlan_message(name: &str, mac: MacAddress, mtu: u32, id: u32, local: IpAddr, port: u16) -> LinkMessage {
    let vxlan = LinkVxlan::new(name, id).address(mac.0.into()).mtu(mtu).port(port).learning(false);
    match local {
        IpAddr::V4(local) => vxlan.local(local).build(),
        IpAddr::V6(local) => vxlan.local6(local).build(),
    }
}

/// A unicast route in the main table.
fn route_builder(net: IpNet) -> RouteMessageBuilder {
    let mut builder = RouteMessageBuilder::<IpAddr>::new().protocol(PROTOCOL_BOOT.into());
    let RouteMessage { header, attributes, .. } = builder.get_mut();
    header.address_family = family(net.addr());
    header.destination_prefix_length = net.prefix_len();
    attributes.push(RouteAttribute::Destination(net.addr().into()));
    builder
}

fn unreachable_route(net: IpNet) -> RouteMessageBuilder {
    route_builder(net).kind(RouteType::Unreachable)
}

fn gateway_route(route: &Route, link: u32, protocol: u8) -> RouteMessageBuilder {
    let mut builder = route_builder(route.destination).output_interface(link).protocol(protocol.into());
    builder.get_mut().attributes.push(RouteAttribute::Gateway(route.gateway.into()));
    builder
}

/// The scope `NoWhere` matches a route of any scope.
fn delete_route(route: RouteMessageBuilder) -> (Message, u16) {
    (Message::DelRoute(route.scope(RouteScope::NoWhere).build()), 0)
}

fn neighbour_message(link: u32, Neighbour { mac, address }: &Neighbour) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family(*address);
    message.header.ifindex = link;
    message.header.state = NeighbourState::Permanent;
    message.attributes = vec![
        NeighbourAttribute::Destination((*address).into()),
        NeighbourAttribute::LinkLayerAddress(mac.0.into()),
    ];
    message
}

fn fdb_message(link: u32, entry: &Neighbour) -> NeighbourMessage {
    let mut message = neighbour_message(link, entry);
    message.header.family = AddressFamily::Bridge;
    message.header.state = PERMANENT_FDB;
    message.header.flags = NeighbourFlags::Own;
    message
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddBridge(name) => write!(f, "link add {name} type bridge"),
            Self::FilterBridge(name) => {
                write!(f, "link set {name} type bridge nf_call_iptables 1 nf_call_ip6tables 1")
            }
            Self::AddDummy(name) => write!(f, "link add {name} type dummy"),
            Self::AddVeth { name, peer, peer_pid } => {
                write!(f, "link add {name} type veth peer name {peer} netns {peer_pid}")
            }
            Self::AddVxlan { name, mac, mtu, id, local, port } => write!(
                f,
                "link add {name} address {mac} mtu {mtu} type vxlan id {id} local {local} dstport {port} nolearning"
            ),
            Self::AddBridgedVeth(BridgedVeth { name, bridge, mtu, peer, .. }) => {
                write!(f, "link add {name} mtu {mtu} master {bridge} type veth peer name {peer}")
            }
            Self::OpenPort(name) => write!(f, "link set {name} type bridge_slave hairpin on isolated off"),
            Self::SetAlias(name, alias) => write!(f, "link set {name} alias {alias:?}"),
            Self::ReplaceSubnetAddress(name, net) => write!(f, "address replace {net} brd + dev {name}"),
            Self::AddWireGuard(name) => write!(f, "link add {name} type wireguard"),
            Self::RenewFloatingAddress(name, address, seconds) => {
                write!(f, "address replace {address} dev {name} label {FLOATING_LABEL} valid_lft {seconds}")
            }
            Self::DeleteFloatingAddress(name, address) => {
                write!(f, "address delete {address} dev {name} label {FLOATING_LABEL}")
            }
            Self::SetUp(name) => write!(f, "link set {name} up"),
            Self::SetMtu(name, mtu) => write!(f, "link set {name} mtu {mtu}"),
            Self::SetMac(name, mac) => write!(f, "link set {name} address {mac}"),
            Self::SetMaster(name, Some(bridge)) => write!(f, "link set {name} master {bridge}"),
            Self::SetMaster(name, None) => write!(f, "link set {name} nomaster"),
            Self::DeleteLink(name) => write!(f, "link delete {name}"),
            Self::ReplaceAddress(name, net) => write!(f, "address replace {net} dev {name}"),
            Self::DeleteAddress(name, net) => write!(f, "address delete {net} dev {name}"),
            Self::ReplaceRoute { route, onlink, protocol } => {
                write!(f, "route replace {route}{} protocol {protocol}", if *onlink { " onlink" } else { "" })
            }
            Self::DeleteRoute(route, protocol) => write!(f, "route delete {route} protocol {protocol}"),
            Self::ReplaceLinkRoute(name, net) => write!(f, "route replace {net} dev {name}"),
            Self::ReplaceLocalRoute(net) => write!(f, "route replace local {net} dev lo"),
            Self::ReplaceUnreachableRoute(net) => write!(f, "route replace unreachable {net}"),
            Self::DeleteUnreachableRoute(net) => write!(f, "route delete unreachable {net}"),
            Self::ReplaceNeighbour(name, Neighbour { mac, address }) => {
                write!(f, "neighbour replace {address} lladdr {mac} dev {name} nud permanent")
            }
            Self::DeleteNeighbour(name, entry) => write!(f, "neighbour delete {} dev {name}", entry.address),
            Self::ReplaceFdb(name, Neighbour { mac, address }) => {
                write!(f, "fdb replace {mac} dev {name} dst {address} self permanent")
            }
            Self::DeleteFdb(name, Neighbour { mac, address }) => {
                write!(f, "fdb delete {mac} dev {name} dst {address} self")
            }
        }
    }
}
