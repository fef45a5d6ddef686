//! Assigns node addresses and ports to LoadBalancer Services. Pure.
//!
//! A Service keeps the ports that it was granted. Its other ports are granted all together or not at all, to the oldest
//! Service first.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;

use api_client::ObjectKey;
use k8s_openapi::api::core::v1::{Node, Service, ServiceSpec};
use pod_rules::node_services::{ingress, is_on_node_addresses};
use small_code::{CollectBTree, StableSort};

use super::settings::ReservedPort;

const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// Once a node has this label, only nodes with the value `true` are used. The names are k3s's.
const ENABLE_LABEL: &str = "svccontroller.k3s.cattle.io/enablelb";
/// A Service with this label uses only the nodes that have the same value.
const POOL_LABEL: &str = "svccontroller.k3s.cattle.io/lbpool";

/// A protocol and a port number.
pub(super) type Port = (String, i32);

/// The fields of a Node that the plan uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NodeFacts {
    name: String,
    internal: Vec<IpAddr>,
    external: Vec<IpAddr>,
    is_ready: bool,
    is_excluded: bool,
    is_enabled: Option<bool>,
    pool: Option<String>,
}

impl NodeFacts {
    pub(super) fn of(node: &Node) -> Self {
        let label = |name: &str| node.metadata.labels.as_ref().and_then(|labels| labels.get(name));
        let addresses = |kind: &str| -> Vec<IpAddr> {
            let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
            let parsed = all
                .filter(|entry| entry.type_ == kind)
                .filter_map(|entry| entry.address.parse::<IpAddr>().ok());
            parsed.filter(|address| !address.is_loopback() && !address.is_unspecified()).collect()
        };
        let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
        Self {
            name: node.metadata.name.clone().unwrap_or_default(),
            internal: addresses("InternalIP"),
            external: addresses("ExternalIP"),
            is_ready: conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True"),
            is_excluded: label(EXCLUDE_LABEL).is_some() || node.metadata.deletion_timestamp.is_some(),
            is_enabled: label(ENABLE_LABEL).map(|value| value == "true"),
            pool: label(POOL_LABEL).cloned(),
        }
    }

    fn has_address(&self, text: &str) -> bool {
        text.parse().is_ok_and(|address| self.internal.contains(&address) || self.external.contains(&address))
    }
}

/// The reason why a Service is not fully served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Problem {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

/// The reason of a problem with a port.
pub(super) const PORT_CONFLICT: &str = "PortConflict";
/// The reason of any other problem.
pub(super) const PENDING: &str = "LoadBalancerPending";

/// The status repeats every port for every address. No object has space for more, and building it would take gigabytes.
const MAX_STATUS_PORTS: usize = 100_000;

/// Why a Service gets no address.
#[derive(Debug, thiserror::Error)]
enum NoAddress {
    #[error("loadBalancerIP {0:?} is not the address of an eligible node")]
    UnknownRequestedAddress(String),
    #[error("no node is eligible for this load balancer; check the labels of the nodes")]
    NoEligibleNode,
    #[error("no eligible node is Ready")]
    NoReadyNode,
    #[error("externalTrafficPolicy is Local, and no eligible node has a ready endpoint")]
    NoLocalEndpoint,
    #[error("no eligible node has an {} address other than loopback", .0.join(" or "))]
    MissingFamilies(Vec<String>),
    #[error(
        "its ports on all of its addresses are more than the {MAX_STATUS_PORTS} that the status can list"
    )]
    TooManyPorts,
}

/// The addresses of a Service and the ports that are served on them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Assignment {
    pub(super) addresses: BTreeSet<IpAddr>,
    pub(super) ports: BTreeSet<Port>,
    pub(super) problem: Option<Problem>,
}

/// The state of the cluster.
pub(super) struct Cluster<'a> {
    /// All Services, of any type.
    pub(super) services: &'a [&'a Service],
    pub(super) nodes: &'a [NodeFacts],
    pub(super) reserved: &'a [ReservedPort],
    /// The nodes that have serving endpoints of a Service.
    pub(super) endpoint_nodes: &'a dyn Fn(&Service) -> BTreeSet<String>,
}

/// The assignments of the `managed` Services.
pub(super) fn plan(managed: &[&Service], cluster: &Cluster<'_>) -> BTreeMap<ObjectKey, Assignment> {
    let mut requests: Vec<Request<'_>> =
        managed.iter().filter_map(|service| Request::of(service, cluster.nodes)).collect();
    requests.stable_sort_by_key(|request| {
        (request.service.metadata.creation_timestamp.clone(), request.key.clone())
    });
    let mut claims = PortsInUse::default();
    for reserved in cluster.reserved {
        let port = (reserved.protocol.to_owned(), reserved.port.into());
        claims.add(port, PortOwner::Skiff(reserved.user), None);
    }
    for request in &mut requests {
        let nodes = Rc::new(request.node_names());
        for port in granted_ports(request.service).intersection(&request.wanted) {
            if claims.conflict(port, request).is_none() {
                claims.add(port.clone(), PortOwner::Service(request.key.clone()), Some(nodes.clone()));
                request.granted.insert(port.clone());
            }
        }
    }
    for service in cluster.services.iter() {
        claims.add_other_uses(service, cluster.nodes);
    }
    let mut assignments = BTreeMap::new();
    for mut request in requests {
        let missing: Vec<Port> = request.wanted.difference(&request.granted).cloned().collect();
        let conflict = missing.iter().find_map(|port| claims.conflict(port, &request));
        if conflict.is_none() {
            let nodes = Rc::new(request.node_names());
            for port in missing {
                claims.add(port.clone(), PortOwner::Service(request.key.clone()), Some(nodes.clone()));
                request.granted.insert(port);
            }
        }
        let problem = conflict.map(|message| Problem { reason: PORT_CONFLICT, message });
        let assignment = match request.addresses(cluster) {
            _ if request.granted.is_empty() => Assignment { problem, ..Assignment::default() },
            Ok(addresses) => Assignment { addresses, ports: request.granted, problem },
            Err(error) => {
                let message = error.to_string();
                Assignment { problem: Some(Problem { reason: PENDING, message }), ..Assignment::default() }
            }
        };
        assignments.insert(request.key, assignment);
    }
    assignments
}

fn granted_ports(service: &Service) -> BTreeSet<Port> {
    let entries = ingress(service).iter().filter(|_| is_on_node_addresses(service));
    entries
        .flat_map(|entry| entry.ports.iter().flatten())
        .map(|port| (port.protocol.clone(), port.port))
        .collect_btree()
}

fn protocol(name: Option<&String>) -> String {
    name.map_or("TCP", String::as_str).to_owned()
}

/// The ports and addresses that one Service requests.
struct Request<'a> {
    service: &'a Service,
    spec: &'a ServiceSpec,
    key: ObjectKey,
    /// The nodes that it may use, ready or not.
    nodes: Vec<&'a NodeFacts>,
    wanted: BTreeSet<Port>,
    granted: BTreeSet<Port>,
}

impl<'a> Request<'a> {
    fn of(service: &'a Service, all: &'a [NodeFacts]) -> Option<Self> {
        let spec = service.spec.as_ref()?;
        let is_opt_in = all.iter().any(|node| node.is_enabled.is_some());
        let pool = service.metadata.labels.as_ref().and_then(|labels| labels.get(POOL_LABEL));
        let is_eligible = |node: &&NodeFacts| {
            !node.is_excluded
                && (!is_opt_in || node.is_enabled == Some(true))
                && pool.is_none_or(|pool| node.pool.as_ref() == Some(pool))
                && requested_address(spec).is_none_or(|address| node.has_address(address))
        };
        Some(Self {
            service,
            spec,
            key: ObjectKey::of(service),
            nodes: all.iter().filter(is_eligible).collect(),
            wanted: spec
                .ports
                .iter()
                .flatten()
                .map(|port| (protocol(port.protocol.as_ref()), port.port))
                .collect_btree(),
            granted: BTreeSet::new(),
        })
    }

    fn node_names(&self) -> BTreeSet<&'a str> {
        self.nodes.iter().map(|&node| node.name.as_str()).collect_btree()
    }

    /// For each of the Service's IP families, the nodes' external addresses if any has one, or else the internal ones.
    fn addresses(&self, cluster: &Cluster<'_>) -> Result<BTreeSet<IpAddr>, NoAddress> {
        let requested = requested_address(self.spec);
        if self.nodes.is_empty() {
            return Err(match requested {
                Some(address) => NoAddress::UnknownRequestedAddress(address.to_owned()),
                None => NoAddress::NoEligibleNode,
            });
        }
        let mut nodes: Vec<&NodeFacts> = self.nodes.iter().copied().filter(|node| node.is_ready).collect();
        if nodes.is_empty() {
            return Err(NoAddress::NoReadyNode);
        }
        if self.spec.external_traffic_policy.as_deref() == Some("Local") {
            let with_endpoints = (cluster.endpoint_nodes)(self.service);
            nodes.retain(|node| with_endpoints.contains(&node.name));
            if nodes.is_empty() {
                return Err(NoAddress::NoLocalEndpoint);
            }
        }
        let families = self.spec.ip_families.clone().unwrap_or_else(|| vec!["IPv4".to_owned()]);
        let mut addresses = BTreeSet::new();
        for family in &families {
            let matching = |of_node: fn(&NodeFacts) -> &[IpAddr]| -> Vec<IpAddr> {
                let all = nodes.iter().flat_map(|node| of_node(node)).copied();
                all.filter(|address| address.is_ipv6() == (family == "IPv6"))
                    .filter(|address| requested.is_none_or(|text| text.parse() == Ok(*address)))
                    .collect()
            };
            let external = matching(|node| &node.external);
            addresses.extend(if external.is_empty() { matching(|node| &node.internal) } else { external });
        }
        if addresses.len() * self.granted.len() > MAX_STATUS_PORTS {
            return Err(NoAddress::TooManyPorts);
        }
        if addresses.is_empty() { Err(NoAddress::MissingFamilies(families)) } else { Ok(addresses) }
    }
}

fn requested_address(spec: &ServiceSpec) -> Option<&str> {
    spec.load_balancer_ip.as_deref().filter(|address| !address.is_empty())
}

enum PortOwner {
    Skiff(&'static str),
    Service(ObjectKey),
}

/// A port's user, and the nodes on which it has the port; `None` for all. A Service may have thousands of ports, which
/// share the set.
type PortUse<'a> = (PortOwner, Option<Rc<BTreeSet<&'a str>>>);

/// The ports that are in use.
#[derive(Default)]
struct PortsInUse<'a>(BTreeMap<Port, Vec<PortUse<'a>>>);

impl<'a> PortsInUse<'a> {
    fn add(&mut self, port: Port, owner: PortOwner, nodes: Option<Rc<BTreeSet<&'a str>>>) {
        self.0.entry(port).or_default().push((owner, nodes));
    }

    /// Adds a Service's node ports, and its ports on external IPs that are node addresses.
    fn add_other_uses(&mut self, service: &Service, nodes: &'a [NodeFacts]) {
        let Some(spec) = &service.spec else { return };
        let owner = || PortOwner::Service(ObjectKey::of(service));
        let is_external =
            |node: &&NodeFacts| spec.external_ips.iter().flatten().any(|address| node.has_address(address));
        let external_ip_nodes: Rc<BTreeSet<&str>> =
            Rc::new(nodes.iter().filter(is_external).map(|node| node.name.as_str()).collect_btree());
        for port in spec.ports.iter().flatten() {
            if let Some(node_port) = port.node_port {
                self.add((protocol(port.protocol.as_ref()), node_port), owner(), None);
            }
            if !external_ip_nodes.is_empty() {
                self.add(
                    (protocol(port.protocol.as_ref()), port.port),
                    owner(),
                    Some(external_ip_nodes.clone()),
                );
            }
        }
        if let Some(port) = spec.health_check_node_port {
            self.add(("TCP".to_owned(), port), owner(), None);
        }
    }

    /// A message if another user has the port on one of the request's nodes.
    fn conflict(&self, port: &Port, request: &Request<'_>) -> Option<String> {
        let user = self.0.get(port)?.iter().find_map(|(owner, nodes)| {
            let is_shared =
                |names: &BTreeSet<&str>| request.nodes.iter().any(|node| names.contains(node.name.as_str()));
            match owner {
                _ if !nodes.as_deref().is_none_or(is_shared) => None,
                PortOwner::Skiff(user) => Some((*user).to_owned()),
                PortOwner::Service(key) => (*key != request.key).then(|| format!("Service {key}")),
            }
        })?;
        let (protocol, number) = port;
        Some(format!("port {number}/{protocol} of the nodes is already used by {user}"))
    }
}
