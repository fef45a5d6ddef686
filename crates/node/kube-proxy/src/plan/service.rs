//! One Service and its EndpointSlices as a part of the plan.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Deref;
use std::time::Duration;

use api_machinery::range::Range;
use host::network::ip_family::IpFamily;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use small_code::CollectBTree;

use super::topology::HintedBackends;
use super::{
    Access, Backend, Frontend, FrontendType, HealthCheck, Network, Node, PortName, PortPlan, Protocol,
    ServicePlan,
};

const DEFAULT_AFFINITY_SECONDS: i32 = 10_800;

/// Services and EndpointSlices with one of these labels get no rules, whatever the label's value.
const SKIP_LABELS: [&str; 2] = ["service.kubernetes.io/service-proxy-name", "service.kubernetes.io/headless"];

fn is_skipped(metadata: &ObjectMeta) -> bool {
    metadata.labels.as_ref().is_some_and(|labels| SKIP_LABELS.iter().any(|label| labels.contains_key(*label)))
}

/// Plans one Service. Empty for a Service without addresses (headless, ExternalName) and for one that the node serves
/// itself.
pub fn plan(service: &Service, slices: &[impl Deref<Target = EndpointSlice>], node: &Node) -> ServicePlan {
    let (Some(namespace), Some(name), Some(spec)) =
        (&service.metadata.namespace, &service.metadata.name, &service.spec)
    else {
        return ServicePlan::default();
    };
    // Of two addresses the first may be the other family's.
    let mut cluster_ips = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
    let Some(address) = cluster_ips.find_map(|text| node.family.parse_address(text)) else {
        return ServicePlan::default();
    };
    if node.served_locally.contains(&address) || is_skipped(&service.metadata) {
        return ServicePlan::default();
    }

    let slices: Vec<&EndpointSlice> = slices
        .iter()
        .map(Deref::deref)
        .filter(|slice| slice.address_type == node.family.name() && !is_skipped(&slice.metadata))
        .collect();
    let balancers = load_balancer_ips(service, node.family);
    let sources = source_ranges(service, node.family);

    let mut ports = BTreeMap::new();
    for port in spec.ports.as_deref().unwrap_or_default() {
        let Some(protocol) = Protocol::parse(port.protocol.as_deref()) else { continue };
        let name = PortName {
            namespace: namespace.clone(),
            service: name.clone(),
            port: port.name.clone().unwrap_or_default(),
            protocol,
        };

        let backends = Backends::of(&slices, &name.port, protocol, node);
        let mut draining = backends.serving;
        let cluster = backends.hinted.preferred().unwrap_or_else(|| backends.cluster.chosen());
        let local = backends.local.chosen();
        for backend in cluster.iter().chain(&local) {
            draining.remove(backend);
        }

        let plan = PortPlan {
            frontends: frontends(spec, address, &balancers, &sources, port, protocol),
            cluster,
            local,
            draining: draining.into_iter().collect(),
            affinity: affinity_timeout(spec),
            is_node_port_off_localhost: false,
        };
        ports.insert(name, plan);
    }

    ServicePlan { ports, health: health_check(spec, &slices, &node.name) }
}

/// Load balancer ingress IPs with `ipMode: VIP`.
fn load_balancer_ips(service: &Service, family: IpFamily) -> Vec<IpAddr> {
    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let ingress = status.and_then(|balancer| balancer.ingress.as_deref()).unwrap_or_default();
    let direct = ingress.iter().filter(|ingress| ingress.ip_mode.as_deref() != Some("Proxy"));
    direct.filter_map(|ingress| family.parse_address(ingress.ip.as_deref()?)).collect()
}

fn frontends(
    spec: &ServiceSpec,
    address: IpAddr,
    balancers: &[IpAddr],
    sources: &[Network],
    port: &ServicePort,
    protocol: Protocol,
) -> BTreeMap<Frontend, Access> {
    let external = Access {
        frontend_type: FrontendType::External,
        local_only: spec.external_traffic_policy.as_deref() == Some("Local"),
        sources: Vec::new(),
    };

    let mut frontends = BTreeMap::new();
    if let Some(number) = valid_port(port.node_port) {
        // Upstream leaves it open, and with it a way around the source ranges. Only a stored NodePort Service can have any.
        let sources = if spec.type_.as_deref() == Some("NodePort") { &[] } else { sources };
        let access = Access { sources: sources.to_vec(), ..external };
        frontends.insert(Frontend::NodePort(protocol, number), access);
    }

    let Some(number) = valid_port(Some(port.port)) else { return frontends };
    for balancer in balancers {
        let access =
            Access { frontend_type: FrontendType::LoadBalancer, sources: sources.to_vec(), ..external };
        frontends.insert(Frontend::Address(*balancer, protocol, number), access);
    }

    for text in spec.external_ips.iter().flatten() {
        let Some(external_ip) = IpFamily::of(address).parse_address(text) else { continue };
        // Listing a load balancer's address as an external IP too does not lift its source ranges.
        if sources.is_empty() || !balancers.contains(&external_ip) {
            frontends.insert(Frontend::Address(external_ip, protocol, number), external.clone());
        }
    }

    let internal = Access {
        frontend_type: FrontendType::ClusterIp,
        local_only: spec.internal_traffic_policy.as_deref() == Some("Local"),
        sources: Vec::new(),
    };
    frontends.insert(Frontend::Address(address, protocol, number), internal);
    frontends
}

/// The allowed sources at load balancer addresses and node ports. `0.0.0.0/0` is no restriction, nor are ranges of the other
/// family alone.
fn source_ranges(service: &Service, family: IpFamily) -> Vec<Network> {
    let parse = |text: &str| match text.parse::<Range>() {
        Ok(_) => Network::parse_in(family, text),
        Err(_) => Some(Network::no_client(family)),
    };
    let ranges: BTreeSet<Network> =
        pod_rules::source_ranges::of(service).into_iter().filter_map(parse).collect_btree();
    if ranges.iter().any(|range| range.is_everything()) { Vec::new() } else { ranges.into_iter().collect() }
}

fn affinity_timeout(spec: &ServiceSpec) -> Option<Duration> {
    if spec.session_affinity.as_deref() != Some("ClientIP") {
        return None;
    }

    let config = spec.session_affinity_config.as_ref().and_then(|config| config.client_ip.as_ref());
    let seconds = config.and_then(|config| config.timeout_seconds).unwrap_or(DEFAULT_AFFINITY_SECONDS);
    Some(Duration::from_secs(u64::try_from(seconds).unwrap_or(0).max(1)))
}

fn health_check(spec: &ServiceSpec, slices: &[&EndpointSlice], node: &str) -> Option<HealthCheck> {
    if spec.type_.as_deref() != Some("LoadBalancer")
        || spec.external_traffic_policy.as_deref() != Some("Local")
    {
        return None;
    }
    let port = valid_port(spec.health_check_node_port)?;

    // As in upstream's `LocalReadyEndpoints`, an address counts once, however many slices or ports it has.
    let mut addresses: BTreeSet<&String> = BTreeSet::new();
    for slice in slices {
        // Endpoints without a port get no traffic, so they must not attract any.
        if !slice.ports.iter().flatten().any(|port| valid_port(port.port).is_some()) {
            continue;
        }
        for endpoint in slice.endpoints.iter().flatten() {
            if is_on_node(endpoint, node) && matches!(endpoint_state(endpoint), EndpointState::Ready) {
                addresses.extend(endpoint.addresses.first());
            }
        }
    }
    Some(HealthCheck { port, endpoints: addresses.len() })
}

fn valid_port(port: Option<i32>) -> Option<u16> {
    port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port != 0)
}

#[derive(Default)]
struct BackendPool {
    ready: BTreeSet<Backend>,
    terminating: BTreeSet<Backend>,
}

impl BackendPool {
    fn add(&mut self, backend: Backend, state: EndpointState) {
        let set = match state {
            EndpointState::Ready => &mut self.ready,
            EndpointState::ServingWhileTerminating => &mut self.terminating,
            EndpointState::Unusable => return,
        };
        set.insert(backend);
    }

    /// Ready endpoints. Without any, upstream's `CategorizeEndpoints` falls back to those that still serve while they terminate,
    /// so that a rolling update drops no traffic (KEP-1669).
    fn chosen(self) -> Vec<Backend> {
        let chosen = if self.ready.is_empty() { self.terminating } else { self.ready };
        chosen.into_iter().collect()
    }
}

#[derive(Default)]
struct Backends {
    cluster: BackendPool,
    local: BackendPool,
    hinted: HintedBackends,
    /// Only for UDP.
    serving: BTreeSet<Backend>,
}

impl Backends {
    fn of(slices: &[&EndpointSlice], port: &str, protocol: Protocol, node: &Node) -> Self {
        let mut backends = Self::default();
        for slice in slices {
            let Some(number) = port_number(slice, port, protocol) else { continue };
            for endpoint in slice.endpoints.as_deref().unwrap_or_default() {
                if let Some(text) = endpoint.addresses.first()
                    && let Some(address) = node.family.parse_address(text)
                {
                    backends.add((address, number), endpoint, protocol, node);
                }
            }
        }
        backends
    }

    fn add(&mut self, backend: Backend, endpoint: &Endpoint, protocol: Protocol, node: &Node) {
        let state = endpoint_state(endpoint);
        self.cluster.add(backend, state);
        if is_on_node(endpoint, &node.name) {
            self.local.add(backend, state);
        }

        if protocol == Protocol::Udp && is_serving(endpoint) {
            self.serving.insert(backend);
        }
        if matches!(state, EndpointState::Ready) {
            self.hinted.add(backend, endpoint, node);
        }
    }
}

fn is_on_node(endpoint: &Endpoint, node: &str) -> bool {
    endpoint.node_name.as_deref() == Some(node)
}

#[derive(Clone, Copy)]
enum EndpointState {
    Ready,
    ServingWhileTerminating,
    Unusable,
}

/// Unset counts as serving, even for an endpoint that is not ready.
fn is_serving(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|conditions| conditions.serving).unwrap_or(true)
}

/// Conditions that are not set count as ready, not terminating (EndpointSlice API documentation).
fn endpoint_state(endpoint: &Endpoint) -> EndpointState {
    let conditions = endpoint.conditions.as_ref();
    let ready = conditions.and_then(|conditions| conditions.ready).unwrap_or(true);
    let terminating = conditions.and_then(|conditions| conditions.terminating).unwrap_or(false);

    if ready {
        EndpointState::Ready
    } else if terminating && is_serving(endpoint) {
        EndpointState::ServingWhileTerminating
    } else {
        EndpointState::Unusable
    }
}

fn port_number(slice: &EndpointSlice, name: &str, protocol: Protocol) -> Option<u16> {
    let ports = slice.ports.as_deref().unwrap_or_default();
    let port = ports.iter().find(|port| {
        port.name.as_deref().unwrap_or("") == name
            && Protocol::parse(port.protocol.as_deref()) == Some(protocol)
    })?;
    valid_port(port.port)
}
