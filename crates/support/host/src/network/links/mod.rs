//! Links, addresses, routes, neighbours and FDB entries over rtnetlink: read, changed and monitored. Unless a function
//! names another, it acts in the network namespace of the calling thread.

mod bridge;
mod change;
mod primary;
mod socket;

use std::net::{IpAddr, Ipv4Addr};
use std::{fmt, io};

use ipnet::IpNet;
use offload::fs::File;
use rtnetlink::packet_route::link::InfoVxlan;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

pub use bridge::{PodBridge, PodPort, PortOwner, Repair, mac_of};
pub use change::{BridgedVeth, Change, PROTOCOL_BOOT};
pub use primary::{HostAddress, Reach, host_addresses, primary_address};
pub(crate) use primary::{is_internal, primary_address_of_any_family};
use socket::LinkAddress;
pub use socket::RouteSocket;
pub(crate) use socket::{LinkDetails, is_floating};

use crate::network::arp::MacAddress;
use crate::notify::Watch;
use crate::process::Identity;

/// A failure to read or change the network configuration.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The kernel rejected a change.
    #[error("failed to apply \"{change}\": {error}")]
    Rejected {
        /// The change, in the syntax of `ip`.
        change: String,
        /// The kernel's error.
        error: io::Error,
    },
    /// Another operation failed.
    #[error("failed to {operation}: {error}")]
    Io {
        /// The operation.
        operation: &'static str,
        /// The cause.
        error: io::Error,
    },
    /// No link has the address.
    #[error("no network interface has the address {0}")]
    NoSuchAddress(IpAddr),
    /// An option of a link cannot be set.
    #[error(transparent)]
    Sysctl(#[from] crate::system::tunables::SysctlError),
}

impl LinkError {
    fn during(operation: &'static str) -> impl Fn(io::Error) -> Self + Copy {
        move |error| Self::Io { operation, error }
    }
}

/// A network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    /// Link name.
    pub name: String,
    /// Whether it is administratively up.
    pub up: bool,
    /// IPv4 addresses.
    pub addresses: Vec<Ipv4Addr>,
}

/// The link through which a node reaches other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Underlay {
    /// Link name.
    pub link: String,
    /// MTU.
    pub mtu: u32,
    /// The node's address on the link.
    pub address: IpAddr,
    /// Prefix length of that address.
    pub prefix: u8,
}

/// The settings that every kind of link has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkState {
    /// MTU.
    pub mtu: u32,
    /// Whether it is administratively up.
    pub up: bool,
    /// Addresses of global scope.
    pub addresses: Vec<IpAddr>,
}

/// A VXLAN device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vxlan {
    /// MAC address.
    pub mac: MacAddress,
    /// MTU.
    pub mtu: u32,
    /// Whether it is administratively up.
    pub up: bool,
    /// VNI.
    pub id: u32,
    /// UDP port.
    pub port: u16,
    /// Source address of encapsulated packets.
    pub local: Option<IpAddr>,
    /// Addresses of global scope.
    pub addresses: Vec<IpAddr>,
}

/// A route through a gateway, in the main table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// Destination network.
    pub destination: IpNet,
    /// Next hop.
    pub gateway: IpAddr,
    /// Outgoing link.
    pub link: String,
}

impl fmt::Display for Route {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} via {} dev {}", self.destination, self.gateway, self.link)
    }
}

/// An ARP, NDP or FDB entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Neighbour {
    /// MAC address.
    pub mac: MacAddress,
    /// The neighbour's address; in an FDB entry, the remote VTEP's.
    pub address: IpAddr,
}

/// The kernel's state of an overlay network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OverlayState {
    /// The VXLAN device, if it exists.
    pub vxlan: Option<Vxlan>,
    /// Routes with the overlay's routing protocol number.
    pub routes: Vec<Route>,
    /// Permanent neighbours on the device.
    pub neighbours: Vec<Neighbour>,
    /// FDB entries of the device.
    pub forwarding: Vec<Neighbour>,
}

/// Runs requests on a blocking thread, since they wait for the kernel's RTNL lock. They act in the socket's network namespace,
/// whichever that thread is in.
async fn run_blocking<T: Send + 'static>(
    socket: RouteSocket,
    work: impl FnOnce(&RouteSocket) -> Result<T, LinkError> + Send + 'static,
) -> Result<T, LinkError> {
    let done = small_code::spawn_blocking(move || work(&socket)).await;
    done.map_err(io::Error::from).map_err(LinkError::during("run an rtnetlink request"))?
}

/// Lists all links.
pub async fn all() -> Result<Vec<Link>, LinkError> {
    run_blocking(RouteSocket::open()?, |socket| {
        let links = socket.links()?;
        let addresses = socket.addresses(None)?;

        let mut all = Vec::with_capacity(links.len());
        for LinkDetails { index, name, up, .. } in links {
            let own = addresses.iter().filter(|address| address.link == index);
            all.push(Link { name, up, addresses: own.filter_map(LinkAddress::ipv4).collect() });
        }
        Ok(all)
    })
    .await
}

/// Finds the link that has an address.
pub async fn underlay(address: IpAddr) -> Result<Underlay, LinkError> {
    run_blocking(RouteSocket::open()?, move |socket| {
        // Link by link: a dump of all addresses may never be consistent while kube-proxy adds thousands for IPVS.
        for LinkDetails { index, name, mtu, .. } in socket.links()? {
            if let Some(own) = socket.addresses(Some(index))?.iter().find(|own| own.net.addr() == address) {
                return Ok(Underlay { link: name, mtu, address, prefix: own.net.prefix_len() });
            }
        }
        Err(LinkError::NoSuchAddress(address))
    })
    .await
}

/// This host's addresses whose subnet contains `address`, each with its link. Blocks briefly.
pub fn attached_to(address: IpAddr) -> Result<Vec<Underlay>, LinkError> {
    let socket = RouteSocket::open()?;
    let mut found = Vec::new();
    for LinkDetails { index, name, mtu, .. } in socket.links()? {
        for own in socket.addresses(Some(index))?.iter().filter(|own| own.net.contains(&address)) {
            found.push(Underlay {
                link: name.clone(),
                mtu,
                address: own.net.addr(),
                prefix: own.net.prefix_len(),
            });
        }
    }
    Ok(found)
}

/// Reads one link. `None` if it does not exist.
pub async fn link_state(name: &'static str) -> Result<Option<LinkState>, LinkError> {
    run_blocking(RouteSocket::open()?, move |socket| {
        let Some(link) = socket.links()?.into_iter().find(|link| link.name == name) else { return Ok(None) };
        let addresses = socket.global_addresses(name)?.iter().map(IpNet::addr).collect();
        Ok(Some(LinkState { mtu: link.mtu, up: link.up, addresses }))
    })
    .await
}

/// The destinations of the routes that have a routing protocol number.
pub(crate) async fn route_destinations(protocol: u8) -> Result<Vec<IpNet>, LinkError> {
    run_blocking(RouteSocket::open()?, move |socket| socket.route_destinations(protocol)).await
}

/// Whether a socket can be bound to an address. Other failures are left to the real listener, which reports them.
pub fn can_bind(address: IpAddr) -> bool {
    let bound = std::net::UdpSocket::bind((address, 0));
    !bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

/// Reads a VXLAN device, its entries, and the routes that have a routing protocol number.
pub async fn overlay_state(device: &'static str, protocol: u8) -> Result<OverlayState, LinkError> {
    run_blocking(RouteSocket::open()?, move |socket| {
        let links = socket.links()?;
        let mut state = OverlayState { routes: socket.routes(protocol, &links)?, ..OverlayState::default() };
        if let Some(link) = links.iter().find(|link| link.name == device) {
            state.vxlan = decode_vxlan(link, &socket.addresses(Some(link.index))?);
            state.neighbours = socket.neighbours(link.index)?;
            state.forwarding = socket.fdb(link.index)?;
        }
        Ok(state)
    })
    .await
}

fn decode_vxlan(link: &LinkDetails, addresses: &[LinkAddress]) -> Option<Vxlan> {
    let mut id = None;
    let mut port = None;
    let mut local = None;
    for setting in &link.vxlan {
        match *setting {
            InfoVxlan::Id(value) => id = Some(value),
            InfoVxlan::Port(value) => port = Some(value),
            InfoVxlan::Local(address) => local = Some(address.into()),
            InfoVxlan::Local6(address) => local = Some(address.into()),
            _ => {}
        }
    }

    let addresses = addresses.iter().filter(|own| own.global).map(|own| own.net.addr()).collect();
    Some(Vxlan { mac: link.mac?, mtu: link.mtu, up: link.up, id: id?, port: port?, local, addresses })
}

/// Tries every change, in order, and returns the first error.
pub async fn apply(changes: impl Into<Vec<Change>>) -> Result<(), LinkError> {
    let changes = changes.into();
    run_blocking(RouteSocket::open()?, move |socket| socket.apply(&changes)).await
}

/// Runs `work` in a network namespace and waits for it. The sockets that it opens stay in that namespace.
pub fn in_namespace<T: Send>(namespace: &File, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    crate::process::namespaces::on_own_thread(|thread| thread.enter(namespace).map(|()| work()))?
}

/// Like [`apply`], in the network namespace of a process.
pub async fn apply_in(process: Identity, changes: impl Into<Vec<Change>>) -> Result<(), LinkError> {
    let failed = LinkError::during("enter the network namespace of a process");
    let namespace = File::open(format!("/proc/{}/ns/net", process.pid)).map_err(failed)?;
    let socket = in_namespace(&namespace, RouteSocket::open).map_err(failed)??;

    let changes = changes.into();
    run_blocking(socket, move |socket| socket.apply(&changes)).await
}

/// Reports changes to links, addresses, routes, neighbours and FDB entries, including this process's own.
#[derive(Debug)]
pub struct Monitor(Watch);

/// Multicast groups: links, and addresses and routes of both IP families.
const CONFIGURATION_GROUPS: u32 = 0x1 | 0x10 | 0x40 | 0x100 | 0x400;
const NEIGHBOUR_GROUP: u32 = 0x4;
/// Routing rules of both IP families.
const RULE_GROUPS: u32 = 0x80 | 0x4_0000;

impl Monitor {
    /// Starts monitoring this thread's network namespace.
    pub fn start() -> Result<Self, LinkError> {
        Self::subscribe(CONFIGURATION_GROUPS | NEIGHBOUR_GROUP)
    }

    /// Like [`Self::start`], but ignores neighbours and FDB entries, which ordinary traffic changes.
    pub fn without_neighbours() -> Result<Self, LinkError> {
        Self::subscribe(CONFIGURATION_GROUPS)
    }

    /// Monitors only the rules that select routing tables (`ip rule`).
    pub fn of_routing_rules() -> Result<Self, LinkError> {
        Self::subscribe(RULE_GROUPS)
    }

    fn subscribe(groups: u32) -> Result<Self, LinkError> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let open = || -> io::Result<_> {
            // The default protocol is `NETLINK_ROUTE`.
            let socket = net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
            net::bind(&socket, &SocketAddrNetlink::new(0, groups))?;
            Watch::from_descriptor(socket)
        };
        open().map(Self).map_err(LinkError::during("monitor links"))
    }

    /// Waits for a change since the last call. Changes are coalesced; none is lost.
    pub async fn changed(&mut self) -> Result<(), LinkError> {
        self.0.changed().await.map_err(LinkError::during("monitor links"))
    }
}
