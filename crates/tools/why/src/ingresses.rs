//! Explains Ingresses: their controller, rules, backends and certificates.

use api_client::api::to_json_value;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use crate::advice::{Name, advice};
use crate::evidence::Request;
use crate::explanation::{Cause, Diagnosis};
use crate::policy_path::{self, Peer};
use crate::remedy::{self, Effect};
use crate::snapshot::{ClusterSnapshot, MAX_PARTS};
use crate::sources::{self, Kind, SECRET, SERVICE};
use crate::subject::PodSubject;
use crate::{service_ports, services, similar};

const CLASS: Kind = Kind { name: "IngressClass", resource: "networking.k8s.io/v1/ingressclasses" };
/// Nothing in the API leads from an IngressClass to its pods, so only well-known controllers are found.
pub const CONTROLLER_LABELS: &str =
    "app.kubernetes.io/name in (traefik,ingress-nginx,nginx-ingress,haproxy-ingress)";

/// A host and path that lead to a Service.
pub struct Backend<'a> {
    pub host: &'a str,
    pub path: &'a Value,
    pub service: &'a Value,
    /// Where `service` is in the Ingress or route.
    pub(crate) pointer: String,
}

/// The rules of an Ingress that lead to a Service, with its default backend last.
pub fn backends(ingress: &Value) -> Vec<Backend<'_>> {
    let mut all = Vec::new();
    for (rule_index, rule) in ingress.array_at("/spec/rules").iter().enumerate() {
        for (index, path) in rule["http"].array_field("paths").iter().enumerate().take(MAX_PARTS - all.len())
        {
            let pointer = format!("/spec/rules/{rule_index}/http/paths/{index}/backend/service");
            all.push(Backend {
                host: rule.str_field("host"),
                path,
                service: &path["backend"]["service"],
                pointer,
            });
        }
    }

    let service = &ingress["spec"]["defaultBackend"]["service"];
    all.push(Backend {
        host: "",
        path: &Value::Null,
        service,
        pointer: "/spec/defaultBackend/service".to_owned(),
    });
    all.retain(|backend| backend.service.is_object());
    all
}

/// The class of an Ingress, from its field or the older annotation.
pub fn class_of(ingress: &Value) -> Option<&str> {
    ingress["spec"]["ingressClassName"]
        .as_str()
        .or_else(|| ingress["metadata"]["annotations"]["kubernetes.io/ingress.class"].as_str())
}

pub fn diagnose(snapshot: &ClusterSnapshot, ingress: &Value) -> Diagnosis {
    let has_address = !ingress.array_at("/status/loadBalancer/ingress").is_empty();
    let mut causes = Vec::new();
    if !has_address && !snapshot.is_copy {
        causes.push(no_address(snapshot, ingress));
    }

    for backend in backends(ingress).into_iter().take_while(|_| snapshot.has_time()) {
        let found = backend_causes(snapshot, ingress, &backend)
            .into_iter()
            .chain(path_cause(snapshot, ingress, &backend));
        for cause in found {
            if !causes.contains(&cause) {
                causes.push(cause);
            }
        }
    }
    causes.extend(
        ingress
            .array_at("/spec/tls")
            .iter()
            .take(MAX_PARTS)
            .filter_map(|tls| tls_cause(snapshot, ingress, tls)),
    );
    (if has_address { "has an address" } else { "has no address" }.into(), causes)
}

fn no_address(snapshot: &ClusterSnapshot, ingress: &Value) -> Cause {
    let list = CLASS.list(snapshot, "");
    let classes = list.as_deref().map(similar::item_names);
    let install = "Install an ingress controller, or check that it is running.";

    let cause = match (class_of(ingress), &classes) {
        (Some(class), Some(classes)) if !classes.contains(&class) => Cause::new(text!(
            "IngressClass {} does not exist; the cluster has: {}",
            class,
            similar::list(classes)
        )),
        (Some(class), _) => {
            let cause =
                Cause::new(text!("no controller of IngressClass {} has assigned it an address", class));
            return if snapshot.is_new(ingress) { cause.note() } else { cause.fix(install) };
        }
        (None, _) => Cause::new("it has no IngressClass, and there is no default one"),
    };
    match classes.as_deref() {
        Some([]) => cause.fix(install),
        Some([only]) => cause
            .fix("Use the existing one.")
            .command(Effect::MayFix, remedy::patch(ingress, &json!({"spec": {"ingressClassName": only}}))),
        _ => cause.fix("Set spec.ingressClassName to an existing class."),
    }
}

/// Also for a route of the Gateway API, where the port is a plain number.
pub fn backend_causes(snapshot: &ClusterSnapshot, ingress: &Value, backend: &Backend<'_>) -> Vec<Cause> {
    let name = backend.service.str_field("name");
    let service = snapshot.services.iter().find(|service| service.metadata.name.as_deref() == Some(name));
    let Some(service) = service.and_then(|service| to_json_value(service).ok()) else {
        // With this port name, the AWS controller takes the backend from an annotation.
        let is_missing =
            snapshot.has_listed("services") && backend.service["port"]["name"] != "use-annotation";
        return Vec::from_iter(
            is_missing
                .then(|| sources::missing(snapshot, ingress.str_at("/metadata/namespace"), SERVICE, name)),
        );
    };

    let mut causes = Vec::new();
    let port = &backend.service["port"];
    let wanted = if port.is_number() { port } else { port.get("name").unwrap_or(&port["number"]) };
    let ports = service.array_at("/spec/ports");
    let index = ports.iter().position(|port| port["port"] == *wanted || port["name"] == *wanted);
    if index.is_none() && !wanted.is_null() && service["spec"]["type"] != "ExternalName" {
        let known: Vec<String> = ports.iter().map(|port| port["port"].to_string()).collect();
        let cause = Cause::new(text!("has no port {}", wanted)).fix(advice!(
            "Use one of its ports ({}) in the {} backend.",
            Name::list(&known),
            Name::new(ingress.str_field("kind"))
        ));
        causes.push(match ports {
            [only] => cause.command(
                Effect::Fixes,
                remedy::set_field(
                    ingress,
                    &format!("{}/port", backend.pointer),
                    if port.is_number() { only["port"].clone() } else { json!({"number": only["port"]}) },
                ),
            ),
            _ => cause,
        });
    }

    let (state, mut because) = services::diagnose_port(snapshot, &service, index);
    if let Some(index) = index {
        because.extend(blocked_controller(snapshot, &service, &ports[index]));
    }
    if !because.is_empty() {
        causes.push(Cause::summary(state, because).required());
    }
    causes.into_iter().map(|cause| cause.about(text!("Service {}", name))).collect()
}

/// The ready pods of the cluster's ingress controllers.
pub fn controller_pods(snapshot: &ClusterSnapshot) -> Vec<PodSubject<'_>> {
    let list = snapshot
        .evidence
        .get(Request::list("v1/pods", "").with("labelSelector", CONTROLLER_LABELS))
        .unwrap_or_default();
    let pods = list.array_field("items").iter().map(|pod| PodSubject { snapshot, object: pod.clone() });
    pods.filter(PodSubject::is_ready).collect()
}

fn blocked_controller(snapshot: &ClusterSnapshot, service: &Value, port: &Value) -> Option<Cause> {
    let selector = service["spec"].get("selector")?;
    let pod = service_ports::sample_pods(snapshot, service.str_at("/metadata/namespace"), selector)?.pop()?;
    let to = Peer::of(&pod).filter(|to| policy_path::has_ingress_policies(snapshot, to))?;
    let target = service_ports::target_of(port, &pod)?;

    // Of several controllers, one that gets through may be the right one.
    let mut blocks = None;
    for controller in controller_pods(snapshot).into_iter().take_while(|_| snapshot.may_examine()) {
        blocks = Some(
            Some(policy_path::blocks(snapshot, &Peer::of(&controller)?, &to, &target))
                .filter(|found| !found.is_empty())?,
        );
    }
    Some(Cause::new("the ingress controller cannot reach its pods").because(blocks?))
}

fn path_cause(snapshot: &ClusterSnapshot, ingress: &Value, backend: &Backend<'_>) -> Option<Cause> {
    let path = backend.path["path"].as_str()?;
    let path_type = backend.path.str_field("pathType");
    // Annotations turn on regular expressions, canaries, entry points and much else.
    let has_annotations = |ingress: &Value| {
        ingress["metadata"]["annotations"]
            .as_object()
            .is_some_and(|all| all.keys().any(|key| key.contains("ingress.kubernetes.io/")))
    };
    if has_annotations(ingress) {
        return None;
    }
    if path.contains(['*', '(', '$']) && path_type != "ImplementationSpecific" {
        let cause = Cause::new(text!(
            "its path {} is matched literally: pathType {} has no wildcards or regular expressions",
            path,
            path_type
        ));
        return Some(cause.fix("Use a plain path with pathType Prefix."));
    }

    let own = ingress.str_at("/metadata/namespace");
    let list = ["", own].into_iter().find_map(|namespace| {
        snapshot.evidence.get(Request::list("networking.k8s.io/v1/ingresses", namespace))
    })?;
    let rival = list.array_field("items").iter().find(|other| {
        let is_same_rule = |theirs: &Backend<'_>| {
            (theirs.host, theirs.path.str_field("path"), theirs.path.str_field("pathType"))
                == (backend.host, path, path_type)
        };
        let leads_elsewhere =
            |theirs: &Backend<'_>| theirs.service != backend.service || other["metadata"]["namespace"] != own;
        other["spec"].array_field("rules").iter().any(|rule| rule.str_field("host") == backend.host)
            && class_of(other) == class_of(ingress)
            && !has_annotations(other)
            && backends(other).iter().any(|theirs| is_same_rule(theirs) && leads_elsewhere(theirs))
    })?;

    let name = format!("{}/{}", rival.str_at("/metadata/namespace"), rival.str_at("/metadata/name"));
    let cause = Cause::new(text!(
        "Ingress {} has the same host and path, {}{}, so only one backend gets the requests",
        name,
        backend.host,
        path
    ));
    // Some controllers give each Ingress an address of its own.
    let awaits_address = snapshot.is_copy && ingress.array_at("/status/loadBalancer/ingress").is_empty();
    (awaits_address || rival["status"] == ingress["status"])
        .then(|| cause.fix("Give each rule its own host or path."))
}

fn tls_cause(snapshot: &ClusterSnapshot, ingress: &Value, tls: &Value) -> Option<Cause> {
    let namespace = ingress.str_at("/metadata/namespace");
    if let Some(name) = tls["secretName"].as_str() {
        if SECRET.is_missing(snapshot, namespace, name) {
            return Some(
                Cause::new("it has no TLS certificate")
                    .because(vec![sources::missing(snapshot, namespace, SECRET, name)]),
            );
        }

        // The API server ensures the keys of a Secret of this type, so only others are read.
        let typed = Request::list(SECRET.resource, namespace)
            .metadata_only()
            .with("fieldSelector", "type=kubernetes.io/tls");
        if snapshot
            .evidence
            .get(typed.needed_as("secrets"))
            .is_some_and(|list| !similar::item_names(&list).contains(&name))
        {
            let source =
                |key| sources::Source { kind: SECRET, name, key, variable: None, is_optional: false };
            if let Some(cause) = ["tls.crt", "tls.key"]
                .into_iter()
                .find_map(|key| sources::unresolved(snapshot, namespace, &source(key)))
            {
                return Some(cause.fix("Create it again as a TLS Secret."));
            }
        }
    }

    let routed: Vec<&str> = backends(ingress).iter().map(|backend| backend.host).collect();
    let hosts: Vec<&str> = tls.array_field("hosts").iter().map(ValueExt::str_or_empty).collect();
    let is_used = |host: &&str| {
        routed
            .iter()
            .any(|routed| routed.is_empty() || matches_host(host, routed) || matches_host(routed, host))
    };
    let cause = Cause::new(text!(
        "its TLS hosts ({}) are not those of its rules ({})",
        similar::list(&hosts),
        similar::list(&routed)
    ));
    (!hosts.is_empty() && !routed.is_empty() && !hosts.iter().any(is_used))
        .then(|| cause.fix("Use the same hosts in both."))
}

/// A wildcard stands for one label.
pub fn matches_host(pattern: &str, host: &str) -> bool {
    pattern == host
        || pattern
            .strip_prefix("*.")
            .is_some_and(|domain| host.split_once('.').is_some_and(|(_, rest)| rest == domain))
}
