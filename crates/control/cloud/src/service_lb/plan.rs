//! Assigns node addresses and ports to LoadBalancer Services. Pure.
//!
//! A Service keeps the ports that it was granted. Its other ports are granted all together or not at all, to the oldest
//! Service first.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;

use api_client::ObjectKey;
use k8s_openapi::api::core::v1::{Node, Service, ServicePort, ServiceSpec};
use pod_rules::node_services::{ingress, is_on_node_addresses};
use pod_rules::node_status::is_ready;
use small_code::{CollectBTree, StableSort};

use super::settings::ReservedPort;
use crate::node::plan::{addresses, label};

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
        Self {
            name: node.metadata.name.clone().unwrap_or_default(),
            internal: usable_addresses(node, "InternalIP"),
            external: usable_addresses(node, "ExternalIP"),
            is_ready: is_ready(node),
            is_excluded: label(node, EXCLUDE_LABEL).is_some() || node.metadata.deletion_timestamp.is_some(),
            is_enabled: label(node, ENABLE_LABEL).map(|value| value == "true"),
            pool: label(node, POOL_LABEL).map(str::to_owned),
        }
    }

    fn has_address(&self, text: &str) -> bool {
        text.parse().is_ok_and(|address| self.internal.contains(&address) || self.external.contains(&address))
    }
}

fn usable_addresses(node: &Node, kind: &str) -> Vec<IpAddr> {
    let mut usable = Vec::new();
    for entry in addresses(node).iter().filter(|entry| entry.type_ == kind) {
        if let Ok(address) = entry.address.parse::<IpAddr>()
            && !address.is_loopback()
            && !address.is_unspecified()
        {
            usable.push(address);
        }
    }
    usable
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

    let mut in_use = PortsInUse::default();
    for reserved in cluster.reserved {
        let port = (reserved.protocol.to_owned(), reserved.port.into());
        in_use.add(port, PortOwner::Skiff(reserved.user), None);
    }

    // Earlier grants come before node ports and external IPs, so that no other Service can take them away.
    for request in &mut requests {
        in_use.renew_grants(request);
    }
    for service in cluster.services {
        in_use.add_other_uses(service, cluster.nodes);
    }

    let mut assignments = BTreeMap::new();
    for mut request in requests {
        let problem = in_use.grant_missing(&mut request).err();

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
    if !is_on_node_addresses(service) {
        return BTreeSet::new();
    }

    let ports = ingress(service).iter().flat_map(|entry| entry.ports.iter().flatten());
    ports.map(|port| (port.protocol.clone(), port.port)).collect_btree()
}

fn protocol(port: &ServicePort) -> String {
    port.protocol.as_deref().unwrap_or("TCP").to_owned()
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
            wanted: spec.ports.iter().flatten().map(|port| (protocol(port), port.port)).collect_btree(),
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
            let is_wanted = |address: &IpAddr| {
                address.is_ipv6() == (family == "IPv6")
                    && requested.is_none_or(|text| text.parse() == Ok(*address))
            };
            let mut found: Vec<IpAddr> =
                nodes.iter().flat_map(|node| &node.external).copied().filter(is_wanted).collect();
            if found.is_empty() {
                found = nodes.iter().flat_map(|node| &node.internal).copied().filter(is_wanted).collect();
            }
            addresses.extend(found);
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

struct PortUse<'a> {
    owner: PortOwner,
    /// The nodes on which the owner has the port; `None` for all. A Service may have thousands of ports, which share the set.
    nodes: Option<Rc<BTreeSet<&'a str>>>,
}

impl PortUse<'_> {
    fn is_on_any(&self, candidates: &[&NodeFacts]) -> bool {
        let Some(names) = &self.nodes else { return true };
        candidates.iter().any(|node| names.contains(node.name.as_str()))
    }
}

/// The ports that are in use.
#[derive(Default)]
struct PortsInUse<'a>(BTreeMap<Port, Vec<PortUse<'a>>>);

impl<'a> PortsInUse<'a> {
    fn add(&mut self, port: Port, owner: PortOwner, nodes: Option<Rc<BTreeSet<&'a str>>>) {
        self.0.entry(port).or_default().push(PortUse { owner, nodes });
    }

    /// Grants the ports that the Service's status lists, as far as they are still wanted and free.
    fn renew_grants(&mut self, request: &mut Request<'a>) {
        let nodes = Rc::new(request.node_names());
        for port in granted_ports(request.service).intersection(&request.wanted) {
            if self.conflict(port, request).is_none() {
                self.add(port.clone(), PortOwner::Service(request.key.clone()), Some(nodes.clone()));
                request.granted.insert(port.clone());
            }
        }
    }

    /// Grants all of the Service's other ports, or none if one of them is taken.
    fn grant_missing(&mut self, request: &mut Request<'a>) -> Result<(), Problem> {
        let missing: Vec<Port> = request.wanted.difference(&request.granted).cloned().collect();
        if let Some(message) = missing.iter().find_map(|port| self.conflict(port, request)) {
            return Err(Problem { reason: PORT_CONFLICT, message });
        }

        let nodes = Rc::new(request.node_names());
        for port in missing {
            self.add(port.clone(), PortOwner::Service(request.key.clone()), Some(nodes.clone()));
            request.granted.insert(port);
        }
        Ok(())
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
                self.add((protocol(port), node_port), owner(), None);
            }
            if !external_ip_nodes.is_empty() {
                self.add((protocol(port), port.port), owner(), Some(external_ip_nodes.clone()));
            }
        }

        if let Some(port) = spec.health_check_node_port {
            self.add(("TCP".to_owned(), port), owner(), None);
        }
    }

    /// A message if another user has the port on one of the request's nodes.
    fn conflict(&self, port: &Port, request: &Request<'_>) -> Option<String> {
        let (protocol, number) = port;
        for used in self.0.get(port)?.iter().filter(|used| used.is_on_any(&request.nodes)) {
            let user = match &used.owner {
                PortOwner::Skiff(user) => (*user).to_owned(),
                PortOwner::Service(key) if *key == request.key => continue,
                PortOwner::Service(key) => format!("Service {key}"),
            };
            return Some(format!("port {number}/{protocol} of the nodes is already used by {user}"));
        }
        None
    }
}
