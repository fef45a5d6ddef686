//! Whether NetworkPolicies let one connection through, and if not, what their rules allow instead.

use std::net::IpAddr;

use api_machinery::value_ext::ValueExt;
use network_policy::pod::{DNS_NAMESPACE, DNS_PORT, PolicyPod};
use network_policy::policy::{Connection, Direction, Endpoint, NamespaceLabels, Policy, Protocol};
use serde_json::{Value, json};

use crate::connections::sockets::Port;
use crate::explanation::Cause;
use crate::explanation::advice::{Name, advice};
use crate::explanation::remedy::{self, Effect, Suggestion};
use crate::explanation::similar::{self, format_labels};
use crate::general::subject::PodSubject;
use crate::snapshot::evidence::Request;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS, decode_as};
use crate::text::Text;

const NAMESPACE_LABEL: &str = "kubernetes.io/metadata.name";
/// Labels that differ between the pods of one workload, or between its rollouts.
const GENERATED_LABELS: [&str; 7] =
    ["-hash", "-generation", "-index", "pod-name", "controller-uid", "job-name", "/version"];

/// One end of a connection.
pub struct Peer {
    address: IpAddr,
    pod: Option<PolicyPod>,
}

impl Peer {
    /// `None` for a pod without an address of its own. No policy applies to the host's network.
    pub fn of(pod: &PodSubject<'_>) -> Option<Peer> {
        // A pod that has failed was subject to policies while it ran.
        let mut object = pod.object.clone();
        object["status"]["phase"] = "Running".into();
        let pod: PolicyPod = decode_as(&object)?;
        Some(Peer { address: pod.address()?, pod: Some(pod) })
    }

    pub fn outside(address: IpAddr) -> Peer {
        Peer { address, pod: None }
    }

    fn endpoint(&self) -> Endpoint<'_> {
        Endpoint { address: self.address, pod: self.pod.as_ref() }
    }

    /// A peer of a policy in `namespace` that selects this one and its replicas.
    fn selector(&self, namespace: &str) -> Value {
        let Some(pod) = &self.pod else {
            let prefix_length = if self.address.is_ipv4() { 32 } else { 128 };
            return json!({"ipBlock": {"cidr": format!("{}/{prefix_length}", self.address)}});
        };

        let mut selector =
            json!({"podSelector": {"matchLabels": stable_labels(&json!(pod.metadata.labels))}});
        if pod.namespace() != namespace {
            selector["namespaceSelector"] = json!({"matchLabels": {NAMESPACE_LABEL: pod.namespace()}});
        }
        selector
    }
}

/// The labels that all pods of a workload have.
pub fn stable_labels(labels: &Value) -> Value {
    let mut labels = labels.as_object().cloned().unwrap_or_default();
    labels.retain(|key, _| !GENERATED_LABELS.iter().any(|suffix| key.ends_with(suffix)));
    labels.into()
}

/// The policies that isolate a pod, each also as an object.
fn isolating_policies(
    snapshot: &ClusterSnapshot,
    pod: &PolicyPod,
    direction: Direction,
) -> Vec<(Policy, Value)> {
    let request =
        Request::list("networking.k8s.io/v1/networkpolicies", pod.namespace()).needed_as("networkpolicies");
    let list = snapshot.evidence.get(request).unwrap_or_default();

    let mut policies = Vec::new();
    for item in list.array_field("items") {
        if let Some(policy) = decode_as::<Policy>(item).filter(|policy| policy.isolates(pod, direction)) {
            let object = json!({"kind": "NetworkPolicy", "metadata": item["metadata"], "spec": item["spec"]});
            policies.push((policy, object));
        }
    }
    policies
}

pub fn has_ingress_policies(snapshot: &ClusterSnapshot, peer: &Peer) -> bool {
    peer.pod.as_ref().is_some_and(|pod| !isolating_policies(snapshot, pod, Direction::Ingress).is_empty())
}

/// What blocks a connection, at the client and at the server.
pub fn blocks(snapshot: &ClusterSnapshot, from: &Peer, to: &Peer, port: &Port) -> Vec<Cause> {
    [Direction::Egress, Direction::Ingress]
        .into_iter()
        .filter_map(|direction| block_in_direction(snapshot, from, to, port, direction))
        .collect()
}

/// What blocks a pod's DNS queries.
pub fn blocks_dns(snapshot: &ClusterSnapshot, from: &Peer) -> Option<Cause> {
    let policies = isolating_policies(snapshot, from.pod.as_ref()?, Direction::Egress);
    let policy = narrowest(&policies)?;

    // Without the right to read it, the address is only known not to be public.
    let service = Request::get("v1/services", DNS_NAMESPACE, "kube-dns")
        .and_then(|request| snapshot.evidence.get(request));
    let address =
        service.and_then(|service| service.str_at("/spec/clusterIP").parse().ok()).unwrap_or(from.address);
    let dns = Peer { address, pod: Some(PolicyPod::cluster_dns(address)) };
    let port = Port { number: DNS_PORT, protocol: "UDP".to_owned() };
    let blocked = block_in_direction(snapshot, from, &dns, &port, Direction::Egress)?;

    let ports = ["UDP", "TCP"].map(|protocol| json!({"port": DNS_PORT, "protocol": protocol}));
    let rule = json!({"to": [dns.selector(policy.str_at("/metadata/namespace"))], "ports": ports});
    let cause = Cause { what: text!("it cannot resolve names (DNS): {}", blocked.what), ..blocked };
    let cause = cause.fix("Allow DNS for the pods of that policy.");
    Some(cause.edit(policy, Effect::Fixes, add_rule(policy, "egress", rule)))
}

fn selected_labels(policy: &Value) -> usize {
    policy["spec"]["podSelector"]["matchLabels"].as_object().map_or(0, serde_json::Map::len)
}

/// The policy in which a new rule opens the least.
fn narrowest(policies: &[(Policy, Value)]) -> Option<&Value> {
    policies.iter().map(|(_, policy)| policy).rev().max_by_key(|policy| selected_labels(policy))
}

fn block_in_direction(
    snapshot: &ClusterSnapshot,
    from: &Peer,
    to: &Peer,
    port: &Port,
    direction: Direction,
) -> Option<Cause> {
    let (own, other, field, side) = match direction {
        Direction::Egress => (from, to, "egress", "to"),
        Direction::Ingress => (to, from, "ingress", "from"),
    };
    let pod = own.pod.as_ref()?;
    let policies = isolating_policies(snapshot, pod, direction);
    let is_same_pod = other.pod.as_ref().is_some_and(|other| other.metadata.uid == pod.metadata.uid);
    if policies.is_empty() || is_same_pod {
        return None;
    }

    let other_namespace = other.pod.as_ref().map_or("", PolicyPod::namespace);
    let needs_labels =
        other.pod.is_some() && policies.iter().any(|(policy, _)| policy.has_namespace_selector(direction));
    let known_labels = if needs_labels { namespace_labels(snapshot, other_namespace) } else { None };
    let labels = known_labels.clone().unwrap_or_else(|| json!({NAMESPACE_LABEL: other_namespace}));
    let namespaces: NamespaceLabels = serde_json::from_value(json!({other_namespace: labels})).ok()?;
    let connection = Connection {
        from: from.endpoint(),
        to: to.endpoint(),
        port: (Protocol::parse(Some(&port.protocol))?, port.number),
    };
    if policies.iter().any(|(policy, _)| policy.allows(direction, &connection, &namespaces)) {
        return None;
    }

    let selector = other.selector(pod.namespace());
    let mut because: Vec<Cause> =
        policies.iter().map(|(_, policy)| describe_rules(policy, field, side)).collect();
    because.push(Cause::new(text!(
        "this connection is {} {} on port {}",
        side,
        describe_peer(&selector),
        port
    )));
    if let Some(labels) = &known_labels {
        because.push(Cause::new(text!(
            "namespace {} has the labels {}",
            other_namespace,
            format_labels(labels)
        )));
    }

    let names: Vec<String> = policies.iter().map(|(_, policy)| policy_name(policy)).collect();
    let cause =
        Cause::new(text!("{} to port {} is blocked by NetworkPolicy {}", field, port, similar::list(&names)));
    let cause = Cause { is_guess: needs_labels && known_labels.is_none(), ..cause }.because(because);

    // A rule in a policy for all pods would open more than this connection.
    let narrow = narrowest(&policies).filter(|policy| selected_labels(policy) > 0);
    Some(match narrow {
        Some(policy) if selector["podSelector"]["matchLabels"] != json!({}) => {
            let rule = json!({side: [selector], "ports": [{"port": port.number, "protocol": port.protocol}]});
            cause.fix("If that is not intended, allow it for all pods of that policy.").edit(
                policy,
                Effect::MayFix,
                add_rule(policy, field, rule),
            )
        }
        _ => cause.fix(advice!(
            "If that is not intended, add a NetworkPolicy with an {} rule for it.",
            Name::new(field)
        )),
    })
}

/// Why no client at all can connect to a pod's port, or the intended one probably cannot.
pub fn blocks_everyone(
    snapshot: &ClusterSnapshot,
    pod: &PodSubject<'_>,
    published: &Port,
    target: &Port,
) -> Option<Cause> {
    let policies = isolating_policies(snapshot, Peer::of(pod)?.pod.as_ref()?, Direction::Ingress);
    if policies.is_empty() {
        return None;
    }

    let rules: Vec<&Value> =
        policies.iter().flat_map(|(_, policy)| policy.array_at("/spec/ingress")).collect();
    let open: Vec<&Value> = rules.iter().copied().filter(|rule| may_allow_port(rule, target)).collect();

    let names: Vec<String> = policies.iter().map(|(_, policy)| policy_name(policy)).collect();
    let cause = Cause::new(text!(
        "NetworkPolicy {} lets no client reach its pods on port {}",
        similar::list(&names),
        target
    ));
    let mut cause =
        cause.because(policies.iter().map(|(_, policy)| describe_rules(policy, "ingress", "from")).collect());
    if open.is_empty() {
        if rules.is_empty() {
            return Some(cause.fix("If that is not intended, add a NetworkPolicy with an ingress rule."));
        }
        if !rules.iter().any(|rule| may_allow_port(rule, published)) {
            return Some(cause.dormant());
        }
        return Some(cause.fix(advice!(
            "Allow port {}: policies see the pod's port, not the Service's port {}.",
            target,
            published
        )));
    }

    let labels = intended_client_labels(snapshot, pod, &open)?;
    cause
        .because
        .push(Cause::new(text!("the pods with the labels {} were meant", format_labels(&labels))).guess());
    Some(cause.fix("Correct the podSelector of that rule."))
}

/// The labels of pods that nearly match, if these ingress rules select no pod at all. Without such pods, a rule may be meant
/// for a Job that does not run at the moment.
fn intended_client_labels(
    snapshot: &ClusterSnapshot,
    pod: &PodSubject<'_>,
    rules: &[&Value],
) -> Option<Value> {
    let mut near_miss = None;
    for rule in rules {
        let peers = rule["from"].as_array().filter(|peers| !peers.is_empty())?;
        for peer in peers {
            if !snapshot.has_time() {
                return None;
            }
            let wanted = peer["podSelector"].get("matchLabels")?;
            if peer.get("namespaceSelector").is_some() || !snapshot.pods_with(wanted).is_empty() {
                return None;
            }

            if near_miss.is_none() {
                near_miss = misspelled_labels(snapshot, wanted)
                    .filter(|labels| *labels != stable_labels(pod.labels()));
            }
        }
    }
    near_miss
}

/// The labels of a pod that has an equal or similar label for each of `wanted`.
pub fn misspelled_labels(snapshot: &ClusterSnapshot, wanted: &Value) -> Option<Value> {
    let wanted = wanted.as_object()?;
    let mut all = snapshot.pods.iter().map(|pod| json!(pod.metadata.labels));
    let found = all.find(|labels| {
        wanted
            .iter()
            .take(MAX_PARTS)
            .all(|(key, value)| similar::label_score(labels, &json!({key: value})) > 0)
    })?;
    Some(stable_labels(&found))
}

fn may_allow_port(rule: &Value, wanted: &Port) -> bool {
    let ports = rule.array_field("ports");
    ports.is_empty()
        || ports.iter().any(|port| {
            let Some(first) = Port::of(port, "port") else { return true };
            let last = Port::of(port, "endPort").map_or(first.number, |last| last.number);
            first.protocol == wanted.protocol && (first.number..=last).contains(&wanted.number)
        })
}

fn namespace_labels(snapshot: &ClusterSnapshot, name: &str) -> Option<Value> {
    snapshot.evidence.get(Request::get("v1/namespaces", "", name)?)?["metadata"].get("labels").cloned()
}

fn add_rule(policy: &Value, field: &str, rule: Value) -> Suggestion {
    if policy["spec"][field].is_array() {
        remedy::set_field(policy, &format!("/spec/{field}/-"), rule)
    } else {
        remedy::set_field(policy, &format!("/spec/{field}"), json!([rule]))
    }
}

fn policy_name(policy: &Value) -> String {
    format!("{}/{}", policy.str_at("/metadata/namespace"), policy.str_at("/metadata/name"))
}

fn describe_rule(rule: &Value, side: &str) -> Text {
    let peers: Vec<Text> = rule.array_field(side).iter().take(MAX_PARTS).map(describe_peer).collect();
    let peers = if peers.is_empty() { "anywhere".into() } else { Text::join(&peers, " or ") };
    let ports: Vec<String> = rule.array_field("ports").iter().map(describe_port).collect();
    if ports.is_empty() {
        text!("{} {}", side, peers)
    } else {
        text!("{} {} on port {}", side, peers, similar::list(&ports))
    }
}

fn describe_rules(policy: &Value, field: &str, side: &str) -> Cause {
    let rules: Vec<Text> =
        policy["spec"].array_field(field).iter().map(|rule| describe_rule(rule, side)).collect();
    let what = if rules.is_empty() {
        text!("allows no {}", field)
    } else {
        text!("allows only {} {}", field, similar::list(&rules))
    };
    Cause::new(what).about(text!("NetworkPolicy {}", policy_name(policy)))
}

fn describe_port(port: &Value) -> String {
    let first = port.get("port").map_or_else(|| "any".to_owned(), Value::to_string);
    let range = port.get("endPort").map(|last| format!("-{last}")).unwrap_or_default();
    format!("{first}{range}/{}", port["protocol"].as_str().unwrap_or("TCP"))
}

fn describe_selector(plural: &str, selector: &Value) -> Text {
    match format_labels(&selector["matchLabels"]) {
        _ if selector["matchExpressions"].is_array() => text!("{} that match {}", plural, selector),
        labels if labels.is_empty() => text!("all {}", plural),
        labels => text!("{} with {}", plural, labels),
    }
}

fn describe_peer(peer: &Value) -> Text {
    if let Some(block) = peer.get("ipBlock") {
        let except = block.get("except").map(|except| text!(" except {}", except)).unwrap_or_default();
        return text!("{}{}", block.str_field("cidr"), except);
    }

    let namespaces = match peer.get("namespaceSelector") {
        Some(selector) => describe_selector("namespaces", selector),
        None => "the same namespace".into(),
    };
    text!("{} in {}", describe_selector("pods", &peer["podSelector"]), namespaces)
}
