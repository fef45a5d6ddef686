//! Keeps Services off the addresses and ports that Skiff itself needs, on this node and on others.
//!
//! Every plan passes through here, whichever field an address came from and whatever the proxy mode is.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use pod_rules::node_services::{ingress, is_on_node_addresses};

use crate::node_services::{OwnAddresses, is_reserved_on_localhost};
use crate::plan::{Frontend, FrontendType, Node, Protocol, ServicePlan};
use crate::proxier::ProxyMode;

struct ClusterPort {
    protocol: Protocol,
    number: u16,
    /// The component that listens, for messages.
    user: &'static str,
}

/// The ports at which machines reach each other, besides the API server's. No flag changes them.
const CLUSTER_PORTS: [ClusterPort; 4] = [
    ClusterPort { protocol: Protocol::Tcp, number: 2379, user: "etcd" },
    ClusterPort { protocol: Protocol::Tcp, number: 2380, user: "etcd" },
    ClusterPort { protocol: Protocol::Udp, number: 8472, user: POD_NETWORK },
    ClusterPort { protocol: Protocol::Tcp, number: 10250, user: "the kubelet" },
];
const POD_NETWORK: &str = "the pod network";
const API_SERVER: &str = "the API server";
const LISTENER: &str = "a part of Skiff";
/// The most endpoints of API servers that are remembered.
const MAX_API_SERVERS: usize = 256;

/// The places where Skiff listens only in some clusters. Elsewhere, Services may have them.
#[derive(Clone, Copy, Debug, Default)]
pub struct OptionalPorts {
    /// The UDP port of the pod network's WireGuard.
    pub wireguard: Option<u16>,
    /// `--control-plane-vip`, with the API server's port.
    pub control_plane_vip: Option<SocketAddr>,
}

/// The listeners of Skiff's processes on this machine.
pub(crate) type Listeners = BTreeSet<(Protocol, SocketAddr)>;

/// What is known about the places where Skiff listens.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProtectedPorts {
    pub optional: OptionalPorts,
    pub listeners: Listeners,
    /// The cluster IP of the Service `kubernetes`.
    pub api_cluster_ip: Option<IpAddr>,
    /// Its endpoints, former ones too: a server that restarts must find its port free.
    api_servers: BTreeSet<SocketAddr>,
    /// The addresses of each Node. Empty until a Service [needs them](Self::needs_nodes).
    pub nodes: BTreeMap<String, Vec<IpAddr>>,
}

impl ProtectedPorts {
    /// Adds the endpoints of the Service `kubernetes`.
    pub fn add_api_servers(&mut self, slice: &EndpointSlice) {
        if self.api_servers.len() >= MAX_API_SERVERS {
            self.api_servers.clear();
        }

        let mut ports = slice.ports.iter().flatten();
        let Some(port) = ports.find_map(|port| u16::try_from(port.port?).ok()) else { return };
        for endpoint in slice.endpoints.iter().flatten() {
            if let Some(text) = endpoint.addresses.first()
                && let Ok(address) = text.parse()
            {
                self.api_servers.insert(SocketAddr::new(address, port));
            }
        }
    }

    /// Whether a Service could get between this node and another. Few can, so most proxies never watch all Nodes.
    pub fn needs_nodes(&self, service: &Service, mode: ProxyMode) -> bool {
        let Some(spec) = &service.spec else { return false };
        let has_external_ips = spec.external_ips.as_ref().is_some_and(|addresses| !addresses.is_empty());
        if !has_external_ips && (ingress(service).is_empty() || is_on_node_addresses(service)) {
            return false;
        }

        let has_port = |number: u16| spec.ports.iter().flatten().any(|port| port.port == i32::from(number));
        mode == ProxyMode::Ipvs
            || self.cluster_ports().any(|port| has_port(port.number))
            || self.api_servers.iter().any(|server| has_port(server.port()))
    }

    fn cluster_ports(&self) -> impl Iterator<Item = ClusterPort> {
        let wireguard = self.optional.wireguard.map(|number| ClusterPort {
            protocol: Protocol::Udp,
            number,
            user: POD_NETWORK,
        });
        CLUSTER_PORTS.into_iter().chain(wireguard)
    }

    /// The addresses that Skiff's processes have bound with this port.
    fn listeners_on(&self, protocol: Protocol, port: u16) -> impl Iterator<Item = IpAddr> {
        let matching =
            self.listeners.iter().filter(move |(own, bound)| *own == protocol && bound.port() == port);
        matching.map(|(_, bound)| bound.ip())
    }

    fn find_cluster_port_user(&self, protocol: Protocol, port: u16) -> Option<&'static str> {
        let known = self.cluster_ports().find(|known| known.protocol == protocol && known.number == port)?;
        Some(known.user)
    }
}

/// Whether a Service may have more frontends than its cluster IPs.
pub(crate) fn is_exposed(service: &Service) -> bool {
    let Some(spec) = &service.spec else { return false };
    spec.external_ips.is_some()
        || matches!(spec.type_.as_deref(), Some("NodePort" | "LoadBalancer"))
        || !ingress(service).is_empty()
}

/// Whether a socket that is bound to `bound` accepts connections for any local `address`. One on `::` takes IPv4 too.
pub(crate) fn is_wildcard_for(bound: IpAddr, address: IpAddr) -> bool {
    bound.is_unspecified() && (bound.is_ipv6() || address.is_ipv4())
}

/// The protected ports as one node sees them.
pub(crate) struct PortFilter<'a> {
    pub ports: &'a ProtectedPorts,
    pub node: &'a Node,
    pub own: &'a OwnAddresses,
    pub mode: ProxyMode,
    pub serves_localhost: bool,
    /// Whether an address is assigned to a link of this machine.
    pub is_local: fn(IpAddr) -> bool,
}

impl PortFilter<'_> {
    /// Removes the frontends that would take a protected port, and returns a message for each.
    pub fn apply(&self, planned: &mut ServicePlan) -> Vec<String> {
        let mut messages = Vec::new();
        for port in planned.ports.values_mut() {
            port.frontends.retain(|frontend, access| {
                if access.frontend_type == FrontendType::ClusterIp {
                    return true;
                }
                if let Some(user) = self.find_user(*frontend, access.frontend_type) {
                    messages.push(self.describe(*frontend, user));
                    return false;
                }
                messages.extend(self.describe_localhost_conflict(*frontend));
                !self.cuts_off_machine(*frontend)
            });
        }

        if let Some(check) = planned.health {
            let frontend = Frontend::NodePort(Protocol::Tcp, check.port);
            if let Some(user) = self.find_user(frontend, FrontendType::External) {
                messages.push(self.describe(frontend, user));
                planned.health = None;
            }
        }
        messages
    }

    fn describe(&self, frontend: Frontend, user: &str) -> String {
        format!("{frontend} is not served on node {}, because {user} uses it", self.node.name)
    }

    /// A node port stays on the other addresses, while `listener_guard` keeps it off a listener on 127.0.0.1.
    fn describe_localhost_conflict(&self, frontend: Frontend) -> Option<String> {
        let Frontend::NodePort(protocol, port) = frontend else { return None };
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        if !self.serves_localhost || !self.ports.listeners.contains(&(protocol, address)) {
            return None;
        }
        Some(self.describe(Frontend::Address(address.ip(), protocol, port), LISTENER))
    }

    /// The part of Skiff whose traffic a frontend would get.
    fn find_user(&self, frontend: Frontend, frontend_type: FrontendType) -> Option<&'static str> {
        match frontend {
            Frontend::NodePort(protocol, port) => self.find_node_port_user(protocol, port),
            Frontend::Address(address, ..) if self.ports.api_cluster_ip == Some(address) => Some(API_SERVER),
            Frontend::Address(address, ..) if self.node.served_locally.contains(&address) => {
                Some("cluster DNS")
            }
            Frontend::Address(address, protocol, port) => {
                self.find_address_user(SocketAddr::new(address, port), protocol, frontend_type)
            }
        }
    }

    fn find_node_port_user(&self, protocol: Protocol, port: u16) -> Option<&'static str> {
        if let Some(user) = self.ports.find_cluster_port_user(protocol, port) {
            return Some(user);
        }

        let mut servers = self.ports.api_servers.iter().filter(|server| server.port() == port);
        if protocol == Protocol::Tcp && servers.any(|server| self.own.contains(server.ip())) {
            return Some(API_SERVER);
        }

        let is_bound = self.ports.listeners_on(protocol, port).any(|bound| !bound.is_loopback());
        is_bound.then_some(LISTENER)
    }

    fn find_address_user(
        &self,
        wanted: SocketAddr,
        protocol: Protocol,
        frontend_type: FrontendType,
    ) -> Option<&'static str> {
        let address = wanted.ip();
        if let Some(vip) = self.ports.optional.control_plane_vip {
            // IPVS mode would assign the address to every node, whatever the port.
            let takes_address = self.mode == ProxyMode::Ipvs && vip.ip() == address;
            if takes_address || (vip == wanted && protocol == Protocol::Tcp) {
                return Some(API_SERVER);
            }
        }

        if let Some(user) = self.ports.find_cluster_port_user(protocol, wanted.port()) {
            // Until the Nodes are known, any address may be one's.
            let is_node = self.ports.nodes.is_empty()
                || self.ports.nodes.values().flatten().any(|known| *known == address);
            if is_node || self.is_api_server(address) || self.is_own(address, frontend_type) {
                return Some(user);
            }
        }

        let is_tcp = protocol == Protocol::Tcp;
        let mut servers = self.ports.api_servers.iter().filter(|server| server.port() == wanted.port());
        if is_tcp && servers.any(|server| self.is_same_machine(server.ip(), address)) {
            return Some(API_SERVER);
        }

        let is_bound = self.ports.listeners_on(protocol, wanted.port()).any(|bound| {
            bound == address || (is_wildcard_for(bound, address) && self.is_own(address, frontend_type))
        });
        let is_kept_free = is_tcp && address.is_loopback() && is_reserved_on_localhost(wanted.port());
        (is_bound || is_kept_free).then_some(LISTENER)
    }

    /// An address on a link may be there only for a Service: IPVS mode assigns them all, and some load balancers theirs.
    pub fn is_own(&self, address: IpAddr, frontend_type: FrontendType) -> bool {
        let may_be_virtual = self.mode == ProxyMode::Ipvs || frontend_type == FrontendType::LoadBalancer;
        address.is_loopback() || self.own.contains(address) || (!may_be_virtual && (self.is_local)(address))
    }

    fn is_api_server(&self, address: IpAddr) -> bool {
        self.ports.api_servers.iter().any(|server| server.ip() == address)
    }

    fn is_same_machine(&self, one: IpAddr, other: IpAddr) -> bool {
        let has_both = |addresses: &Vec<IpAddr>| addresses.contains(&one) && addresses.contains(&other);
        one == other || self.ports.nodes.values().any(has_both)
    }

    /// IPVS mode assigns a frontend's address to this node and rejects its other ports. Without the frontend, the traffic
    /// goes to the machine that has the address.
    fn cuts_off_machine(&self, frontend: Frontend) -> bool {
        let Frontend::Address(address, ..) = frontend else { return false };
        if self.mode != ProxyMode::Ipvs || self.own.contains(address) {
            return false;
        }

        match self.ports.nodes.iter().find(|(_, addresses)| addresses.contains(&address)) {
            Some((name, _)) => *name != self.node.name,
            None => address.is_loopback() || (self.is_api_server(address) && !(self.is_local)(address)),
        }
    }
}
