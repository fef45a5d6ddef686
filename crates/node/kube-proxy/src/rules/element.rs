//! Keys and values of map elements, in nft's syntax and in the kernel's encoding.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use host::network::ip_family::IpFamily;

use crate::plan::Protocol;

/// A map that all Services share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MapName {
    /// Pods that may reach themselves through a Service.
    Hairpin,
    /// Addresses outside the Service CIDR that reject connections for lack of backends.
    Refused,
    /// Node ports that do so.
    RefusedNodePorts,
    /// Node ports that are not served on 127.0.0.1.
    OffLocalhost,
    /// Addresses with source ranges, and the chains that check them.
    Restricted,
    /// The same for node ports.
    RestrictedNodePorts,
    /// Addresses assigned to the node for IPVS.
    Held,
    /// The ports that IPVS serves at those addresses.
    Served,
    /// Addresses or node ports, and the chains that choose their backends.
    Frontends(MapGroup),
    /// The K-th backend of each address or node port.
    Slot(MapGroup, u16),
}

/// A group of maps and chains. Addresses and node ports have different key types, and external clients may reach other
/// backends than internal ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MapGroup {
    /// Addresses.
    Service,
    /// Node ports.
    Node,
    /// Addresses for clients outside, where they may reach this node's pods only.
    ServiceLocal,
    /// Node ports for clients outside, where they may reach this node's pods only.
    NodeLocal,
}

impl MapGroup {
    /// All of them.
    pub const ALL: [Self; 4] = [Self::Service, Self::Node, Self::ServiceLocal, Self::NodeLocal];

    /// How names of maps and chains begin.
    pub fn prefix(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Node => "node",
            Self::ServiceLocal => "service-local",
            Self::NodeLocal => "node-local",
        }
    }

    /// The type of the key.
    pub fn key_type(self, ip: IpFamily) -> String {
        let protocol_and_port = "inet_proto . inet_service";
        match self {
            Self::Service | Self::ServiceLocal => format!("{} . {protocol_and_port}", ip.nft_type()),
            Self::Node | Self::NodeLocal => protocol_and_port.to_owned(),
        }
    }

    /// The expression that takes the key from a packet.
    pub fn key_expression(self, ip: IpFamily) -> String {
        let protocol_and_port = "meta l4proto . th dport";
        match self {
            Self::Service | Self::ServiceLocal => format!("{} daddr . {protocol_and_port}", ip.nft()),
            Self::Node | Self::NodeLocal => protocol_and_port.to_owned(),
        }
    }
}

impl MapName {
    /// As nft writes it after `type`.
    pub fn kind(self, ip: IpFamily) -> String {
        let address = ip.nft_type();
        match self {
            Self::Hairpin => format!("{address} . {address}"),
            Self::Refused | Self::Served => MapGroup::Service.key_type(ip),
            Self::RefusedNodePorts | Self::OffLocalhost => MapGroup::Node.key_type(ip),
            Self::Held => address.to_owned(),
            Self::Restricted => format!("{} : verdict", MapGroup::Service.key_type(ip)),
            Self::RestrictedNodePorts => format!("{} : verdict", MapGroup::Node.key_type(ip)),
            Self::Frontends(group) => format!("{} : verdict", group.key_type(ip)),
            Self::Slot(group, _) => format!("{} : {address} . inet_service", group.key_type(ip)),
        }
    }
}

impl fmt::Display for MapName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Hairpin => write!(formatter, "hairpin"),
            Self::Refused => write!(formatter, "refused"),
            Self::RefusedNodePorts => write!(formatter, "refused-node-ports"),
            Self::OffLocalhost => write!(formatter, "off-localhost"),
            Self::Restricted => write!(formatter, "restricted"),
            Self::RestrictedNodePorts => write!(formatter, "restricted-node-ports"),
            Self::Held => write!(formatter, "held"),
            Self::Served => write!(formatter, "served"),
            Self::Frontends(group) => write!(formatter, "{}-frontends", group.prefix()),
            Self::Slot(group, slot) => write!(formatter, "{}-slot-{slot}", group.prefix()),
        }
    }
}

/// The key of an element.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// A service address.
    Address(IpAddr, Protocol, u16),
    /// A node port.
    Node(Protocol, u16),
    /// A source and a destination.
    Pair(IpAddr, IpAddr),
    /// An address with all its ports.
    Host(IpAddr),
}

impl Key {
    /// Reads what nft writes.
    pub fn parse(text: &str) -> Option<Self> {
        match text.split(" . ").collect::<Vec<_>>()[..] {
            [address, protocol, port] => Some(Self::Address(
                address.parse().ok()?,
                Protocol::from_nft_name(protocol)?,
                port.parse().ok()?,
            )),
            [one, other] => match Protocol::from_nft_name(one) {
                Some(protocol) => Some(Self::Node(protocol, other.parse().ok()?)),
                None => Some(Self::Pair(one.parse().ok()?, other.parse().ok()?)),
            },
            [address] => Some(Self::Host(address.parse().ok()?)),
            _ => None,
        }
    }

    /// The kernel's encoding: each part is padded to four bytes.
    pub fn bytes(self) -> Vec<u8> {
        match self {
            Self::Address(address, protocol, port) => {
                let port = port.to_be_bytes();
                [&octets(address)[..], &[protocol.number(), 0, 0, 0], &port, &[0, 0]].concat()
            }
            Self::Node(protocol, port) => {
                let port = port.to_be_bytes();
                vec![protocol.number(), 0, 0, 0, port[0], port[1], 0, 0]
            }
            Self::Pair(one, other) => [octets(one), octets(other)].concat(),
            Self::Host(address) => octets(address),
        }
    }
}

/// An address in the kernel's encoding.
pub fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// The value of an element.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// None: the element is in a set.
    Nothing,
    /// `goto` a chain.
    Goto(Arc<str>),
    /// `jump` to a chain.
    Jump(Arc<str>),
    /// `drop`.
    Drop,
    /// The DNAT target.
    Backend(IpAddr, u16),
}

impl Value {
    /// Reads what nft writes.
    pub fn parse(text: &str) -> Option<Self> {
        match text.split_once(' ') {
            None if text.is_empty() => Some(Self::Nothing),
            None if text == "drop" => Some(Self::Drop),
            Some(("goto", chain)) => Some(Self::Goto(chain.into())),
            Some(("jump", chain)) => Some(Self::Jump(chain.into())),
            _ => {
                let (address, port) = text.split_once(" . ")?;
                Some(Self::Backend(address.parse().ok()?, port.parse().ok()?))
            }
        }
    }
}
