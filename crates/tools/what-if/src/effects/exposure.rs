//! Addresses, ports and routes that work today and are taken away. `why` cannot see these, since it explains what exists.

use api_machinery::image_name::ImageName;
use api_machinery::value_ext::ValueExt;
use api_machinery::{meta, untrusted_json};
use import::copy::Objects;
use serde_json::Value;
use why::{Text, ingress_backends, ingress_class, text};

use super::comparison::Comparison;
use crate::finding::{Category, Choice, Finding, Outcome, Subject};
use crate::objects::{
    CRDS, INGRESSES, MUTATING_WEBHOOKS, VALIDATING_WEBHOOKS, containers, mentions, port_number, selects,
};
use crate::prepare::isolation::BACKEND;
use crate::state::Samples;

/// The fields of a Service that decide which clients reach it, and at which address.
const TRAFFIC_FIELDS: [&str; 7] = [
    "externalIPs",
    "externalName",
    "externalTrafficPolicy",
    "internalTrafficPolicy",
    "loadBalancerIP",
    "loadBalancerSourceRanges",
    "publishNotReadyAddresses",
];

/// An object other than an Ingress through which requests go to a Service.
#[derive(PartialEq)]
pub struct Caller {
    pub subject: Subject,
    pub service: Subject,
    port: Value,
}

pub fn describe(comparison: &Comparison<'_>, outcome: &mut Outcome) {
    let Comparison { before, after, .. } = comparison;
    for (key, stored) in before.objects.entries("services") {
        if after.objects.0.get(key) != Some(stored) {
            let new = after.objects.at(key).unwrap_or_default();
            describe_service(comparison, &Objects::decode(stored), &new, outcome);
        }
    }

    for namespace in comparison.namespaces() {
        for service in after.objects.list_in("services", namespace) {
            outcome.unknowns.extend(foreign_backend(comparison, &service));
        }
    }

    let old_callers = callers(&before.objects);
    for caller in callers(&after.objects) {
        let Some(fault) = caller.fault(&after.objects) else { continue };
        let was_broken = old_callers.contains(&caller) && caller.fault(&before.objects).is_some();
        if !was_broken && comparison.cluster.has_read("services", &caller.service.namespace) {
            outcome
                .add(Finding::harm(Category::Outage, caller.subject, "not reach its Service").because(fault));
        }
    }

    describe_ingresses(comparison, outcome);
}

/// Webhooks, aggregated APIs, and the routes of the Gateway API.
pub fn callers(objects: &Objects) -> Vec<Caller> {
    let mut callers = Vec::new();
    let mut add = |object: &Value, reference: &Value| {
        if let Some(name) = reference["name"].as_str() {
            let namespace = reference["namespace"].as_str().unwrap_or(meta::namespace(object));
            callers.push(Caller {
                subject: Subject::of(object),
                service: Subject::new("Service", namespace, name),
                port: reference["port"].clone(),
            });
        }
    };

    for configuration in objects.list(MUTATING_WEBHOOKS).chain(objects.list(VALIDATING_WEBHOOKS)) {
        for webhook in configuration.array_field("webhooks") {
            add(&configuration, &webhook["clientConfig"]["service"]);
        }
    }

    let isolated = objects.entries(CRDS).chain(objects.entries("apiservices.apiregistration.k8s.io"));
    for (_, stored) in isolated.filter(|(_, stored)| mentions(stored, BACKEND)) {
        let object = Objects::decode(stored);
        if let Some(Ok(reference)) = meta::annotation(&object, BACKEND).map(untrusted_json::from_str::<Value>)
        {
            add(&object, &reference);
        }
    }

    for protocol in ["grpc", "http", "tcp", "tls", "udp"] {
        for route in objects.list(&format!("{protocol}routes.gateway.networking.k8s.io")) {
            let backends =
                route.array_at("/spec/rules").iter().flat_map(|rule| rule.array_field("backendRefs"));
            for backend in backends.filter(|backend| matches!(backend.str_field("kind"), "" | "Service")) {
                add(&route, backend);
            }
        }
    }
    callers
}

impl Caller {
    fn fault(&self, objects: &Objects) -> Option<Text> {
        let Some(service) = objects.get("services", &self.service.namespace, &self.service.name) else {
            return Some(text!("there is no {}", self.service));
        };
        let has_port = service.array_at("/spec/ports").iter().any(|port| port["port"] == self.port);
        if has_port || self.port.is_null() || service["spec"]["type"] == "ExternalName" {
            return None;
        }
        Some(text!("{} has no port {}", self.service, self.port))
    }
}

pub fn is_exposed(service: &Value) -> bool {
    matches!(service.str_at("/spec/type"), "LoadBalancer" | "NodePort")
        || service["spec"]["externalIPs"].is_array()
}

/// `new` is null if the Service is deleted.
fn describe_service(comparison: &Comparison<'_>, old: &Value, new: &Value, outcome: &mut Outcome) {
    let subject = Subject::of(old);
    let has_selector = old["spec"]["selector"].is_object();
    if has_selector && !comparison.outages.0.contains_key(&subject) {
        return;
    }

    let lost = match lost_port(old, new, "port") {
        _ if new.is_null() => Some("its address".into()),
        _ if old["spec"]["type"] == "LoadBalancer" && new["spec"]["type"] != "LoadBalancer" => {
            Some("its load balancer".into())
        }
        None if old["spec"]["type"] == "NodePort" => lost_port(old, new, "nodePort"),
        lost => lost,
    };
    let Some(lost) = lost else {
        if let Some(doubt) = changed_traffic_field(old, new).or_else(|| untried_target(comparison, old, new))
        {
            outcome.unknowns.push(text!("{} {}.", subject, doubt));
        }
        return;
    };

    // A port that is replaced by another has moved, which its clients may not expect.
    let gains_port =
        lost_port(new, old, "port").or_else(|| lost_port(new, old, "nodePort").filter(|_| is_exposed(new)));
    let choice = (comparison.edits_object(&subject) && gains_port.is_none()).then_some(Choice::Removals);
    let finding =
        Finding { choice, ..Finding::harm(Category::Outage, subject.clone(), text!("lose {}", lost)) };
    let has_backends = if has_selector {
        comparison.new_pods.values().any(|pod| selects(old, pod))
    } else {
        comparison.after.objects.contains("namespaces", "", &subject.namespace)
    };
    if is_exposed(old) {
        outcome.add(finding.because("it serves clients outside the cluster"));
    } else if subject == Subject::new("Service", "kube-system", "kube-dns") {
        outcome.add(Finding { choice: None, ..finding.because("all pods resolve names through it") });
    } else if has_backends && comparison.cluster.options.accepts(&finding) {
        outcome.add(finding.because("clients may use it without naming it in their settings"));
    } else if has_backends {
        outcome.unknowns.push(text!(
            "{} loses {}, which clients may use without naming it in their settings.",
            subject,
            lost
        ));
    } else {
        outcome
            .assumptions
            .push(text!("{} goes with its pods, and only clients whose settings name it use it.", subject));
    }
}

fn lost_port(old: &Value, new: &Value, field: &str) -> Option<Text> {
    let is_kept = |port: &&Value| {
        new.array_at("/spec/ports")
            .iter()
            .any(|own| own[field] == port[field] && own["protocol"] == port["protocol"])
    };
    let port = old.array_at("/spec/ports").iter().find(|port| !is_kept(port))?;
    Some(text!("its {} {}/{}", field, port[field], port.str_field("protocol")))
}

fn changed_traffic_field(old: &Value, new: &Value) -> Option<Text> {
    // The policy `Cluster` lets every client through.
    let field = TRAFFIC_FIELDS
        .into_iter()
        .find(|field| old["spec"][field] != new["spec"][field] && new["spec"][field] != "Cluster")?;
    Some(text!("changes its {}, and it is not known who depends on that", field))
}

/// `why` takes a port for open if it knows neither a pod's sockets nor any containerPort.
fn untried_target(comparison: &Comparison<'_>, old: &Value, new: &Value) -> Option<Text> {
    let tried = target_ports(old, &comparison.old_pods);
    let (_, port) = target_ports(new, &comparison.new_pods).into_iter().find(|(workload, port)| {
        !tried.iter().any(|(_, known)| known == port)
            && !comparison.cluster.precedents.sockets.contains_key(workload)
            && (comparison.cluster.precedents.unread_sockets.contains(workload)
                || containers(&comparison.new_pods[workload])
                    .iter()
                    .all(|container| container["ports"].is_null()))
    })?;
    Some(text!("leads to port {}, and it is not known whether its pods listen there", port))
}

/// A canary or a green version has the image of the others. Anything else is probably selected by mistake.
fn foreign_backend(comparison: &Comparison<'_>, service: &Value) -> Option<Text> {
    let old_service =
        comparison.before.objects.get("services", meta::namespace(service), meta::name(service))?;
    let is_edited = |workload: &Subject| comparison.edits.iter().any(|edit| edit.subject == *workload);
    let has_new_selector = old_service["spec"]["selector"] != service["spec"]["selector"];

    let mut candidates = comparison
        .new_pods
        .iter()
        .filter(|(workload, pod)| (has_new_selector || is_edited(workload)) && selects(service, pod));
    let (workload, _) = candidates.find(|(workload, pod)| {
        let old = Vec::from_iter(comparison.old_pods.iter().filter(|(_, pod)| selects(&old_service, pod)));
        !old.is_empty()
            && !old.iter().any(|(known, other)| known == workload || program_of(other) == program_of(pod))
    })?;

    Some(text!(
        "{} would send requests to {}, which runs another image than its pods of today.",
        Subject::of(service),
        workload
    ))
}

/// The name of a pod's first image, without its registry and version.
fn program_of(pod: &Value) -> &str {
    ImageName::split(pod.str_at("/spec/containers/0/image")).base_name()
}

fn target_ports<'a>(service: &Value, pods: &'a Samples) -> Vec<(&'a Subject, u64)> {
    let mut targets = Vec::new();
    for (workload, pod) in pods.iter().filter(|(_, pod)| selects(service, pod)) {
        for port in service.array_at("/spec/ports") {
            if let Some(number) = port_number(&port["targetPort"], &containers(pod)) {
                targets.push((workload, number));
            }
        }
    }
    targets
}

fn describe_ingresses(comparison: &Comparison<'_>, outcome: &mut Outcome) {
    let old_ingresses = Vec::from_iter(comparison.before.objects.list(INGRESSES));
    let new_ingresses = Vec::from_iter(comparison.after.objects.list(INGRESSES));

    for old in old_ingresses.iter().filter(|old| !new_ingresses.contains(old)) {
        for route in ingress_backends(old) {
            let backend = Subject::new("Service", meta::namespace(old), route.service.str_field("name"));
            let service = comparison
                .before
                .objects
                .get("services", &backend.namespace, &backend.name)
                .unwrap_or_default();
            if !comparison.outages.0.contains_key(&backend) && service["spec"]["type"] != "ExternalName" {
                continue;
            }

            let url = format!("{}{}", route.host, route.path["path"].as_str().unwrap_or("/"));
            let mut choice = None;
            let effect = if !is_routed(&new_ingresses, route.host, route.path, &backend) {
                let is_removed = comparison.edits_object(&Subject::of(old))
                    && !has_new_route(&old_ingresses, &new_ingresses, &backend);
                choice = is_removed.then_some(Choice::Removals);
                text!("no longer serve {}", url)
            } else if has_tls(old, route.host) && !new_ingresses.iter().any(|new| has_tls(new, route.host)) {
                text!("lose the certificate of {}", route.host)
            } else {
                continue;
            };
            outcome.add(Finding { choice, ..Finding::harm(Category::Outage, Subject::of(old), effect) });
        }
    }

    for new in &new_ingresses {
        describe_class(comparison, &old_ingresses, new, outcome);
    }
}

/// A route that gives way to another has not been removed but changed, perhaps by a typing error.
fn has_new_route(old_ingresses: &[Value], new_ingresses: &[Value], backend: &Subject) -> bool {
    let mut changed = new_ingresses
        .iter()
        .filter(|new| meta::namespace(new) == backend.namespace && !old_ingresses.contains(new));
    changed.any(|new| {
        ingress_backends(new).iter().any(|route| {
            route.service["name"] == backend.name
                && !is_routed(old_ingresses, route.host, route.path, backend)
        })
    })
}

/// Whether a rule takes all requests of a route. A broader one must lead to the same Service: another would not know the path.
fn is_routed(ingresses: &[Value], host: &str, path: &Value, old_backend: &Subject) -> bool {
    let wanted = path.str_field("path").trim_end_matches('/');
    for ingress in ingresses {
        for rule in ingress_backends(ingress) {
            let own = rule.path.str_field("path").trim_end_matches('/');
            let backend = Subject::new("Service", meta::namespace(ingress), rule.service.str_field("name"));
            let is_exact = rule.path["pathType"] == "Exact";

            let is_same = rule.host == host && own == wanted && (!is_exact || path["pathType"] == "Exact");
            let is_broader = (rule.host.is_empty() || why::matches_host(rule.host, host))
                && !is_exact
                && format!("{wanted}/").starts_with(&format!("{own}/"));
            if is_same || (is_broader && backend == *old_backend) {
                return true;
            }
        }
    }
    false
}

fn has_tls(ingress: &Value, host: &str) -> bool {
    let mut hosts = ingress.array_at("/spec/tls").iter().flat_map(|tls| tls.array_field("hosts"));
    hosts.any(|own| why::matches_host(own.str_or_empty(), host))
}

fn describe_class(
    comparison: &Comparison<'_>,
    old_ingresses: &[Value],
    ingress: &Value,
    outcome: &mut Outcome,
) {
    const CLASSES: &str = "ingressclasses.networking.k8s.io";

    let subject = Subject::of(ingress);
    let class = ingress_class(ingress);
    let [existed, exists] = [comparison.before, comparison.after]
        .map(|state| class.is_some_and(|name| state.objects.contains(CLASSES, "", name)));
    // Some controllers need no IngressClass.
    let is_used_today = old_ingresses.iter().any(|old| ingress_class(old) == class);
    let old = old_ingresses.iter().find(|old| meta::uid(old) == meta::uid(ingress));

    if !exists && (existed || !is_used_today) {
        let reason = match class {
            Some(name) => text!("there is no IngressClass {}", name),
            None => "it has no class, and there is no default one".into(),
        };
        let finding = Finding::harm(Category::Outage, subject, "have no controller").because(reason);
        outcome.add(Finding {
            is_certain: class.is_some() && comparison.cluster.has_read(CLASSES, ""),
            ..finding
        });
    } else if old.is_some_and(|old| ingress_class(old) != class) {
        outcome.unknowns.push(text!("{} moves to another class, and may get another address.", subject));
    }
}
