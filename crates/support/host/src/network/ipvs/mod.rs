//! IPVS behind a trait: virtual services, their destinations (real servers), and the link that makes their addresses
//! local. Everything uses netlink, since a cluster has thousands of each.

mod kernel;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::{fmt, io};

use async_trait::async_trait;
use tokio::sync::mpsc;

pub use kernel::{Kernel, clear, required_sysctls};

use crate::network::links::LinkError;
use crate::system::tunables::SysctlError;

/// The link that carries the addresses of virtual services, named as upstream. It stays down: its addresses are local
/// regardless.
pub const LINK: &str = "kube-ipvs0";

/// A failed IPVS request.
#[derive(Debug, thiserror::Error)]
pub enum IpvsError {
    /// The kernel has no IPVS.
    #[error(
        "the kernel {release} has no IPVS: its module ip_vs is missing ({reason}). Install the modules of this kernel, or \
         use --proxy-mode nftables"
    )]
    Absent {
        /// Kernel release.
        release: String,
        /// Why the module could not be loaded.
        reason: String,
    },
    /// The kernel lacks a scheduler.
    #[error("the kernel has no IPVS scheduler {scheduler:?}: its module ip_vs_{scheduler} is missing")]
    Scheduler {
        /// Scheduler name.
        scheduler: String,
    },
    /// A netlink request failed.
    #[error("IPVS netlink request failed: {0}")]
    Connection(io::Error),
    /// The kernel rejected a change; others may have been applied.
    #[error("IPVS rejected {change}: {error}")]
    Refused {
        /// The change.
        change: String,
        /// The kernel's error.
        error: io::Error,
    },
    /// A sysctl could not be set.
    #[error(transparent)]
    Sysctl(#[from] SysctlError),
    /// The link or its addresses could not be read or changed.
    #[error(transparent)]
    Link(#[from] LinkError),
}

/// An address that clients connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VirtualService {
    /// Virtual IP.
    pub address: Ipv4Addr,
    /// IP protocol number.
    pub protocol: u8,
    /// The port.
    pub port: u16,
}

/// How a virtual service chooses a destination for a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scheduling {
    /// IPVS scheduler name.
    pub scheduler: String,
    /// Session affinity timeout in seconds.
    pub persistence: Option<u32>,
}

/// Address and port of a real server.
pub type Destination = (Ipv4Addr, u16);

/// Weight and connection count of a destination.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// Share of new connections; zero gets none.
    pub weight: u32,
    /// Active and inactive connections.
    pub connections: u32,
}

/// The kernel's state of a virtual service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceState {
    /// Scheduler and persistence.
    pub scheduling: Scheduling,
    /// Real servers.
    pub destinations: BTreeMap<Destination, Load>,
}

/// All virtual services.
pub type Services = BTreeMap<VirtualService, ServiceState>;

/// A change to the IPVS table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a service.
    AddService(VirtualService, Scheduling),
    /// Changes a service's scheduling.
    SetService(VirtualService, Scheduling),
    /// Deletes a service and its destinations.
    RemoveService(VirtualService),
    /// Adds a destination with a weight.
    AddDestination(VirtualService, Destination, u32),
    /// Changes a destination's weight.
    SetDestination(VirtualService, Destination, u32),
    /// Deletes a destination, which cuts its connections.
    RemoveDestination(VirtualService, Destination),
}

impl fmt::Display for Change {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verb, service, destination) = match self {
            Self::AddService(service, _) => ("adding", service, None),
            Self::SetService(service, _) => ("updating", service, None),
            Self::RemoveService(service) => ("deleting", service, None),
            Self::AddDestination(service, destination, _) => ("adding", service, Some(destination)),
            Self::SetDestination(service, destination, _) => ("updating", service, Some(destination)),
            Self::RemoveDestination(service, destination) => ("deleting", service, Some(destination)),
        };

        write!(formatter, "{verb} ")?;
        if let Some((address, port)) = destination {
            write!(formatter, "real server {address}:{port} of ")?;
        }
        let VirtualService { address, protocol, port } = service;
        write!(formatter, "virtual service {address}:{port} (IP protocol {protocol})")
    }
}

/// The host's IPv4 addresses, except loopback.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addresses {
    /// On [`LINK`].
    pub held: BTreeSet<Ipv4Addr>,
    /// On links other than Skiff's Service links.
    pub own: BTreeSet<Ipv4Addr>,
}

/// The kernel's IPVS.
#[async_trait]
pub trait Ipvs: Send + Sync {
    /// Loads the module, sets sysctls and creates the link. Idempotent. With `strict_arp`, only the link that has an
    /// address answers ARP for it, so that another node can announce the addresses on [`LINK`].
    async fn prepare(&self, strict_arp: bool) -> Result<(), IpvsError>;

    /// All services.
    async fn services(&self) -> Result<Services, IpvsError>;

    /// The destinations of some services; empty for a service that does not exist.
    async fn destinations(
        &self,
        of: Vec<VirtualService>,
    ) -> Result<BTreeMap<VirtualService, BTreeMap<Destination, Load>>, IpvsError>;

    /// Applies changes in order and returns the first error.
    async fn change(&self, changes: Vec<Change>) -> Result<(), IpvsError>;

    /// This machine's addresses.
    async fn addresses(&self) -> Result<Addresses, IpvsError>;

    /// Adds addresses to [`LINK`] and removes others. Idempotent.
    async fn hold(&self, add: Vec<Ipv4Addr>, remove: Vec<Ipv4Addr>) -> Result<(), IpvsError>;

    /// Signals whenever another process changes the host's addresses. The kernel has no notifications for IPVS
    /// services.
    fn monitor(&self) -> Result<mpsc::Receiver<()>, IpvsError>;
}
