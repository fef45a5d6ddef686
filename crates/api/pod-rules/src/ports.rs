//! The host ports of a pod, and conflicts between them. The caller tracks which ports of a node are in use.

use k8s_openapi::api::core::v1::ContainerPort;
use small_code::StableSort;

use crate::view::{ContainerRole, PodView};

/// Stands for all addresses of the node.
pub const ANY_ADDRESS: &str = "0.0.0.0";

/// One port of the node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    /// Port number.
    pub port: i32,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// Address of the node, or [`ANY_ADDRESS`].
    pub address: String,
}

impl HostPort {
    /// `None` if the container port is not published on the node.
    fn of(port: &ContainerPort) -> Option<HostPort> {
        let number = port.host_port.filter(|number| *number > 0)?;
        let protocol = port.protocol.as_deref().filter(|protocol| !protocol.is_empty()).unwrap_or("TCP");
        let address = port.host_ip.as_deref().filter(|address| !address.is_empty()).unwrap_or(ANY_ADDRESS);
        Some(HostPort { port: number, protocol: protocol.to_owned(), address: address.to_owned() })
    }

    /// Whether the two cannot be bound on one node, as in upstream's `CheckConflict`: they have the same protocol and port,
    /// and their addresses are equal or one is the wildcard.
    pub fn conflicts(&self, other: &HostPort) -> bool {
        self.port == other.port
            && self.protocol == other.protocol
            && (self.address == other.address || self.address == ANY_ADDRESS || other.address == ANY_ADDRESS)
    }
}

/// The host ports of the pod's containers and sidecars, sorted.
pub fn host_ports(pod: &impl PodView) -> Vec<HostPort> {
    let mut ports: Vec<HostPort> = pod
        .containers()
        .filter(|container| container.role != ContainerRole::Init)
        .flat_map(|container| container.ports)
        .filter_map(HostPort::of)
        .collect();

    ports.stable_sort();
    ports.dedup();
    ports
}

/// Whether any of the wanted ports is taken.
pub fn any_conflict<'a>(wanted: &[HostPort], taken: impl IntoIterator<Item = &'a HostPort>) -> bool {
    taken.into_iter().any(|taken| wanted.iter().any(|wanted| wanted.conflicts(taken)))
}
