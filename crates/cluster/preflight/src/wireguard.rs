//! Whether this machine can be a node of a cluster that encrypts its pod traffic.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;

use api_machinery::range::Range;
use host::network::wireguard::{self, WireGuardError};

use crate::setup::WIREGUARD_DEVICE;
use crate::{ports, ranges};

/// Why WireGuard would not work here.
#[derive(Debug)]
pub enum WireGuardObstacle {
    /// The module is neither built in nor installed.
    NotInKernel,
    /// Another device or program has this UDP port.
    PortInUse(u16),
    /// This network, on that link, has addresses of the pod CIDR. They would be confined to the tunnel.
    HostNetwork(Range, String),
    /// The kernel did not tell.
    Unknown(io::Error),
}

impl WireGuardObstacle {
    /// Asks the kernel, which then loads the module. `port` is `None` on a server without a node.
    pub async fn find(port: Option<u16>) -> Option<Self> {
        match wireguard::read(WIREGUARD_DEVICE).await {
            Ok(Some(device)) if Some(device.port) == port => return None,
            Ok(_) => {}
            Err(WireGuardError::Unsupported) => return Some(Self::NotInKernel),
            // It is the module that refuses an ordinary user.
            Err(WireGuardError::Request(error)) if error.kind() == ErrorKind::PermissionDenied => {}
            Err(WireGuardError::Request(error)) => return Some(Self::Unknown(error)),
        }

        let port = port?;
        match ports::is_udp_bound((Ipv4Addr::UNSPECIFIED, port).into()) {
            Ok(is_bound) => is_bound.then_some(Self::PortInUse(port)),
            Err(error) => Some(Self::Unknown(error)),
        }
    }

    /// Looks for a network that this machine would lose.
    pub async fn find_in_routes(pod_cidrs: &[Range], route_protocol: u8) -> Option<Self> {
        match ranges::find_host_network(pod_cidrs, route_protocol).await {
            Ok(found) => found.map(|(network, link)| Self::HostNetwork(network, link)),
            Err(error) => Some(Self::Unknown(io::Error::other(error))),
        }
    }

    /// What to do on this machine, as the start of a sentence.
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::NotInKernel | Self::Unknown(_) => {
                "Install the kernel module `wireguard` or boot a kernel with CONFIG_WIREGUARD"
            }
            Self::PortInUse(_) => "Give the host's other WireGuard device or program another port",
            Self::HostNetwork(..) => "Keep that network and --cluster-cidr apart",
        }
    }
}

impl fmt::Display for WireGuardObstacle {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotInKernel => write!(out, "this kernel has no WireGuard"),
            Self::PortInUse(port) => write!(out, "WireGuard's UDP port {port} is in use"),
            Self::HostNetwork(network, link) => {
                write!(
                    out,
                    "WireGuard would cut this machine off from {network} on {link}, which overlaps the pod CIDR"
                )
            }
            Self::Unknown(error) => write!(out, "the kernel cannot be asked about WireGuard: {error}"),
        }
    }
}
