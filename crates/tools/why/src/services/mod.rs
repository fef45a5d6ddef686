//! Explains Services: their selector, ports, endpoints and external address.
//!
//! This part also owns Ingresses, Gateways and their certificates. It leaves the health of backends to `pods` and `workloads`.

pub(crate) mod gateways;
pub(crate) mod ingresses;
pub(crate) mod selectors;
pub(crate) mod tls;

use api_client::api::to_json_value;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::Pod;
use network_policy::pod::{DNS_NAME, DNS_NAMESPACE};
use pod_rules::{host_ports, status};
use serde_json::{Value, json};

use crate::Quoted;
use crate::connections::policy_path::{self, stable_labels};
use crate::connections::service_ports::{self, has_selector, is_headless};
use crate::connections::sockets::Port;
use crate::explanation::advice::{Name, advice};
use crate::explanation::remedy::{self, Effect};
use crate::explanation::similar::{self, format_labels};
use crate::explanation::{Cause, Diagnosis, Reference};
use crate::general::subject::PodSubject;
use crate::snapshot::evidence::Request;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS, event_text, service_of_slice};
use crate::{pods, workloads};

pub fn diagnose(snapshot: &ClusterSnapshot, service: &Value) -> Diagnosis {
    let (state, mut causes) = diagnose_port(snapshot, service, None);
    if service["spec"]["type"] == "LoadBalancer"
        && !snapshot.is_copy
        && service.array_at("/status/loadBalancer/ingress").is_empty()
    {
        causes.push(no_address(snapshot, service, !causes.is_empty()));
    }
    causes.extend(port_of_host_program(service));
    (state, causes)
}

fn port_of_host_program(service: &Value) -> Option<Cause> {
    let mut conditions = service.array_at("/status/conditions").iter();
    let condition = conditions.find(|condition| condition["type"] == host_ports::CONDITION)?;
    let detail = vec![Cause::new(Quoted::new(condition.str_field("message")))];

    // Clients on other machines are served.
    if condition["reason"] == host_ports::ON_LOCALHOST {
        return Some(
            Cause::new("it is not served on localhost where a program had its port first")
                .because(detail)
                .note(),
        );
    }

    let cause = Cause::new("it is not served where a program of the node had its port first").because(detail);
    Some(cause.fix(advice!(
        "Give the Service another port, or stop and disable the program, which `ss -tulpn` names on the node; the Service gets \
         the port a minute later. To hide the program from its clients instead, an administrator can list the port in the \
         Service's annotation {}.",
        Name::new(host_ports::TAKE)
    )))
}

/// Whether the port at this index, or every port, leads to a server.
pub fn diagnose_port(snapshot: &ClusterSnapshot, service: &Value, index: Option<usize>) -> Diagnosis {
    let namespace = service.str_at("/metadata/namespace");
    let name = service.str_at("/metadata/name");
    if service["spec"]["type"] == "ExternalName" {
        return ("is an alias for an external name".into(), Vec::from_iter(wrong_alias(snapshot, service)));
    }
    // Skiff's DNS Service has neither pods nor endpoints. That of CoreDNS has a selector.
    if (namespace, name) == (DNS_NAMESPACE, DNS_NAME) && !has_selector(service) {
        return ("is served by the DNS server of each node".into(), Vec::new());
    }

    let slices = snapshot.slices.iter().filter(|slice| service_of_slice(slice) == Some(name));
    let slices: Vec<Value> = slices.filter_map(|slice| to_json_value(slice).ok()).collect();
    let endpoints = slices.iter().flat_map(|slice| slice.array_field("endpoints"));
    let mut ready = endpoints.filter(|endpoint| endpoint["conditions"]["ready"] != false).count();

    let selector = &service["spec"]["selector"];
    let causes = if has_selector(service) {
        let mut pods = snapshot.pods_with(selector);
        pods.retain(|pod| !status::is_terminal(pod));
        let ready_pods = pods.iter().filter(|pod| status::is_ready(*pod) && status::is_active(*pod)).count();
        if !snapshot.has_listed("endpointslices") {
            ready = ready_pods;
        }

        if ready > 0 || ready_pods > 0 {
            port_causes(snapshot, service, index)
        } else if pods.is_empty() {
            vec![no_pods(snapshot, service)]
        } else {
            let what = text!("none of the pods with the labels {} is ready", format_labels(selector));
            vec![Cause::summary(what, workloads::pod_problems(snapshot, &pods))]
        }
    } else if snapshot.has_listed("endpointslices") {
        Vec::from_iter(manual_endpoints(snapshot, service, &slices, ready))
    } else {
        Vec::new()
    };
    (text!("has {} ready endpoint{}", ready, if ready == 1 { "" } else { "s" }), causes)
}

fn port_causes(snapshot: &ClusterSnapshot, service: &Value, only: Option<usize>) -> Vec<Cause> {
    // Its ports are not translated, and are often placeholders.
    if is_headless(service) && only.is_none() {
        return Vec::new();
    }

    let namespace = service.str_at("/metadata/namespace");
    let pods =
        service_ports::sample_pods(snapshot, namespace, &service["spec"]["selector"]).unwrap_or_default();
    let ports = service.array_at("/spec/ports");
    let indexes = (0..ports.len()).filter(|index| only.is_none_or(|only| only == *index));

    let mut causes = Vec::new();
    for index in indexes.take(MAX_PARTS).take_while(|_| snapshot.has_time()) {
        let found = service_ports::check(service, index, &pods)
            .or_else(|| blocked_port(snapshot, ports, index, pods.first()?));
        if let Some(cause) = found {
            // A port that is not served matters only to the clients of that port.
            causes.push(if only.is_some() || cause.is_problem() { cause } else { cause.note() });
        }
    }
    causes
}

/// A port of a Service that NetworkPolicies close to all clients.
fn blocked_port(
    snapshot: &ClusterSnapshot,
    ports: &[Value],
    index: usize,
    pod: &PodSubject<'_>,
) -> Option<Cause> {
    let published = Port::of(&ports[index], "port")?;
    let target = service_ports::target_of(&ports[index], pod)?;
    let blocked = policy_path::blocks_everyone(snapshot, pod, &published, &target)?;

    // One closed port among several may be intended.
    Some(if ports.len() == 1 { blocked.required() } else { blocked })
}

/// A pod that a Service's selector may have been meant for.
struct Candidate<'a> {
    pod: &'a Pod,
    labels: Value,
    /// 0 if nothing suggests that.
    score: usize,
}

fn closest_pod<'a>(snapshot: &'a ClusterSnapshot, service: &Value) -> Option<Candidate<'a>> {
    let candidates = snapshot.pods.iter().filter(|pod| status::is_active(*pod)).map(|pod| {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let labels = stable_labels(&json!(pod.metadata.labels));
        let is_named_after_service = name.starts_with(service.str_at("/metadata/name"));
        let score =
            similar::label_score(&labels, &service["spec"]["selector"]) + usize::from(is_named_after_service);
        Candidate { pod, labels, score }
    });
    candidates.max_by_key(|candidate| candidate.score)
}

fn no_pods(snapshot: &ClusterSnapshot, service: &Value) -> Cause {
    let selector = &service["spec"]["selector"];
    if !snapshot.has_listed("pods") {
        return Cause::new(text!("no ready pod has the labels {}", format_labels(selector)));
    }

    let what = text!("no pod of the namespace has the labels {}", format_labels(selector));
    let because = workloads::without_pods(snapshot, selector);
    if !because.is_empty() {
        return Cause::summary(what, because);
    }
    if !snapshot.pods_with(selector).is_empty() {
        return Cause::new("the pods that it selects have finished").dormant();
    }

    let cause = Cause::new(what).fix("Start the pods that it is for, or correct its selector.");
    let closest = closest_pod(snapshot, service);
    let corrected = closest
        .as_ref()
        .and_then(|closest| selectors::corrected(service, &PodSubject::new(snapshot, closest.pod)));
    if corrected.is_none() && selectors::is_for_idle_variant(snapshot, service) {
        let what =
            text!("{}; it seems to be for a variant that is not running, such as a canary", cause.what);
        return Cause::new(what).dormant();
    }

    if closest.as_ref().is_none_or(|candidate| candidate.score == 0) {
        let request =
            Request::list("v1/pods", "").metadata_only().with("labelSelector", &format_labels(selector));
        if let Some(list) = snapshot.evidence.get(request)
            && let Some(other) = list["items"][0]["metadata"]["namespace"].as_str()
        {
            let elsewhere = Cause::new(text!(
                "the pods in namespace {} were meant, but a Service selects only in its own namespace",
                other
            ));
            return cause
                .because(vec![elsewhere.guess()])
                .fix("Create the Service in the namespace of its pods.");
        }
    }

    let Some(Candidate { pod, labels, .. }) = closest else { return cause };
    let nearest = Cause::new(text!("has the labels {}", format_labels(&labels))).about(pods::pod_label(pod));
    let cause = cause.because(vec![nearest]);
    let Some(corrected) = corrected else { return cause };

    let patch = remedy::set_field(service, "/spec/selector", corrected);
    cause.fix("Make its selector match the labels of the pod template.").edit(service, Effect::MayFix, patch)
}

fn manual_endpoints(
    snapshot: &ClusterSnapshot,
    service: &Value,
    slices: &[Value],
    ready: usize,
) -> Option<Cause> {
    if ready == 0 {
        let cause =
            Cause::new("it has no selector and no ready endpoints").because(orphaned_slices(snapshot));
        // Patroni and others keep such a Service only so that its Endpoints are not deleted.
        let is_placeholder = service.array_at("/spec/ports").is_empty() && is_headless(service);
        return Some(if is_placeholder {
            cause.dormant()
        } else {
            cause.fix("Give it a selector, or create an EndpointSlice for it.")
        });
    }
    if is_headless(service) {
        return None;
    }

    let offered: Vec<&str> = slices
        .iter()
        .flat_map(|slice| slice.array_field("ports"))
        .map(|port| port.str_field("name"))
        .collect();
    let wanted = service
        .array_at("/spec/ports")
        .iter()
        .take(MAX_PARTS)
        .map(|port| port.str_field("name"))
        .find(|name| !offered.contains(name))?;

    let cause = Cause::new(text!(
        "its port is named {}, but those of its endpoints are named {}",
        json!(wanted),
        json!(offered)
    ));
    Some(cause.fix("Give the ports the same name."))
}

fn orphaned_slices(snapshot: &ClusterSnapshot) -> Vec<Cause> {
    let mut causes = Vec::new();
    for slice in &snapshot.slices {
        let owner = service_of_slice(slice);
        let has_service = snapshot.services.iter().any(|service| service.metadata.name.as_deref() == owner);
        if !has_service && let Some(name) = &slice.metadata.name {
            let cause = Cause::new("names no existing Service in its label kubernetes.io/service-name");
            causes.push(cause.about(text!("EndpointSlice {}", name)));
        }
    }
    causes
}

fn wrong_alias(snapshot: &ClusterSnapshot, service: &Value) -> Option<Cause> {
    let target = service.str_at("/spec/externalName");
    if target.parse::<std::net::Ipv4Addr>().is_ok() {
        let cause =
            Cause::new(text!("its externalName {} is an IP address, but is looked up as a DNS name", target));
        return Some(cause.fix("Use a Service without a selector, and an EndpointSlice with that address."));
    }

    let own = service.str_at("/metadata/namespace");
    let (name, namespace) = match target.split('.').collect::<Vec<_>>()[..] {
        [name, namespace, "svc", _, ..] => {
            return Some(Cause::summary(
                text!("its externalName is {}", target),
                vec![Reference::object("services", namespace, name)],
            ));
        }
        [name] => (name, own),
        [name, namespace] | [name, namespace, "svc"] => (name, namespace),
        _ => return None,
    };
    crate::general::sources::SERVICE.get(snapshot, namespace, name)?;

    let patch = remedy::patch(
        service,
        &json!({"spec": {"externalName": format!("{name}.{namespace}.svc.cluster.local")}}),
    );
    let cause = Cause::new(text!(
        "its externalName {} does not resolve: search domains are not applied to it",
        target
    ));
    Some(cause.fix("Use the full name.").edit(service, Effect::MayFix, patch))
}

fn no_address(snapshot: &ClusterSnapshot, service: &Value, lacks_backends: bool) -> Cause {
    let cause = Cause::new("no load balancer controller has assigned it an address");
    if let Some(event) = snapshot.latest_warning(service.str_at("/metadata/uid"), |_| true) {
        return cause.because(vec![Cause::new(event_text(event))]);
    }

    match service["spec"]["loadBalancerClass"].as_str() {
        _ if snapshot.is_new(service)
            || (lacks_backends && service["spec"]["externalTrafficPolicy"] == "Local") =>
        {
            cause.note()
        }
        Some(class) => cause.fix(advice!(
            "Run a controller for its loadBalancerClass {}, or create the Service without that.",
            Name::new(class)
        )),
        None => cause.fix(
            "Enable servicelb or --load-balancer-pool on the server, or run your cloud's controller manager.",
        ),
    }
}
