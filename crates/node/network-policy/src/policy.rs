//! A NetworkPolicy with compiled selectors, and what it allows. Pure. A peer or port that cannot be interpreted allows
//! nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use api_machinery::selector::LabelSelector;
use k8s_openapi::api::networking::v1::{IPBlock, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{self as meta, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pod_rules::labels::{self, Labels};
use small_code::CollectBTree;

use crate::intervals::{self, Intervals};
pub use crate::pod::Protocol;
use crate::pod::{NamedPort, PolicyPod, partial_metadata};

/// Labels by namespace name.
pub type NamespaceLabels = BTreeMap<String, Labels>;

/// A policy type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Connections to a selected pod.
    Ingress,
    /// Connections from a selected pod.
    Egress,
}

/// A compiled NetworkPolicy.
#[derive(Clone, Debug)]
pub struct Policy {
    /// Name, namespace, UID, resourceVersion and labels.
    pub metadata: ObjectMeta,
    pods: LabelSelector,
    /// `None` if the policy does not isolate in this direction.
    ingress: Option<Vec<Rule>>,
    egress: Option<Vec<Rule>>,
}

/// An ingress or egress rule. `None` stands for all peers or all traffic.
#[derive(Clone, Debug)]
pub(crate) struct Rule {
    pub peers: Option<Peers>,
    pub ports: Option<Ports>,
}

#[derive(Clone, Debug)]
pub(crate) struct Peers {
    pub ip_blocks: Intervals,
    selectors: Vec<PeerSelector>,
}

#[derive(Clone, Debug)]
struct PeerSelector {
    /// `None` stands for the policy's own namespace.
    namespaces: Option<LabelSelector>,
    pods: LabelSelector,
}

#[derive(Clone, Debug)]
pub(crate) struct Ports {
    pub numbered: BTreeMap<Protocol, Intervals>,
    named: BTreeMap<Protocol, BTreeSet<String>>,
}

/// One end of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Endpoint<'a> {
    /// Its address, after Service translation.
    pub address: IpAddr,
    /// The pod that has the address, if any.
    pub pod: Option<&'a PolicyPod>,
}

/// A connection attempt.
#[derive(Clone, Copy, Debug)]
pub struct Connection<'a> {
    /// The client.
    pub from: Endpoint<'a>,
    /// The server.
    pub to: Endpoint<'a>,
    /// Protocol and destination port.
    pub port: (Protocol, u16),
}

/// An absent selector selects everything; an invalid one gives `None`.
fn compile_selector(selector: Option<&meta::LabelSelector>) -> Option<LabelSelector> {
    match selector {
        Some(_) => labels::compile(selector).ok(),
        None => Some(LabelSelector::everything()),
    }
}

impl From<&NetworkPolicy> for Policy {
    fn from(policy: &NetworkPolicy) -> Self {
        let spec = policy.spec.clone().unwrap_or_default();
        let ingress_rules = spec.ingress.into_iter().flatten().map(|rule| Rule::new(rule.from, rule.ports));
        let egress_rules: Vec<_> =
            spec.egress.into_iter().flatten().map(|rule| Rule::new(rule.to, rule.ports)).collect();

        // As in upstream's `SetDefaults_NetworkPolicy`, a policy without policyTypes is for ingress, and also for egress if it
        // has egress rules.
        let types = spec.policy_types.unwrap_or_default();
        let isolates_ingress = types.is_empty() || types.iter().any(|name| name == "Ingress");
        let isolates_egress = if types.is_empty() {
            !egress_rules.is_empty()
        } else {
            types.iter().any(|name| name == "Egress")
        };
        let mut ingress: Option<Vec<_>> = if isolates_ingress { Some(ingress_rules.collect()) } else { None };
        let mut egress = if isolates_egress { Some(egress_rules) } else { None };

        let pods = compile_selector(spec.pod_selector.as_ref()).unwrap_or_else(|| {
            // Which pods were meant is unknown: isolate all, and allow nothing.
            for rules in ingress.iter_mut().chain(&mut egress) {
                rules.clear();
            }
            LabelSelector::everything()
        });
        Self { metadata: partial_metadata(&policy.metadata), pods, ingress, egress }
    }
}

impl Policy {
    /// Stands in for a policy that cannot be decoded: it isolates every pod of the namespace and allows nothing.
    pub fn deny_all(namespace: String, name: String) -> Self {
        let metadata = ObjectMeta { namespace: Some(namespace), name: Some(name), ..ObjectMeta::default() };
        Self {
            metadata,
            pods: LabelSelector::everything(),
            ingress: Some(Vec::new()),
            egress: Some(Vec::new()),
        }
    }

    /// The policy's namespace.
    pub fn namespace(&self) -> &str {
        self.metadata.namespace.as_deref().unwrap_or_default()
    }

    pub(crate) fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }

    /// Whether the policy selects the pod and has this policy type.
    pub fn isolates(&self, pod: &PolicyPod, direction: Direction) -> bool {
        self.rules(direction).is_some()
            && self.namespace() == pod.namespace()
            && labels::matches(&self.pods, pod.metadata.labels.as_ref())
    }

    /// Whether evaluating the policy needs the labels of namespaces.
    pub fn has_namespace_selector(&self, direction: Direction) -> bool {
        let peers = self.rules(direction).into_iter().flatten().filter_map(|rule| rule.peers.as_ref());
        peers.flat_map(|peers| &peers.selectors).any(|peer| peer.namespaces.is_some())
    }

    /// Whether a rule allows a connection of a pod that the policy isolates.
    pub fn allows(
        &self,
        direction: Direction,
        connection: &Connection<'_>,
        namespaces: &NamespaceLabels,
    ) -> bool {
        let peer = if direction == Direction::Ingress { connection.from } else { connection.to };
        self.rules(direction).into_iter().flatten().any(|rule| {
            rule.matches_peer(self.namespace(), peer, namespaces)
                && rule.ports.as_ref().is_none_or(|ports| ports.contains(connection.port, connection.to.pod))
        })
    }
}

impl Rule {
    fn new(peers: Option<Vec<NetworkPolicyPeer>>, ports: Option<Vec<NetworkPolicyPort>>) -> Self {
        Self {
            peers: peers.filter(|all| !all.is_empty()).map(|all| Peers::new(&all)),
            ports: ports.filter(|all| !all.is_empty()).map(Ports::new),
        }
    }

    pub fn matches_peer(
        &self,
        own_namespace: &str,
        peer: Endpoint<'_>,
        namespaces: &NamespaceLabels,
    ) -> bool {
        let Some(peers) = &self.peers else { return true };
        if peers.ip_blocks.contains(intervals::address_to_number(peer.address)) {
            return true;
        }

        let Some(pod) = peer.pod else { return false };
        peers.selectors.iter().any(|selector| selector.selects(pod, own_namespace, namespaces))
    }
}

impl PeerSelector {
    /// `None` if the peer has no selector, or an invalid one.
    fn compile(peer: &NetworkPolicyPeer) -> Option<Self> {
        let namespaces = match (&peer.namespace_selector, &peer.pod_selector) {
            (None, None) => return None,
            (None, Some(_)) => None,
            (namespaces, _) => Some(compile_selector(namespaces.as_ref())?),
        };
        Some(Self { namespaces, pods: compile_selector(peer.pod_selector.as_ref())? })
    }

    fn selects(&self, pod: &PolicyPod, own_namespace: &str, namespaces: &NamespaceLabels) -> bool {
        let in_namespace = match &self.namespaces {
            None => pod.namespace() == own_namespace,
            Some(wanted) => {
                namespaces.get(pod.namespace()).is_some_and(|actual| labels::matches(wanted, Some(actual)))
            }
        };
        in_namespace && labels::matches(&self.pods, pod.metadata.labels.as_ref())
    }
}

impl Peers {
    fn new(peers: &[NetworkPolicyPeer]) -> Self {
        let blocks: Vec<_> =
            peers.iter().filter_map(|peer| block_addresses(peer.ip_block.as_ref()?)).collect();
        Self {
            ip_blocks: blocks.iter().flat_map(Intervals::iter).collect(),
            selectors: peers.iter().filter_map(PeerSelector::compile).collect(),
        }
    }
}

fn block_addresses(block: &IPBlock) -> Option<Intervals> {
    let except = Intervals::from_cidrs(block.except.iter().flatten())?;
    Some(Intervals::from_cidrs([&block.cidr])?.without(&except))
}

impl Ports {
    fn new(ports: Vec<NetworkPolicyPort>) -> Self {
        let mut ranges = BTreeMap::<Protocol, Vec<(u128, u128)>>::new();
        let mut named = BTreeMap::<Protocol, BTreeSet<String>>::new();
        for port in ports {
            let Some(protocol) = Protocol::parse(port.protocol.as_deref()) else { continue };
            let number = |number: i32| u16::try_from(number).ok().map(u128::from);
            let range = match port.port {
                None => Some((0, u16::MAX.into())),
                Some(IntOrString::Int(first)) => number(first).zip(number(port.end_port.unwrap_or(first))),
                Some(IntOrString::String(name)) => {
                    named.entry(protocol).or_default().insert(name);
                    continue;
                }
            };
            ranges.entry(protocol).or_default().extend(range);
        }

        let numbered = ranges.into_iter().map(|(protocol, ranges)| (protocol, Intervals::from_iter(ranges)));
        Self { numbered: numbered.collect_btree(), named }
    }

    /// The numbers that the named ports have in a destination pod.
    pub fn resolve(&self, pod: &PolicyPod) -> impl Iterator<Item = (Protocol, u16)> {
        pod.network.named_ports.iter().filter_map(|NamedPort { name, protocol, number }| {
            self.named.get(protocol)?.contains(name).then_some((*protocol, *number))
        })
    }

    fn contains(&self, port: (Protocol, u16), destination: Option<&PolicyPod>) -> bool {
        let (protocol, number) = port;
        self.numbered.get(&protocol).is_some_and(|numbers| numbers.contains(number.into()))
            || destination.is_some_and(|pod| self.resolve(pod).any(|named| named == port))
    }
}
