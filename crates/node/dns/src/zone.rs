//! The cluster's names: a pure function of Services, EndpointSlices, Namespaces and Nodes. Knows nothing of packets.
//!
//! The names are those of CoreDNS's `kubernetes` plugin with `pods insecure`, which go beyond the specification.
//! The zone only indexes the objects and derives records for each query, so that a change is cheap.

mod reverse;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use offload::RwLock;

/// The current zone. It is read for each query and replaced as a whole.
pub type SharedZone = Arc<RwLock<Arc<Zone>>>;

/// The internal addresses of each node, by its name.
pub type NodeAddresses = BTreeMap<String, Vec<IpAddr>>;

/// An address and port that a name leads to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The name of this address, for SRV records.
    pub host: String,
    /// The address.
    pub address: IpAddr,
    /// `None` if the Service or EndpointSlice has no port numbers.
    pub port: Option<u16>,
}

/// The result of a lookup.
#[derive(Debug, PartialEq, Eq)]
pub enum Lookup<'a> {
    /// One target for each address and matching port. Empty if the name exists only as the parent of others.
    Targets(Vec<Target>),
    /// The name is an alias of this one.
    Alias(&'a str),
    /// A node's name, which is outside the cluster domain.
    Node(&'a [IpAddr]),
    /// The name is in the zone and does not exist.
    Missing,
    /// The name is in the zone, but the informers have not synced.
    NotYet,
    /// The name is outside the zone.
    Outside,
}

/// All names of the cluster, in lower case without the final dot.
#[derive(Debug, Default)]
pub struct Zone {
    domain: String,
    has_synced: bool,
    /// By namespace and name.
    services: BTreeMap<String, BTreeMap<String, ServiceObjects>>,
    /// `None` while the Namespaces are not known.
    namespaces: Option<BTreeSet<String>>,
    nodes: NodeAddresses,
    name_server_addresses: Vec<IpAddr>,
    /// Built by the first reverse query, since it reads every endpoint.
    reverse_index: OnceLock<reverse::Index>,
}

#[derive(Debug, Default)]
struct ServiceObjects {
    service: Option<Arc<Service>>,
    slices: Vec<Arc<EndpointSlice>>,
}

/// A port of a Service or an EndpointSlice.
struct Port<'a> {
    name: Option<&'a str>,
    protocol: Option<&'a str>,
    number: Option<i32>,
}

/// The labels before a Service's name. An empty one matches everything.
#[derive(Clone, Copy, Default)]
struct Filter<'a> {
    hostname: &'a str,
    port_name: &'a str,
    protocol: &'a str,
}

impl<'a> Filter<'a> {
    /// `labels` are in reverse order. CoreDNS does not require the underscores of `_port._protocol`.
    fn parse(labels: &[&'a str]) -> Option<Self> {
        let bare = |label: &'a str| label.strip_prefix('_').unwrap_or(label);
        match *labels {
            [] => Some(Self::default()),
            [hostname] => Some(Self { hostname, ..Self::default() }),
            [protocol, port] => Some(Self { hostname: "", port_name: bare(port), protocol: bare(protocol) }),
            _ => None,
        }
    }

    fn is_empty(self) -> bool {
        self.hostname.is_empty() && self.port_name.is_empty() && self.protocol.is_empty()
    }

    /// The numbers of the matching ports. An object without ports still has addresses, so it counts as having one
    /// port without a name, protocol or number.
    fn matching_ports<'p>(self, ports: impl Iterator<Item = Port<'p>>) -> Vec<Option<u16>> {
        let mut ports = ports.peekable();
        if ports.peek().is_none() && self.port_name.is_empty() && self.protocol.is_empty() {
            return vec![None];
        }

        let matches = |wanted: &str, actual: &str| wanted.is_empty() || wanted.eq_ignore_ascii_case(actual);
        ports
            .filter(|port| matches(self.port_name, port.name.unwrap_or_default()))
            .filter(|port| matches(self.protocol, port.protocol.unwrap_or("TCP")))
            .map(|port| u16::try_from(port.number?).ok())
            .collect()
    }
}

impl Zone {
    /// The zone before the informers have synced. It never returns NXDOMAIN, which clients would cache.
    pub fn unsynced(domain: &str) -> Self {
        Self { domain: domain.trim_end_matches('.').to_ascii_lowercase(), ..Self::default() }
    }

    /// The zone of all Services and their slices.
    pub fn build(domain: &str, services: &[Arc<Service>], slices: &[Arc<EndpointSlice>]) -> Self {
        let mut zone = Self { has_synced: true, ..Self::unsynced(domain) };
        for service in services {
            if let (Some(namespace), Some(name)) = (&service.metadata.namespace, &service.metadata.name) {
                zone.objects_of(namespace, name).service = Some(service.clone());
            }
        }

        for slice in slices {
            let labels = slice.metadata.labels.as_ref();
            let service = labels.and_then(|labels| labels.get("kubernetes.io/service-name"));
            if let (Some(namespace), Some(service)) = (&slice.metadata.namespace, service) {
                zone.objects_of(namespace, service).slices.push(slice.clone());
            }
        }
        zone
    }

    /// Adds the names of all Namespaces. Without them, pod names resolve in any namespace.
    #[must_use]
    pub fn with_namespaces(self, namespaces: Option<BTreeSet<String>>) -> Self {
        Self { namespaces, ..self }
    }

    /// Adds the nodes' names, which k3s serves because the upstream servers often do not know them.
    #[must_use]
    pub fn with_nodes(self, nodes: NodeAddresses) -> Self {
        Self { nodes, ..self }
    }

    /// Adds this server's own addresses.
    #[must_use]
    pub fn with_name_server(self, name_server_addresses: Vec<IpAddr>) -> Self {
        Self { name_server_addresses, ..self }
    }

    fn objects_of(&mut self, namespace: &str, service: &str) -> &mut ServiceObjects {
        self.services.entry(namespace.to_owned()).or_default().entry(service.to_owned()).or_default()
    }

    /// The domain that this zone is the authority for.
    pub fn domain(&self) -> &str {
        &self.domain
    }

    /// The name for the zone's NS record, and its addresses. That is the DNS Service, if there is one.
    pub fn name_server(&self) -> (String, &[IpAddr]) {
        let service =
            self.name_server_addresses.first().and_then(|address| self.service_with_address(*address));
        (service.unwrap_or_else(|| format!("ns.dns.{}", self.domain)), &self.name_server_addresses)
    }

    /// Looks a name up; `name` in lower case without the final dot.
    pub fn look_up(&self, name: &str) -> Lookup<'_> {
        let prefix = name.strip_suffix(&self.domain);
        let Some(prefix) = prefix.filter(|prefix| prefix.is_empty() || prefix.ends_with('.')) else {
            return self.nodes.get(name).map_or(Lookup::Outside, |addresses| Lookup::Node(addresses));
        };

        let labels: Vec<&str> = prefix.split_terminator('.').rev().collect();
        // Only the parent names that CoreDNS knows exist without records. Any other, like `_tcp.web`, must be NXDOMAIN:
        // musl ends its search at the first name that exists.
        let found = match labels[..] {
            [] | ["svc" | "pod" | "dns-version"] => Some(Lookup::Targets(Vec::new())),
            ["dns", "ns"] => {
                let target =
                    |address: &IpAddr| Target { host: name.to_owned(), address: *address, port: None };
                Some(Lookup::Targets(self.name_server_addresses.iter().map(target).collect()))
            }
            ["svc" | "pod", namespace] if self.has_namespace(namespace) => Some(Lookup::Targets(Vec::new())),
            ["pod", namespace, pod, ref rest @ ..] if Filter::parse(rest).is_some() => {
                self.look_up_pod(namespace, pod)
            }
            ["svc", namespace, service, ref rest @ ..] => {
                Filter::parse(rest).and_then(|filter| self.look_up_service(namespace, service, filter))
            }
            _ => None,
        };
        found.unwrap_or(if self.has_synced { Lookup::Missing } else { Lookup::NotYet })
    }

    /// A Service implies that its namespace exists, even if the Namespace's event has not arrived yet.
    fn has_namespace(&self, namespace: &str) -> bool {
        self.services.contains_key(namespace)
            || self.namespaces.as_ref().is_some_and(|all| all.contains(namespace))
    }

    /// `10-42-0-7` or `fd00--7`. Whether a pod has the address is not checked.
    fn look_up_pod(&self, namespace: &str, pod: &str) -> Option<Lookup<'_>> {
        if self.namespaces.is_some() && !self.has_namespace(namespace) {
            return None;
        }

        let address: IpAddr =
            [".", ":"].into_iter().find_map(|separator| pod.replace('-', separator).parse().ok())?;
        let host = format!("{pod}.{namespace}.pod.{}", self.domain);
        Some(Lookup::Targets(vec![Target { host, address: address.to_canonical(), port: Some(0) }]))
    }

    fn look_up_service(&self, namespace: &str, name: &str, filter: Filter<'_>) -> Option<Lookup<'_>> {
        let objects = self.services.get(namespace)?.get(name)?;
        let spec = objects.service.as_ref()?.spec.as_ref()?;
        if spec.type_.as_deref() == Some("ExternalName") {
            let target = spec.external_name.as_ref()?;
            // An address is no valid target of a CNAME, and CoreDNS does not serve it as an A record either.
            if target.parse::<IpAddr>().is_ok() || !filter.is_empty() {
                return None;
            }
            return Some(Lookup::Alias(target.trim_end_matches('.')));
        }

        let service_host = self.service_host(namespace, name);
        // Endpoints have names under every Service: charts often give a StatefulSet one that has a cluster IP.
        if spec.cluster_ip.as_deref() == Some("None") || !filter.hostname.is_empty() {
            return look_up_endpoints(&objects.slices, &service_host, filter);
        }

        let ports = spec.ports.iter().flatten().map(|port| Port {
            name: port.name.as_deref(),
            protocol: port.protocol.as_deref(),
            number: Some(port.port),
        });
        let mut targets = Vec::new();
        for port in filter.matching_ports(ports) {
            for address in cluster_ips(spec) {
                targets.push(Target { host: service_host.clone(), address, port });
            }
        }
        if targets.is_empty() { None } else { Some(Lookup::Targets(targets)) }
    }

    fn service_host(&self, namespace: &str, name: &str) -> String {
        format!("{name}.{namespace}.svc.{}", self.domain)
    }
}

/// The ready endpoints that match. A name without any does not exist.
fn look_up_endpoints<'a>(
    slices: &'a [Arc<EndpointSlice>],
    service_host: &str,
    filter: Filter<'_>,
) -> Option<Lookup<'a>> {
    let mut targets = Vec::new();
    let mut alias = None;
    for slice in slices {
        let all_ports = slice.ports.iter().flatten().map(|port| Port {
            name: port.name.as_deref(),
            protocol: port.protocol.as_deref(),
            number: port.port,
        });
        let ports = filter.matching_ports(all_ports);
        if ports.is_empty() {
            continue;
        }

        for (endpoint, address) in ready_addresses(slice) {
            let hostname = endpoint_hostname(endpoint, address);
            if !filter.hostname.is_empty() && filter.hostname != hostname {
                continue;
            }
            let Ok(address) = address.parse() else {
                // An endpoint of the address type FQDN is served like an ExternalName.
                alias.get_or_insert(Lookup::Alias(address.trim_end_matches('.')));
                continue;
            };
            let host = format!("{hostname}.{service_host}");
            targets.extend(ports.iter().map(|port| Target { host: host.clone(), address, port: *port }));
        }
    }

    if targets.is_empty() { alias } else { Some(Lookup::Targets(targets)) }
}

fn cluster_ips(spec: &ServiceSpec) -> impl Iterator<Item = IpAddr> {
    let listed = spec.cluster_ips.as_deref().filter(|all| !all.is_empty());
    listed.unwrap_or(spec.cluster_ip.as_slice()).iter().filter_map(|address| address.parse().ok())
}

/// Every address of every ready endpoint. Unknown readiness counts as ready.
fn ready_addresses(slice: &EndpointSlice) -> impl Iterator<Item = (&Endpoint, &str)> {
    let is_ready = |endpoint: &&Endpoint| {
        endpoint.conditions.as_ref().and_then(|conditions| conditions.ready) != Some(false)
    };
    let ready = slice.endpoints.iter().flatten().filter(is_ready);
    ready.flat_map(|endpoint| endpoint.addresses.iter().map(move |address| (endpoint, address.as_str())))
}

/// The endpoint's hostname, or else its address with dashes.
fn endpoint_hostname(endpoint: &Endpoint, address: &str) -> String {
    if let Some(hostname) = endpoint.hostname.as_ref().filter(|hostname| !hostname.is_empty()) {
        return hostname.clone();
    }

    let mut dashed = address.to_ascii_lowercase().replace(['.', ':'], "-");
    // A hostname must not end with a dash, as that of `fd00::` would.
    if dashed.ends_with('-') {
        dashed.push('0');
    }
    dashed
}
