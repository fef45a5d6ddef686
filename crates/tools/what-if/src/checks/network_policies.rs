//! Connections that NetworkPolicies allow today and would block, and that no setting names. Pure.
//!
//! Blocking is what a policy is for. It counts as safe only where the clients are known, and still get through.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api_machinery::meta;
use api_machinery::selector::LabelSelector;
use api_machinery::value_ext::ValueExt;
use network_policy::pod::{DNS_PORT, PolicyPod};
use network_policy::policy::{Connection, Direction, Endpoint, NamespaceLabels, Policy, Protocol};
use serde_json::Value;
use why::{Text, text};

use super::diagnosis::Connections;
use crate::change::abbreviate;
use crate::effects::{Comparison, callers, is_exposed};
use crate::finding::{Category, Finding, Outcome, Subject};
use crate::objects::{INGRESSES, containers, fields, has_any, port_number, selects};
use crate::state::{Samples, State};

const POLICIES: &str = "networkpolicies.networking.k8s.io";
/// Stands for any address outside the cluster. Nothing is sent to it.
const OUTSIDE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(203, 0, 113, 1));

type Port = (Protocol, u16);

/// One end of a connection.
#[derive(Clone, Copy)]
enum Peer<'a> {
    Workload(&'a Subject),
    Dns,
    Outside,
}

/// The policies and pods of one state.
struct Network<'a> {
    policies: Vec<Policy>,
    namespaces: NamespaceLabels,
    pods: BTreeMap<&'a Subject, PolicyPod>,
    dns: PolicyPod,
}

/// A port of a workload to which a Service leads.
struct Backend<'a> {
    service: Value,
    workload: &'a Subject,
    port: Port,
}

struct Check<'a> {
    comparison: &'a Comparison<'a>,
    connections: &'a Connections<'a>,
    before: Network<'a>,
    after: Network<'a>,
}

pub fn check(comparison: &Comparison<'_>, connections: &Connections<'_>, outcome: &mut Outcome) {
    let labels = |pod: &Value| why::stable_labels(&pod["metadata"]["labels"]);
    let changes_labels = comparison.old_pods.iter().any(|(workload, old)| {
        comparison.new_pods.get(workload).is_some_and(|new| labels(new) != labels(old))
    });
    if !has_any(&comparison.after.objects, POLICIES)
        || !(changes_labels || comparison.writes("NetworkPolicy") || comparison.writes("Namespace"))
    {
        return;
    }

    let check = Check {
        comparison,
        connections,
        before: Network::of(comparison.before, &comparison.old_pods, &comparison.old_pods),
        after: Network::of(comparison.after, &comparison.new_pods, &comparison.old_pods),
    };
    let backends = backends(comparison);
    for backend in &backends {
        check.describe_ingress(backend, outcome);
    }
    for workload in check.after.pods.keys() {
        check.describe_egress(workload, &backends, outcome);
    }

    // No pod of the cluster shows whom such a rule lets through.
    for edit in comparison.edits.iter().filter(|edit| edit.resource == POLICIES) {
        let kept = address_rules(&edit.new);
        let is_isolated =
            check.after.policies.iter().any(|policy| policy.namespace() == edit.subject.namespace);
        if is_isolated && address_rules(&edit.old).iter().any(|rule| !kept.contains(rule)) {
            outcome.unknowns.push(text!(
                "{} loses a rule for addresses outside the cluster, which may be in use.",
                edit.subject
            ));
        }
    }
    outcome.checked.push("The connections that NetworkPolicies allow.".into());
}

/// The peers and ports of a policy's rules that name no pods. Egress to anywhere has a null peer.
fn address_rules(policy: &Value) -> Vec<[&Value; 2]> {
    const ANY: &[Value] = &[Value::Null];

    let mut rules = Vec::new();
    for (direction, side) in [("ingress", "from"), ("egress", "to")] {
        for rule in policy["spec"].array_field(direction) {
            let peers = rule[side].as_array().map_or(ANY, Vec::as_slice);
            let ports = rule["ports"].as_array().map_or(ANY, Vec::as_slice);
            for peer in
                peers.iter().filter(|peer| peer["ipBlock"].is_object() || (peer.is_null() && side == "to"))
            {
                rules.extend(ports.iter().map(|port| [peer, port]));
            }
        }
    }
    rules
}

fn backends<'a>(comparison: &'a Comparison<'_>) -> Vec<Backend<'a>> {
    let mut backends = Vec::new();
    for service in comparison.after.objects.list("services") {
        for (workload, pod) in comparison.new_pods.iter().filter(|(_, pod)| selects(&service, pod)) {
            for port in service.array_at("/spec/ports") {
                let number = port_number(&port["targetPort"], &containers(pod))
                    .and_then(|number| u16::try_from(number).ok());
                if let Some(port) = Protocol::parse(port["protocol"].as_str()).zip(number) {
                    backends.push(Backend { service: service.clone(), workload, port });
                }
            }
        }
    }
    backends
}

impl<'a> Network<'a> {
    /// The pods get the status of today's, since simulated nodes give out addresses of their own.
    fn of(state: &State, samples: &'a Samples, today: &Samples) -> Network<'a> {
        let mut namespaces = NamespaceLabels::new();
        for namespace in state.objects.list("namespaces") {
            let labels = fields(&namespace["metadata"]["labels"])
                .map(|(key, value)| (key.clone(), value.str_or_empty().to_owned()));
            namespaces.entry(meta::name(&namespace).to_owned()).or_default().extend(labels);
        }

        let mut pods = BTreeMap::new();
        for (workload, pod) in samples {
            let Some(old) = today.get(workload) else { continue };
            let mut pod = pod.clone();
            pod["status"] = old["status"].clone();
            if let Some(pod) = why::decode_as::<PolicyPod>(&pod) {
                pods.insert(workload, pod);
            }
        }

        let dns = state.objects.get("services", "kube-system", "kube-dns").unwrap_or_default();
        Network {
            policies: state.objects.list(POLICIES).filter_map(|policy| why::decode_as(&policy)).collect(),
            namespaces,
            pods,
            dns: PolicyPod::cluster_dns(dns.str_at("/spec/clusterIP").parse().unwrap_or(OUTSIDE)),
        }
    }

    fn isolating(&self, workload: &Subject, direction: Direction) -> Vec<&Policy> {
        let Some(pod) = self.pods.get(workload) else { return Vec::new() };
        self.policies.iter().filter(|policy| policy.isolates(pod, direction)).collect()
    }

    /// `None` for a pod on the host's network, to which no policy applies.
    fn endpoint(&self, peer: Peer<'_>) -> Option<Endpoint<'_>> {
        let pod = match peer {
            Peer::Workload(workload) => self.pods.get(workload)?,
            Peer::Dns => &self.dns,
            Peer::Outside => return Some(Endpoint { address: OUTSIDE, pod: None }),
        };
        Some(Endpoint { address: pod.address()?, pod: Some(pod) })
    }

    /// Whether a workload's policies allow its connection to or from a peer.
    fn allows(&self, workload: &Subject, direction: Direction, peer: Peer<'_>, port: Port) -> bool {
        let Some((own, other)) = self.endpoint(Peer::Workload(workload)).zip(self.endpoint(peer)) else {
            return true;
        };
        let connection = match direction {
            Direction::Ingress => Connection { from: other, to: own, port },
            Direction::Egress => Connection { from: own, to: other, port },
        };

        let policies = self.isolating(workload, direction);
        policies.is_empty()
            || policies.iter().any(|policy| policy.allows(direction, &connection, &self.namespaces))
    }
}

impl Check<'_> {
    fn is_cut(&self, workload: &Subject, direction: Direction, peer: Peer<'_>, port: Port) -> bool {
        !self.after.allows(workload, direction, peer, port)
            && self.before.allows(workload, direction, peer, port)
    }

    fn describe_ingress(&self, backend: &Backend<'_>, outcome: &mut Outcome) {
        let service = Subject::of(&backend.service);
        if self.after.isolating(backend.workload, Direction::Ingress).is_empty() || outcome.harms(&service) {
            return;
        }

        let (_, number) = backend.port;
        let is_cut = |peer| self.is_cut(backend.workload, Direction::Ingress, peer, backend.port);
        let cut_workloads = self.after.pods.keys().filter(|client| is_cut(Peer::Workload(client)));
        let mut cut = Vec::from_iter(cut_workloads.map(|client| text!("{}", client)));
        if is_cut(Peer::Outside) {
            if is_exposed(&backend.service) {
                let finding =
                    Finding::harm(Category::Outage, service, "be closed to clients outside the cluster");
                return outcome
                    .add(finding.because(text!("no NetworkPolicy allows all of them on port {}", number)));
            }
            if self.is_behind_ingress(&service) && self.blocks_every_ingress_controller(backend) {
                let finding = Finding::harm(Category::Outage, service, "be closed to the ingress controller");
                return outcome.add(finding.because(
                    "only pods of its own namespace may connect, and none of them takes outside traffic",
                ));
            }
            cut.push("anything but pods".into());
        }
        if cut.is_empty() {
            return;
        }

        // Somebody wrote the rule that allows them today.
        let was_isolated = !self.before.isolating(backend.workload, Direction::Ingress).is_empty();
        if was_isolated || !self.has_only_known_clients(&service) {
            outcome.unknowns.push(text!(
                "Port {} behind {} would be closed to these, which may use it: {}.",
                number,
                service,
                abbreviate(&cut)
            ));
        } else {
            outcome.assumptions.push(text!(
                "These do not use {}, since their settings do not name it: {}.",
                service,
                abbreviate(&cut)
            ));
        }
    }

    fn is_behind_ingress(&self, service: &Subject) -> bool {
        let mut ingresses = self.comparison.after.objects.list_in(INGRESSES, &service.namespace);
        ingresses.any(|ingress| {
            why::ingress_backends(&ingress).iter().any(|backend| backend.service["name"] == service.name)
        })
    }

    /// For a controller that `why` does not know by its labels.
    fn blocks_every_ingress_controller(&self, backend: &Backend<'_>) -> bool {
        let objects = &self.comparison.after.objects;
        let namespace = &backend.workload.namespace;
        let admits_others = |rule: &Value| {
            let peers = rule.array_field("from");
            peers.is_empty()
                || peers
                    .iter()
                    .any(|peer| peer["ipBlock"].is_object() || peer["namespaceSelector"].is_object())
        };

        let mut policies = objects.list_in(POLICIES, namespace);
        !policies.any(|policy| policy.array_at("/spec/ingress").iter().any(admits_others))
            && !objects.list_in("services", namespace).any(|service| is_exposed(&service))
    }

    /// Whether a Service has clients, and `why` has followed all of them.
    fn has_only_known_clients(&self, service: &Subject) -> bool {
        let objects = &self.comparison.after.objects;
        if callers(objects).iter().any(|caller| caller.service == *service) {
            return false;
        }

        if self.is_behind_ingress(service) {
            let controllers =
                LabelSelector::parse(why::INGRESS_CONTROLLER_LABELS).expect("the selector is valid");
            let mut pods = self.comparison.new_pods.values();
            return pods
                .any(|pod| controllers.matches(meta::labels(pod)) && pod["spec"]["hostNetwork"] != true);
        }

        let mut named =
            self.connections.values().flatten().filter_map(|connection| connection.service.as_ref());
        named.any(|(namespace, name)| *namespace == service.namespace && *name == service.name)
    }

    fn describe_egress(&self, workload: &Subject, backends: &[Backend<'_>], outcome: &mut Outcome) {
        if self.after.isolating(workload, Direction::Egress).is_empty() || outcome.harms(workload) {
            return;
        }

        let is_cut = |peer, port| self.is_cut(workload, Direction::Egress, peer, port);
        let mut cut: Vec<Text> = Vec::new();
        let loses_dns = is_cut(Peer::Dns, (Protocol::Udp, DNS_PORT));
        if loses_dns {
            cut.push("DNS".into());
        }
        if is_cut(Peer::Outside, (Protocol::Tcp, 443)) {
            cut.push("the API server and the internet".into());
        }
        let cut_backends =
            backends.iter().filter(|backend| is_cut(Peer::Workload(backend.workload), backend.port));
        cut.extend(cut_backends.map(|backend| text!("{}", Subject::of(&backend.service))));
        cut.dedup();

        if cut.is_empty() {
            return;
        }

        let was_isolated = !self.before.isolating(workload, Direction::Egress).is_empty();
        // An address may be in a Secret, and a ServiceAccount is there to use the API.
        let spec = &self.comparison.new_pods[workload]["spec"];
        let has_hidden_targets = !matches!(spec.str_field("serviceAccountName"), "" | "default")
            || why::pod_sources(spec).iter().any(|source| source.kind == "Secret");
        if loses_dns || was_isolated || has_hidden_targets || !self.connections.contains_key(workload) {
            outcome.unknowns.push(text!(
                "{} could no longer connect to these, and may need to: {}.",
                workload,
                abbreviate(&cut)
            ));
        } else {
            outcome.assumptions.push(text!(
                "{} does not need these, since its settings do not name them: {}.",
                workload,
                abbreviate(&cut)
            ));
        }
    }
}
