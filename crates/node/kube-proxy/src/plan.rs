//! The backends of every Service address, as a pure function of Services and EndpointSlices. It is computed per
//! Service, so the cost of a change is proportional to it. Independent of the proxy mode.

mod service;
#[cfg(test)]
mod tests;
mod topology;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use host::network::ip_family::IpFamily;
use host::network::{NetworkError, parse_cidr, parse_cidrs};
use ipnet::IpNet;
use small_code::CollectBTree;

pub use service::plan;

/// The cluster's address ranges, in CIDR notation. Rules are built from the ranges of one family; see
/// [`Self::per_family`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges {
    /// The pod CIDR; for dual-stack one of each family, separated by a comma.
    pub pods: String,
    /// The Service CIDR, likewise.
    pub services: String,
    /// The CIDRs of all ServiceCIDR objects, which may add to `services` at any time.
    pub added_services: Vec<IpNet>,
    /// The families whose traffic keeps its pod address when it leaves the pod network.
    pub unmasqueraded: Vec<IpFamily>,
    /// `nodePortAddresses`, without overlaps. If empty, node ports are served on all addresses but loopback.
    pub node_port_addresses: Vec<IpNet>,
    /// `masqueradeAll`: traffic to cluster IPs is masqueraded even if it comes from a pod.
    pub masquerade_all: bool,
    /// Node ports and `servicelb` load balancers are served on 127.0.0.1 too. Only for nftables mode.
    pub serves_localhost: bool,
}

/// Why the pod and Service CIDRs cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum RangesError {
    /// A CIDR is malformed.
    #[error("{0}")]
    Invalid(NetworkError),
    /// Two of these pod CIDRs are of one family.
    #[error("pod CIDRs {0}: at most one of each IP family is allowed")]
    DuplicateFamily(String),
    /// No family has both kinds of CIDR.
    #[error("pod CIDR {pods} and Service CIDR {services} share no IP family")]
    NoCommonFamily {
        /// The pod CIDRs.
        pods: String,
        /// The Service CIDRs.
        services: String,
    },
    /// This pod CIDR is IPv6, which the proxy mode does not serve.
    #[error("pod CIDR {0}: the iptables and ipvs proxy modes serve only IPv4; use --proxy-mode nftables")]
    UnsupportedIpv6(String),
}

impl Ranges {
    /// Whether this family is served on localhost. The kernel never routes packets from ::1.
    pub(crate) fn has_localhost(&self) -> bool {
        self.serves_localhost && self.family() == IpFamily::V4
    }

    /// The networks of this family that node ports are restricted to; `None` if they are not restricted.
    pub(crate) fn node_port_networks(&self) -> Option<Vec<IpNet>> {
        if self.node_port_addresses.is_empty() {
            return None;
        }
        let all = self.node_port_addresses.iter().copied();
        Some(all.filter(|network| IpFamily::of(network.addr()) == self.family()).collect())
    }

    /// Every CIDR of this family that cluster IPs come from, without overlaps.
    pub(crate) fn service_networks(&self) -> Vec<IpNet> {
        let configured = self.services.split(',').filter_map(|text| parse_cidr(text.trim()));
        let all = configured.chain(self.added_services.iter().copied());
        IpNet::aggregate(&all.filter(|network| IpFamily::of(network.addr()) == self.family()).collect())
    }

    /// The ranges of a cluster with Skiff's pod network.
    pub fn new(pods: impl Into<String>, services: impl Into<String>) -> Self {
        Self { pods: pods.into(), services: services.into(), ..Self::default() }
    }

    /// The family of the first pod CIDR.
    pub fn family(&self) -> IpFamily {
        let first = self.pods.split(',').next().unwrap_or_default();
        if first.contains(':') { IpFamily::V6 } else { IpFamily::V4 }
    }

    /// Whether pod egress in [`Self::family`] is masqueraded.
    pub fn masquerades(&self) -> bool {
        !self.unmasqueraded.contains(&self.family())
    }

    /// The ranges of each family that has both a pod and a Service CIDR, in the order of the pod CIDRs. Never empty.
    pub fn per_family(&self) -> Result<Vec<Self>, RangesError> {
        let pod_cidrs = parse_cidrs(&self.pods).map_err(RangesError::Invalid)?;
        let service_cidrs = parse_cidrs(&self.services).map_err(RangesError::Invalid)?;

        let mut all: Vec<Self> = Vec::new();
        for pods in pod_cidrs {
            let family = IpFamily::of(pods.addr());
            if all.iter().any(|known| known.family() == family) {
                return Err(RangesError::DuplicateFamily(self.pods.clone()));
            }
            if let Some(services) = service_cidrs.iter().find(|cidr| IpFamily::of(cidr.addr()) == family) {
                all.push(Self { pods: pods.to_string(), services: services.to_string(), ..self.clone() });
            }
        }

        if all.is_empty() {
            Err(RangesError::NoCommonFamily { pods: self.pods.clone(), services: self.services.clone() })
        } else {
            Ok(all)
        }
    }
}

/// The node that a plan is for.
#[derive(Clone, Debug, Default)]
pub struct Node {
    /// Its name, matched against the `nodeName` of endpoints.
    pub name: String,
    /// Its `topology.kubernetes.io/zone` label, which zone hints are matched against.
    pub zone: Option<String>,
    /// ClusterIPs that the node serves itself, which get no rules.
    pub served_locally: Vec<IpAddr>,
    /// The family to plan. Each family has a plan of its own.
    pub family: IpFamily,
}

/// Transport protocol of a service port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// TCP
    Tcp,
    /// UDP
    Udp,
    /// SCTP
    Sctp,
}

impl Protocol {
    const ALL: [Self; 3] = [Self::Tcp, Self::Udp, Self::Sctp];

    /// Parses a `protocol` field, which defaults to TCP.
    pub fn parse(name: Option<&str>) -> Option<Self> {
        match name.unwrap_or("TCP") {
            "TCP" => Some(Self::Tcp),
            "UDP" => Some(Self::Udp),
            "SCTP" => Some(Self::Sctp),
            _ => None,
        }
    }

    /// The name that packet filters use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }

    /// The number in a packet's header.
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
        }
    }

    pub(crate) fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|protocol| protocol.number() == number)
    }

    /// Parses a name as nft prints it. Without `/etc/protocols` that is the number.
    pub fn from_nft_name(name: &str) -> Option<Self> {
        match name.parse() {
            Ok(number) => Self::from_number(number),
            Err(_) => Self::ALL.into_iter().find(|protocol| protocol.name() == name),
        }
    }
}

/// One port of one Service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortName {
    /// Namespace of the Service.
    pub namespace: String,
    /// Name of the Service.
    pub service: String,
    /// Name of the port, empty when the Service has one port without a name.
    pub port: String,
    /// Two ports of a Service may share a number when their protocols differ.
    pub protocol: Protocol,
}

impl fmt::Display for PortName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.namespace, self.service)?;
        match self.port.as_str() {
            "" => Ok(()),
            port => write!(formatter, ":{port}"),
        }
    }
}

/// Where clients connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Frontend {
    /// A virtual address.
    Address(IpAddr, Protocol, u16),
    /// A port on every address of the node.
    NodePort(Protocol, u16),
}

impl fmt::Display for Frontend {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address, protocol, port) => {
                write!(formatter, "{}/{}", SocketAddr::new(*address, *port), protocol.name())
            }
            Self::NodePort(protocol, port) => write!(formatter, "node port {port}/{}", protocol.name()),
        }
    }
}

/// The type of a frontend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FrontendType {
    /// A ClusterIP.
    ClusterIp,
    /// A node port or an external IP.
    External,
    /// A load balancer's ingress IP.
    LoadBalancer,
}

/// A network without host bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Network(IpNet);

impl Network {
    /// Matches no client: a broadcast or multicast address is never a valid source.
    fn no_client(family: IpFamily) -> Self {
        Self(family.select(IpAddr::from([u8::MAX; 4]), IpAddr::from([u8::MAX; 16])).into())
    }

    /// The network of one address.
    pub fn host(address: IpAddr) -> Self {
        Self(address.into())
    }

    /// Parses an IPv4 CIDR and clears its host bits.
    pub fn parse(text: &str) -> Option<Self> {
        Self::parse_in(IpFamily::V4, text)
    }

    /// Parses a CIDR of one family and clears its host bits.
    pub fn parse_in(family: IpFamily, text: &str) -> Option<Self> {
        let network = parse_cidr(text.trim())?;
        (IpFamily::of(network.addr()) == family).then(|| Self(network.trunc()))
    }

    /// Its IP family.
    pub fn family(self) -> IpFamily {
        IpFamily::of(self.0.addr())
    }

    /// Whether it is `0.0.0.0/0` or `::/0`.
    pub fn is_everything(self) -> bool {
        self.0.prefix_len() == 0
    }

    /// Whether it contains an address.
    pub fn contains(self, address: impl Into<IpAddr>) -> bool {
        self.0.contains(&address.into())
    }
}

impl fmt::Display for Network {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// A frontend's type, traffic policy and allowed sources.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    /// The frontend's type.
    pub frontend_type: FrontendType,
    /// Traffic policy Local: only backends on this node are used. Except for ClusterIPs this applies only to external
    /// clients; pods and the node itself reach every backend.
    pub local_only: bool,
    /// `loadBalancerSourceRanges`; empty allows all.
    pub sources: Vec<Network>,
}

/// A pod's address and port.
pub type Backend = (IpAddr, u16);

/// The frontends and backends of one Service port. A port without backends stays in the plan, and rejects connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortPlan {
    /// Its addresses.
    pub frontends: BTreeMap<Frontend, Access>,
    /// The backends for traffic policy Cluster, narrowed by topology hints, in order.
    pub cluster: Vec<Backend>,
    /// The backends on this node, whatever their hints, in order.
    pub local: Vec<Backend>,
    /// For UDP, the serving endpoints that are in neither list. They get no new flows, but keep those that they have.
    pub draining: Vec<Backend>,
    /// How long a client stays with its backend after its last connection (`sessionAffinity: ClientIP`).
    pub affinity: Option<Duration>,
    /// Its node port is not served on 127.0.0.1, where a program of the host has it.
    pub is_node_port_off_localhost: bool,
}

impl PortPlan {
    /// The backends that external clients reach through a frontend; for a ClusterIP, all clients.
    pub fn backends(&self, access: &Access) -> &[Backend] {
        if access.local_only { &self.local } else { &self.cluster }
    }
}

/// The state of a Service's health check node port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthCheck {
    /// The node port.
    pub port: u16,
    /// Ready endpoints on this node.
    pub endpoints: usize,
}

/// One Service's part of the plan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServicePlan {
    /// Its ports.
    pub ports: BTreeMap<PortName, PortPlan>,
    /// Its health-check node port, if it has one.
    pub health: Option<HealthCheck>,
}

/// Namespace and name of a Service.
pub type ServiceName = (String, String);

/// A port before and after a change. `None` means that it does not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortChange {
    /// Before.
    pub old: Option<PortPlan>,
    /// After.
    pub new: Option<PortPlan>,
}

/// The changed ports.
pub type Changes = BTreeMap<PortName, PortChange>;

/// Every port of every Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// By name.
    pub ports: BTreeMap<PortName, PortPlan>,
    /// Health-check node ports by Service.
    pub health: BTreeMap<ServiceName, HealthCheck>,
}

impl Plan {
    /// Replaces one Service's part and returns the ports that changed.
    pub fn replace(&mut self, (namespace, service): &ServiceName, part: ServicePlan) -> Changes {
        // The least name that a port of this Service can have, so that the range starts at its first port.
        let first = PortName {
            namespace: namespace.clone(),
            service: service.clone(),
            port: String::new(),
            protocol: Protocol::Tcp,
        };
        let of_service = self
            .ports
            .range(first..)
            .take_while(|(name, _)| name.namespace == *namespace && name.service == *service);
        let mut names: BTreeSet<PortName> = of_service.map(|(name, _)| name.clone()).collect_btree();
        names.extend(part.ports.keys().cloned());

        let mut new_ports = part.ports;
        let mut changes = Changes::new();
        for name in names {
            let old = self.ports.remove(&name);
            let new = new_ports.remove(&name);
            if let Some(new) = &new {
                self.ports.insert(name.clone(), new.clone());
            }
            if old != new {
                changes.insert(name, PortChange { old, new });
            }
        }

        let key = (namespace.clone(), service.clone());
        match part.health {
            Some(health) => self.health.insert(key, health),
            None => self.health.remove(&key),
        };
        changes
    }
}

/// Merges later changes into earlier ones.
pub fn merge_changes(changes: &mut Changes, later: Changes) {
    for (name, PortChange { old, new }) in later {
        changes.entry(name).and_modify(|change| change.new = new.clone()).or_insert(PortChange { old, new });
    }
}
