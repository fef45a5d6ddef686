//! Blocking rtnetlink requests. Messages are the `rtnetlink` crate's; its connection is not used, because it ignores
//! `NLM_F_DUMP_INTR` and drops messages that it cannot decode.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;

use ipnet::IpNet;
use rtnetlink::packet_core::{
    DecodeError, NetlinkSerializable, NlasIterator, Parseable, ParseableParametrized,
};
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope};
use rtnetlink::packet_route::link::{
    InfoData, InfoVxlan, LinkAttribute, LinkExtentMask, LinkFlags, LinkHeader, LinkInfo, LinkMessage,
};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use rtnetlink::sys;
use rustix::io::Errno;
use rustix::net::netdevice;

use super::change::FLOATING_LABEL;
use super::{Change, LinkError, Neighbour, Route};
use crate::network::arp::MacAddress;
use crate::network::netlink::{self, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, Socket};

const IP_FAMILIES: [AddressFamily; 2] = [AddressFamily::Inet, AddressFamily::Inet6];
/// Size of `struct ifinfomsg`.
const LINK_HEADER_BYTES: usize = 16;
const IFLA_LINKINFO: u16 = 18;
const IFLA_INFO_KIND: u16 = 1;
/// `IFLA_ADDRESS`, `IFLA_IFNAME`, `IFLA_MTU`, `IFLA_LINK`, `IFLA_MASTER` and `IFLA_IFALIAS`.
const USED_LINK_ATTRIBUTES: [u16; 6] = [1, 3, 4, 5, 10, 20];
const IFLA_INFO_DATA: u16 = 2;
const IFLA_BR_NF_CALL_IPTABLES: u16 = 36;
const IFLA_BR_NF_CALL_IP6TABLES: u16 = 37;
const IFLA_INFO_SLAVE_DATA: u16 = 5;
const IFLA_BRPORT_MODE: u16 = 4;
const IFLA_BRPORT_ISOLATED: u16 = 33;

#[derive(Default)]
pub(crate) struct LinkDetails {
    pub index: u32,
    pub name: String,
    pub up: bool,
    /// It is up and has a carrier.
    pub is_running: bool,
    pub mtu: u32,
    pub mac: Option<MacAddress>,
    pub alias: String,
    /// The index of its bridge.
    pub master: Option<u32>,
    /// The index of a veth's other end, in that end's network namespace.
    pub peer: Option<u32>,
    /// Whether it is as after [`Change::OpenPort`].
    pub is_open_port: bool,
    /// Whether it is a bridge that lacks [`Change::FilterBridge`].
    pub is_unfiltered_bridge: bool,
    /// Empty unless the link is a VXLAN device.
    pub vxlan: Vec<InfoVxlan>,
}

pub(crate) struct LinkAddress {
    pub link: u32,
    pub net: IpNet,
    pub global: bool,
    /// Not an IPv6 privacy address, nor a deprecated or duplicate one.
    pub stable: bool,
    /// Duplicate address detection has not passed, so nothing can bind to it.
    pub tentative: bool,
}

impl LinkAddress {
    pub(crate) fn ipv4(&self) -> Option<Ipv4Addr> {
        match self.net {
            IpNet::V4(net) => Some(net.addr()),
            IpNet::V6(_) => None,
        }
    }
}

/// A blocking rtnetlink socket. It stays in the network namespace of the thread that opened it.
pub struct RouteSocket(pub(crate) Socket);

impl RouteSocket {
    /// Needs no privileges.
    pub fn open() -> Result<Self, LinkError> {
        let open = || {
            let mut socket = sys::Socket::new(sys::protocols::NETLINK_ROUTE)?;
            socket.bind_auto()?;
            // Lets the kernel filter dumps. Linux before 4.20 cannot, so every reader below filters too.
            match socket.set_netlink_get_strict_chk(true) {
                Err(error) if Errno::from_io_error(&error) != Some(Errno::NOPROTOOPT) => Err(error),
                _ => Socket::from_bound(socket.as_fd().try_clone_to_owned()?),
            }
        };
        open().map(Self).map_err(LinkError::during("open an rtnetlink socket"))
    }

    pub(crate) fn index(&self, name: &str) -> Result<Option<u32>, LinkError> {
        match netdevice::name_to_index(&self.0, name) {
            Err(Errno::NODEV) => Ok(None),
            found => found.map(Some).map_err(io::Error::from).map_err(LinkError::during("look up a link")),
        }
    }

    /// Tries every change, in order, and returns the first error.
    pub fn apply(&self, changes: &[Change]) -> Result<(), LinkError> {
        let mut outcome = Ok(());
        for change in changes {
            if let Err(error) = self.apply_one(change)
                && !change.is_satisfied_by(&error)
            {
                outcome = outcome.and(Err(LinkError::Rejected { change: change.to_string(), error }));
            }
        }
        outcome
    }

    fn apply_one(&self, change: &Change) -> io::Result<()> {
        let (message, flags) = change.request(|name| Ok(netdevice::name_to_index(&self.0, name)?))?;
        self.0.send(&encode(&message, flags | NLM_F_ACK))?;
        self.0.read_acknowledgements(0).map_err(|refused| refused.source)
    }

    /// Decodes the messages of a dump whose address family, the first byte of each, is among `families`.
    fn dump<T>(
        &self,
        operation: &'static str,
        request: &Message,
        families: &[AddressFamily],
        decode: impl Fn(&[u8]) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, LinkError> {
        let failed = LinkError::during(operation);
        let results = self.0.dump(&encode(request, NLM_F_DUMP), |message| {
            let family = AddressFamily::from(*message.body.first()?);
            if families.contains(&family) { Some(decode(message.body)) } else { None }
        });

        let decoded: Result<Vec<T>, DecodeError> = results.map_err(failed)?.into_iter().collect();
        decoded.map_err(|error| failed(io::Error::other(error)))
    }

    /// A link's addresses of global scope. A link that does not exist has none.
    pub fn global_addresses(&self, name: &str) -> Result<Vec<IpNet>, LinkError> {
        let Some(index) = self.index(name)? else { return Ok(Vec::new()) };
        let addresses = self.addresses(Some(index))?;
        Ok(addresses.iter().filter(|address| address.global).map(|address| address.net).collect())
    }

    /// Whether a link passes packets. The kernel notices a carrier a moment after the link is brought up.
    pub fn is_running(&self, name: &str) -> Result<bool, LinkError> {
        let failed = LinkError::during("read the state of a link");
        Ok(self.link_named(name)?.ok_or_else(|| failed(Errno::NODEV.into()))?.is_running)
    }

    pub(crate) fn link_named(&self, name: &str) -> Result<Option<LinkDetails>, LinkError> {
        let mut request = link_request();
        request.attributes.push(LinkAttribute::IfName(name.to_owned()));
        self.one_link(request)
    }

    pub(crate) fn link_at(&self, index: u32) -> Result<Option<LinkDetails>, LinkError> {
        let mut request = link_request();
        request.header.index = index;
        self.one_link(request)
    }

    fn one_link(&self, request: LinkMessage) -> Result<Option<LinkDetails>, LinkError> {
        let failed = LinkError::during("read the state of a link");
        let request = encode(&Message::GetLink(request), NLM_F_ACK);
        match self.0.dump(&request, |message| Some(decode_link(message.body))) {
            Ok(mut found) => found.pop().transpose().map_err(|error| failed(io::Error::other(error))),
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NODEV) => Ok(None),
            Err(error) => Err(failed(error)),
        }
    }

    /// The names of the links that are set up, with or without a carrier.
    pub fn links_that_are_up(&self) -> Result<Vec<String>, LinkError> {
        Ok(self.links()?.into_iter().filter(|link| link.up).map(|link| link.name).collect())
    }

    pub(crate) fn links(&self) -> Result<Vec<LinkDetails>, LinkError> {
        let request = Message::GetLink(link_request());
        self.dump("list links", &request, &[AddressFamily::Unspec], decode_link)
    }

    /// The addresses of one link, or of all. A link that was deleted meanwhile has none.
    pub(crate) fn addresses(&self, link: Option<u32>) -> Result<Vec<LinkAddress>, LinkError> {
        let mut request = AddressMessage::default();
        request.header.index = link.unwrap_or(0);
        let request = Message::GetAddress(request);

        let all = match self.dump("list addresses", &request, &IP_FAMILIES, AddressMessage::parse) {
            Err(LinkError::Io { error, .. }) if Errno::from_io_error(&error) == Some(Errno::NODEV) => {
                Vec::new()
            }
            all => all?,
        };
        let addresses = all.iter().filter_map(decode_address);
        Ok(addresses.filter(|found| link.is_none_or(|link| link == found.link)).collect())
    }

    /// The main table's routes through a gateway that have this routing protocol number.
    pub(super) fn routes(&self, protocol: u8, links: &[LinkDetails]) -> Result<Vec<Route>, LinkError> {
        Ok(self.route_messages(protocol)?.iter().filter_map(|message| decode_route(message, links)).collect())
    }

    /// The destinations of a protocol's routes in the main table, with or without a gateway.
    pub(super) fn route_destinations(&self, protocol: u8) -> Result<Vec<IpNet>, LinkError> {
        Ok(self.route_messages(protocol)?.iter().filter_map(decode_destination).collect())
    }

    /// The destinations that the main table routes to a link.
    pub(super) fn destinations_of_link(&self, link: u32) -> Result<Vec<IpNet>, LinkError> {
        let through_link = RouteAttribute::Oif(link);
        let mut request = RouteMessage::default();
        request.attributes.push(through_link.clone());

        let all = self.dump("list routes", &Message::GetRoute(request), &IP_FAMILIES, RouteMessage::parse)?;
        let selected = all.iter().filter(|route| {
            route.header.table == RouteHeader::RT_TABLE_MAIN && route.attributes.contains(&through_link)
        });
        Ok(selected.filter_map(decode_destination).collect())
    }

    fn route_messages(&self, protocol: u8) -> Result<Vec<RouteMessage>, LinkError> {
        let mut found = Vec::new();
        for family in IP_FAMILIES {
            // The request names no table: that is an error in a namespace whose main table is still unused.
            let mut request = RouteMessage::default();
            request.header.address_family = family;
            request.header.protocol = protocol.into();

            let all =
                self.dump("list routes", &Message::GetRoute(request), &[family], RouteMessage::parse)?;
            let ours = all.into_iter().filter(|RouteMessage { header, .. }| {
                header.table == RouteHeader::RT_TABLE_MAIN && header.protocol == protocol.into()
            });
            found.extend(ours);
        }
        Ok(found)
    }

    /// The permanent ARP and NDP entries of a link.
    pub(super) fn neighbours(&self, link: u32) -> Result<Vec<Neighbour>, LinkError> {
        let mut request = NeighbourMessage::default();
        request.attributes.push(NeighbourAttribute::IfIndex(link));
        let request = Message::GetNeighbour(request);

        let all = self.dump("list neighbours", &request, &IP_FAMILIES, NeighbourMessage::parse)?;
        let permanent = all.iter().filter(|entry| entry.header.state == NeighbourState::Permanent);
        Ok(permanent.filter_map(|entry| decode_neighbour(entry, link)).collect())
    }

    pub(super) fn fdb(&self, link: u32) -> Result<Vec<Neighbour>, LinkError> {
        let mut request = NeighbourMessage::default();
        request.header.family = AddressFamily::Bridge;
        request.header.ifindex = link;
        let request = Message::GetNeighbour(request);

        let all =
            self.dump("list FDB entries", &request, &[AddressFamily::Bridge], NeighbourMessage::parse)?;
        Ok(all.iter().filter_map(|entry| decode_neighbour(entry, link)).collect())
    }
}

/// Without IPv6's statistics, which the kernel would add up over all CPUs for each link.
fn link_request() -> LinkMessage {
    let mut request = LinkMessage::default();
    request.attributes.push(LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats]));
    request
}

fn encode(message: &Message, flags: u16) -> Vec<u8> {
    let mut body = vec![0; message.buffer_len()];
    message.serialize(&mut body);

    let mut bytes = Vec::new();
    netlink::put_message(&mut bytes, message.message_type(), NLM_F_REQUEST | flags, 0, |out| {
        out.extend(body)
    });
    bytes
}

/// Decodes attribute by attribute: an unused one that a newer kernel has extended must not hide the link.
fn decode_link(body: &[u8]) -> Result<LinkDetails, DecodeError> {
    let header = LinkHeader::parse(body)?;
    let mut link = LinkDetails {
        index: header.index,
        up: header.flags.contains(LinkFlags::Up),
        is_running: header.flags.contains(LinkFlags::Running),
        is_open_port: is_open_port(&body[LINK_HEADER_BYTES..]),
        is_unfiltered_bridge: is_unfiltered_bridge(&body[LINK_HEADER_BYTES..]),
        ..LinkDetails::default()
    };

    for attribute in NlasIterator::new(&body[LINK_HEADER_BYTES..]) {
        // Each pod has a link with a kilobyte of statistics and settings, which take long to decode.
        let attribute = attribute?;
        let is_vxlan_info = attribute.kind() == IFLA_LINKINFO
            && netlink::find_attribute(attribute.value(), IFLA_INFO_KIND) == Some(b"vxlan\0");
        if !is_vxlan_info && !USED_LINK_ATTRIBUTES.contains(&attribute.kind()) {
            continue;
        }

        match LinkAttribute::parse_with_param(&attribute, header.interface_family) {
            Ok(LinkAttribute::IfName(name)) => link.name = name,
            Ok(LinkAttribute::IfAlias(alias)) => link.alias = alias,
            Ok(LinkAttribute::Controller(index)) => link.master = Some(index),
            Ok(LinkAttribute::Link(index)) => link.peer = Some(index),
            Ok(LinkAttribute::Mtu(mtu)) => link.mtu = mtu,
            Ok(LinkAttribute::Address(bytes)) => link.mac = bytes.try_into().ok().map(MacAddress),
            Ok(LinkAttribute::LinkInfo(all)) => {
                for info in all {
                    if let LinkInfo::Data(InfoData::Vxlan(settings)) = info {
                        link.vxlan = settings;
                    }
                }
            }
            _ => {}
        }
    }
    Ok(link)
}

/// Reads only the two flags, for the same reason.
fn is_open_port(attributes: &[u8]) -> bool {
    let info = netlink::find_attribute(attributes, IFLA_LINKINFO).unwrap_or_default();
    let port = netlink::find_attribute(info, IFLA_INFO_SLAVE_DATA).unwrap_or_default();
    let is_set = |flag| netlink::find_attribute(port, flag) == Some(&[1]);
    is_set(IFLA_BRPORT_MODE) && !is_set(IFLA_BRPORT_ISOLATED)
}

/// A kernel that cannot filter bridges reports neither option.
fn is_unfiltered_bridge(attributes: &[u8]) -> bool {
    let info = netlink::find_attribute(attributes, IFLA_LINKINFO).unwrap_or_default();
    let options = netlink::find_attribute(info, IFLA_INFO_DATA).unwrap_or_default();
    let is_off = |option| netlink::find_attribute(options, option) == Some(&[0]);
    netlink::find_attribute(info, IFLA_INFO_KIND) == Some(b"bridge\0")
        && (is_off(IFLA_BR_NF_CALL_IPTABLES) || is_off(IFLA_BR_NF_CALL_IP6TABLES))
}

/// Whether a notification is about a floating address, which is renewed all the time.
pub(crate) fn is_floating(body: &[u8]) -> bool {
    let label = AddressAttribute::Label(FLOATING_LABEL.to_owned());
    AddressMessage::parse(body).is_ok_and(|message| message.attributes.contains(&label))
}

fn decode_address(AddressMessage { header, attributes, .. }: &AddressMessage) -> Option<LinkAddress> {
    let mut local = None;
    let mut other = None;
    for attribute in attributes {
        match attribute {
            AddressAttribute::Local(address) => local = Some(*address),
            // The peer of a point-to-point link; otherwise IPv6 sends only this one.
            AddressAttribute::Address(address) => other = Some(*address),
            // It may move to another host at any time, so nothing may take it for one of this host's.
            AddressAttribute::Label(label) if label == FLOATING_LABEL => return None,
            _ => {}
        }
    }

    let net = IpNet::new(local.or(other)?, header.prefix_len).ok()?;
    // For IPv6, `Secondary` means temporary.
    let unstable =
        AddressHeaderFlags::Secondary | AddressHeaderFlags::Deprecated | AddressHeaderFlags::Dadfailed;
    let stable = net.addr().is_ipv4() || !header.flags.intersects(unstable);
    let tentative = header.flags.contains(AddressHeaderFlags::Tentative);
    Some(LinkAddress {
        link: header.index,
        net,
        global: header.scope == AddressScope::Universe,
        stable,
        tentative,
    })
}

fn route_ip(address: &RouteAddress) -> Option<IpAddr> {
    match *address {
        RouteAddress::Inet(address) => Some(IpAddr::V4(address)),
        RouteAddress::Inet6(address) => Some(IpAddr::V6(address)),
        _ => None,
    }
}

fn decode_destination(message: &RouteMessage) -> Option<IpNet> {
    let address = message.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(address) => route_ip(address),
        _ => None,
    })?;
    IpNet::new(address, message.header.destination_prefix_length).ok()
}

fn decode_route(message: &RouteMessage, links: &[LinkDetails]) -> Option<Route> {
    let mut destination = None;
    let mut gateway = None;
    let mut link = None;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(address) => destination = route_ip(address),
            RouteAttribute::Gateway(address) => gateway = route_ip(address),
            RouteAttribute::Oif(index) => link = links.iter().find(|link| link.index == *index),
            _ => {}
        }
    }

    // A default route has no destination.
    let destination = IpNet::new(destination.or(gateway)?, message.header.destination_prefix_length).ok()?;
    Some(Route { destination: destination.trunc(), gateway: gateway?, link: link?.name.clone() })
}

fn decode_neighbour(message: &NeighbourMessage, link: u32) -> Option<Neighbour> {
    if message.header.ifindex != link {
        return None;
    }

    let mut mac = None;
    let mut address = None;
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes[..].try_into().ok().map(MacAddress),
            NeighbourAttribute::Destination(NeighbourAddress::Inet(v4)) => address = Some((*v4).into()),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6)) => address = Some((*v6).into()),
            // In an FDB entry only the length tells the family.
            NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => {
                address = netlink::decode_ip(bytes);
            }
            _ => {}
        }
    }
    Some(Neighbour { mac: mac?, address: address? })
}
