//! Resolves policies to the addresses and ports that one node allows. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use host::network::ip_family::IpFamily;
use small_code::{CollectBTree, StableSort};

use crate::intervals::Intervals;
use crate::pod::{DNS_PORT, PolicyPod, Protocol};
use crate::policy::{Connection, Direction, Endpoint, NamespaceLabels, Policy, Rule};

/// Limits for one namespace and direction on a node, so that one tenant cannot keep the table from loading.
const MAX_RULES: usize = 10_000;
const MAX_INTERVALS: usize = 200_000;

/// The kernel loads sets in time quadratic in their number. So up to this many combinations of pod, peer and port
/// ranges become a rule each. More become one rule with sets, which counts as this many rules.
pub(crate) const MAX_COMBINATIONS: usize = 24;

/// What a plan is computed from.
pub(crate) struct ClusterSnapshot {
    pub node_name: String,
    pub pod_cidr: Intervals,
    pub cluster_dns: Vec<IpAddr>,
    pub policies: Vec<Arc<Policy>>,
    pub pods: Vec<Arc<PolicyPod>>,
    pub namespaces: NamespaceLabels,
}

/// What the node enforces.
pub(crate) struct Plan {
    pub local_pods: BTreeMap<IpAddr, Arc<PolicyPod>>,
    /// The addresses of the self-test's sandboxes. They are no pods, so no policy isolates them.
    pub test_addresses: Vec<IpAddr>,
    /// Addresses that are denied unless allowed: those of local pods, and those that the next local pods may get.
    pub guarded: Intervals,
    pub ingress: Filter,
    pub egress: Filter,
    /// Policies that are enforced more strictly than written, and why.
    pub warnings: Vec<(Arc<Policy>, String)>,
}

impl Plan {
    /// The local addresses that are open unless they are isolated.
    pub fn known_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.local_pods.keys().chain(&self.test_addresses).copied()
    }

    pub fn is_isolated(&self, address: &IpAddr) -> bool {
        self.ingress.isolated.contains(address) || self.egress.isolated.contains(address)
    }
}

/// One direction of a plan.
#[derive(Default)]
pub(crate) struct Filter {
    pub isolated: BTreeSet<IpAddr>,
    /// Traffic, and the local pods for which it is allowed.
    pub allowed: BTreeMap<Traffic, Intervals>,
}

/// `None` matches everything.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Traffic {
    pub peers: Option<Intervals>,
    pub ports: Option<(Protocol, Intervals)>,
}

impl Traffic {
    fn single_port(peers: Option<Intervals>, protocol: Protocol, port: u16) -> Self {
        Self { peers, ports: Some((protocol, Intervals::from_iter([(u128::from(port), u128::from(port))]))) }
    }

    /// The part of this traffic, and of the pods, in one family; `None` if it matches nothing.
    pub fn in_family(&self, pods: &Intervals, family: IpFamily) -> Option<(Self, Intervals)> {
        let pods = pods.in_family(family);
        if pods.is_empty() {
            return None;
        }

        let part = Self {
            peers: self.peers.as_ref().map(|peers| peers.in_family(family)),
            ports: self.ports.clone(),
        };
        if part.sets().any(Intervals::is_empty) {
            return None;
        }
        Some((part, pods))
    }

    pub fn combinations(&self, pods: &Intervals) -> usize {
        self.sets().map(Intervals::len).fold(pods.len(), usize::saturating_mul)
    }

    fn sets(&self) -> impl Iterator<Item = &Intervals> {
        self.peers.iter().chain(self.ports.iter().map(|(_, numbers)| numbers))
    }
}

/// How much of the limits a namespace has used.
#[derive(Clone, Copy, Default)]
struct Usage {
    rules: usize,
    intervals: usize,
}

fn addresses(pods: &[&PolicyPod]) -> Intervals {
    pods.iter().flat_map(|pod| pod.addresses()).copied().collect()
}

/// The pod that has each address.
fn resolve_owners(cluster: &ClusterSnapshot) -> BTreeMap<IpAddr, Arc<PolicyPod>> {
    let mut pods: Vec<_> = cluster.pods.iter().collect();
    // Of several pods that show one address, the last replaces the others.
    pods.stable_sort_by_key(|pod| (pod.network.node == cluster.node_name, pod.network.precedence.clone()));
    let mut owners = BTreeMap::<IpAddr, Arc<PolicyPod>>::new();
    for pod in pods {
        owners.extend(pod.addresses().iter().map(|address| (*address, Arc::clone(pod))));
    }

    owners.iter().map(|(address, pod)| (*address, without_lost_addresses(pod, &owners))).collect_btree()
}

/// The families are allocated separately, so a stale pod may have lost only one of its addresses.
fn without_lost_addresses(pod: &Arc<PolicyPod>, owners: &BTreeMap<IpAddr, Arc<PolicyPod>>) -> Arc<PolicyPod> {
    let owns = |address: &IpAddr| owners.get(address).is_some_and(|owner| Arc::ptr_eq(owner, pod));
    if pod.addresses().iter().all(owns) {
        return Arc::clone(pod);
    }

    let mut narrowed = PolicyPod::clone(pod);
    narrowed.network.addresses.retain(owns);
    Arc::new(narrowed)
}

pub(crate) fn plan(cluster: &ClusterSnapshot) -> Plan {
    let owners = resolve_owners(cluster);
    let (local_pods, remote): (BTreeMap<_, _>, BTreeMap<_, _>) =
        owners.clone().into_iter().partition(|(_, pod)| pod.network.node == cluster.node_name);
    let assignable = cluster.pod_cidr.without(&remote.into_keys().collect());
    let guarded = assignable.union(&local_pods.keys().copied().collect());

    // A dual-stack pod has two entries, and counts under its first address.
    let distinct = local_pods.iter().filter(|(address, pod)| pod.address() == Some(**address));
    let local = distinct.map(|(_, pod)| Arc::clone(pod)).collect();
    let planner = Planner { cluster, owners, local };

    let mut warnings = Vec::new();
    let ingress = planner.filter(Direction::Ingress, &mut warnings);
    let egress = planner.filter(Direction::Egress, &mut warnings);
    Plan { local_pods, test_addresses: Vec::new(), guarded, ingress, egress, warnings }
}

struct Planner<'a> {
    cluster: &'a ClusterSnapshot,
    owners: BTreeMap<IpAddr, Arc<PolicyPod>>,
    local: Vec<Arc<PolicyPod>>,
}

impl Planner<'_> {
    fn filter(&self, direction: Direction, warnings: &mut Vec<(Arc<Policy>, String)>) -> Filter {
        let mut filter = Filter::default();
        let mut usage = BTreeMap::<&str, Usage>::new();
        for policy in &self.cluster.policies {
            let selected: Vec<&PolicyPod> =
                self.local.iter().map(Arc::as_ref).filter(|pod| policy.isolates(pod, direction)).collect();
            if selected.is_empty() {
                continue;
            }

            filter.isolated.extend(selected.iter().flat_map(|pod| pod.addresses()));
            let usage = usage.entry(policy.namespace()).or_default();
            let Some(allowed) = self.expand_policy(policy, direction, &selected, usage) else {
                let message = format!(
                    "the policy isolates its pods and allows no {direction:?}: its namespace needs more than \
                     {MAX_RULES} packet rules or {MAX_INTERVALS} address and port ranges on this node"
                );
                warnings.push((policy.clone(), message));
                continue;
            };

            for (traffic, pods) in allowed {
                let known = filter.allowed.entry(traffic).or_default();
                *known = known.union(&pods);
            }
        }
        filter
    }

    /// What a policy allows; `None` if that exceeds the limits.
    fn expand_policy(
        &self,
        policy: &Policy,
        direction: Direction,
        selected: &[&PolicyPod],
        usage: &mut Usage,
    ) -> Option<Vec<(Traffic, Intervals)>> {
        let rules = policy.rules(direction).into_iter().flatten();
        let expanded = rules.flat_map(|rule| self.expand_rule(policy, rule, direction, selected));
        let dns = if direction == Direction::Egress {
            self.cluster.cluster_dns.iter().flat_map(|address| self.dns_traffic(policy, *address)).collect()
        } else {
            Vec::new()
        };

        let mut allowed = Vec::new();
        let mut used = *usage;
        for (traffic, pods) in expanded.chain(dns.into_iter().map(|traffic| (traffic, addresses(selected)))) {
            let parts: Vec<_> =
                IpFamily::ALL.iter().filter_map(|family| traffic.in_family(&pods, *family)).collect();
            let rules = parts.iter().map(|(part, pods)| part.combinations(pods).min(MAX_COMBINATIONS));
            used.rules += rules.sum::<usize>().max(1);
            used.intervals += traffic.sets().map(Intervals::len).sum::<usize>();

            if used.rules > MAX_RULES || used.intervals > MAX_INTERVALS {
                return None;
            }
            if !parts.is_empty() {
                allowed.push((traffic, pods));
            }
        }

        *usage = used;
        Some(allowed)
    }

    fn expand_rule(
        &self,
        policy: &Policy,
        rule: &Rule,
        direction: Direction,
        selected: &[&PolicyPod],
    ) -> Vec<(Traffic, Intervals)> {
        let all = self.owners.iter().map(|(address, pod)| Endpoint { address: *address, pod: Some(pod) });
        // By address, not by pod: an ipBlock that has one address of a pod does not admit its other one.
        let matching: Vec<Endpoint<'_>> = all
            .filter(|peer| rule.matches_peer(policy.namespace(), *peer, &self.cluster.namespaces))
            .collect();
        let matched: Intervals = matching.iter().map(|peer| peer.address).collect();
        let peers = rule.peers.as_ref().map(|peers| peers.ip_blocks.union(&matched));
        let Some(ports) = &rule.ports else {
            return vec![(Traffic { peers, ports: None }, addresses(selected))];
        };

        let numbered = ports
            .numbered
            .clone()
            .into_iter()
            .map(|ports| (Traffic { peers: peers.clone(), ports: Some(ports) }, addresses(selected)));

        // A named port can have a different number in each destination pod.
        let mut destinations = BTreeMap::<_, Vec<IpAddr>>::new();
        let mut add = |pod: &PolicyPod, addresses: &[IpAddr]| {
            for port in ports.resolve(pod) {
                destinations.entry(port).or_default().extend(addresses);
            }
        };
        match direction {
            Direction::Ingress => {
                for pod in selected {
                    add(pod, pod.addresses());
                }
            }
            Direction::Egress => {
                for peer in &matching {
                    if let Some(pod) = peer.pod {
                        add(pod, &[peer.address]);
                    }
                }
            }
        }

        let named = destinations.into_iter().map(|((protocol, port), to)| {
            let to = Intervals::from_iter(to);
            match direction {
                Direction::Ingress => (Traffic::single_port(peers.clone(), protocol, port), to),
                Direction::Egress => (Traffic::single_port(Some(to), protocol, port), addresses(selected)),
            }
        });
        // One more than the limit is enough for the caller to see that it is exceeded.
        numbered.chain(named).take(MAX_RULES + 1).collect()
    }

    /// The DNS address belongs to the node, so selecting the DNS "pod" must open no other port there.
    fn dns_traffic(&self, policy: &Policy, address: IpAddr) -> Vec<Traffic> {
        let dns = PolicyPod::cluster_dns(address);
        let from = Endpoint { address: IpAddr::from([0_u8; 4]), pod: None };
        let to = Endpoint { address, pod: Some(&dns) };

        let mut allowed = Vec::new();
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            let connection = Connection { from, to, port: (protocol, DNS_PORT) };
            if policy.allows(Direction::Egress, &connection, &self.cluster.namespaces) {
                allowed.push(Traffic::single_port(Some(addresses(&[&dns])), protocol, DNS_PORT));
            }
        }
        allowed
    }
}
