//! Computes the addresses that this node is a candidate for from Services, EndpointSlices and Nodes. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ops::Deref;
use std::sync::Arc;

use api_client::ObjectKey;
use host::network::arp::MacAddress;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use pod_rules::node_status::is_ready;
use sha2::{Digest, Sha256};
use small_code::{CollectBTree, StableSort};

use super::heartbeats;

const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// The finalizer of Services whose addresses come from a cloud controller manager, Skiff's or another. Other
/// implementations announce their own addresses.
const FINALIZER: &str = "service.kubernetes.io/load-balancer-cleanup";
/// Only this many top-ranked nodes run for an address: enough for failover within seconds, without every node of a
/// large cluster polling the API server.
const MAX_CANDIDATES: usize = 3;

/// This node's candidacy for an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidacy {
    /// The Service that has the address.
    pub service: ObjectKey,
    /// Its UID.
    pub uid: String,
    /// This node's rank among the candidates. Rank 0 attempts without delay.
    pub rank: usize,
    /// The nodes that may announce the address, by rank.
    pub eligible: Vec<Arc<EligibleNode>>,
}

impl Candidacy {
    /// Whether this node may take the address. It keeps one that it has whatever its rank, so addresses do not move needlessly.
    pub fn may_acquire(&self) -> bool {
        self.rank < MAX_CANDIDATES
    }

    /// The other nodes that would take the address from this one. Those that are not Ready are probably off.
    pub fn rivals(&self) -> impl Iterator<Item = &EligibleNode> {
        let candidates = self.eligible.iter().take(MAX_CANDIDATES).enumerate();
        candidates
            .filter(|(rank, node)| {
                *rank != self.rank && (node.is_ready || !self.eligible[self.rank].is_ready)
            })
            .map(|(_, node)| &**node)
    }
}

/// A node that is not excluded from load balancers.
#[derive(Debug, PartialEq, Eq)]
pub struct EligibleNode {
    /// Its name.
    pub name: String,
    /// What identifies its heartbeats.
    pub signature: MacAddress,
    is_ready: bool,
}

impl EligibleNode {
    fn of(node: &Node) -> Option<Arc<Self>> {
        if node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(EXCLUDE_LABEL)) {
            return None;
        }
        let name = node.metadata.name.clone()?;
        let signature = heartbeats::signature(&name, node.metadata.uid.as_deref().unwrap_or_default());
        Some(Arc::new(Self { name, signature, is_ready: is_ready(node) }))
    }
}

/// Whether the Service has addresses that nodes announce.
#[must_use]
pub fn is_announced(service: &Service) -> bool {
    let has_default_class = service.spec.as_ref().is_some_and(|spec| {
        spec.type_.as_deref() == Some("LoadBalancer") && spec.load_balancer_class.is_none()
    });
    let is_deleting = service.metadata.deletion_timestamp.is_some();
    has_default_class
        && !is_deleting
        && service.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == FINALIZER)
}

/// Whether the Service has `externalTrafficPolicy: Local`.
#[must_use]
pub fn is_local(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.external_traffic_policy.as_deref()) == Some("Local")
}

/// The Service's ingress IPs with `ipMode: VIP`.
fn ingress_ips(service: &Service) -> impl Iterator<Item = Ipv4Addr> {
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let all = balancer.into_iter().flat_map(|balancer| balancer.ingress.iter().flatten());
    let direct = all.filter(|ingress| ingress.ip_mode.as_deref() != Some("Proxy"));
    direct.filter_map(|ingress| ingress.ip.as_deref()?.parse().ok())
}

/// The candidacies of the node `node_name`. `slices` is called only for Services that need endpoints.
pub fn plan<S: Deref<Target = EndpointSlice>>(
    services: &[impl Deref<Target = Service>],
    slices: impl Fn(&ObjectKey) -> Vec<S>,
    nodes: &[impl Deref<Target = Node>],
    node_name: &str,
) -> BTreeMap<Ipv4Addr, Candidacy> {
    let nodes: Vec<&Node> = nodes.iter().map(Deref::deref).collect();
    let taken = node_addresses(&nodes);
    let eligible_nodes: Vec<_> = nodes.into_iter().filter_map(EligibleNode::of).collect();

    let mut plan = BTreeMap::new();
    for service in services.iter().map(Deref::deref).filter(|service| is_announced(service)) {
        let key = ObjectKey::of(service);
        let with_endpoints = if is_local(service) { Some(nodes_with_endpoints(&slices(&key))) } else { None };
        for address in ingress_ips(service) {
            if taken.contains(&address) {
                tracing::warn!(%address, service = %key, "ignoring a load balancer address that is a node's own address");
                continue;
            }

            let eligible = rank_nodes(address, &eligible_nodes, with_endpoints.as_ref());
            let Some(rank) = eligible.iter().position(|node| node.name == node_name) else { continue };
            let uid = service.metadata.uid.clone().unwrap_or_default();
            // If two Services have one address the first wins, as in kube-proxy.
            plan.entry(address).or_insert_with(|| Candidacy { service: key.clone(), uid, rank, eligible });
        }
    }
    plan
}

/// The nodes' own addresses.
fn node_addresses(nodes: &[&Node]) -> BTreeSet<Ipv4Addr> {
    let all = nodes.iter().filter_map(|node| node.status.as_ref()?.addresses.as_ref());
    all.flatten().filter_map(|address| address.address.parse().ok()).collect_btree()
}

/// Ranks the eligible nodes: ready ones first, in an order that depends on the address, to spread addresses over nodes.
fn rank_nodes(
    address: Ipv4Addr,
    nodes: &[Arc<EligibleNode>],
    with_endpoints: Option<&BTreeSet<String>>,
) -> Vec<Arc<EligibleNode>> {
    let mut ranking = nodes.to_vec();
    ranking.retain(|node| with_endpoints.is_none_or(|names| names.contains(&node.name)));
    ranking.stable_sort_by_cached_key(|node| {
        (!node.is_ready, Sha256::digest(format!("{address} {}", node.name)))
    });
    ranking
}

/// The nodes with ready endpoints; if there is none anywhere, those whose endpoints still serve while they terminate.
fn nodes_with_endpoints(slices: &[impl Deref<Target = EndpointSlice>]) -> BTreeSet<String> {
    let endpoints: Vec<&Endpoint> =
        slices.iter().flat_map(|slice| slice.endpoints.as_deref().unwrap_or_default()).collect();
    let ready = nodes_hosting(&endpoints, is_endpoint_ready);
    if ready.is_empty() { nodes_hosting(&endpoints, is_endpoint_serving) } else { ready }
}

fn nodes_hosting(endpoints: &[&Endpoint], is_usable: fn(&Endpoint) -> bool) -> BTreeSet<String> {
    let usable = endpoints.iter().filter(|endpoint| is_usable(endpoint));
    usable.filter_map(|endpoint| endpoint.node_name.clone()).collect_btree()
}

/// Conditions that are not set count as ready (EndpointSlice API documentation).
fn is_endpoint_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true)
}

fn is_endpoint_serving(endpoint: &Endpoint) -> bool {
    let serving = endpoint.conditions.as_ref().and_then(|conditions| conditions.serving);
    serving.unwrap_or_else(|| is_endpoint_ready(endpoint))
}
