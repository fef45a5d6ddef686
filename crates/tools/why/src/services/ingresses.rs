//! Explains Ingresses: their controller, rules, backends and certificates.

use api_client::api::to_json_value;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use crate::connections::policy_path::{self, Peer};
use crate::connections::service_ports;
use crate::explanation::advice::{Name, advice};
use crate::explanation::cause_kind::CauseKind;
use crate::explanation::culprit::ObjectName;
use crate::explanation::remedy::{self, Effect};
use crate::explanation::similar;
use crate::explanation::{Cause, Diagnosis};
use crate::general::sources::{self, Kind, SECRET, SERVICE};
use crate::general::subject::PodSubject;
use crate::services;
use crate::services::tls::{matches_host, secret_causes};
use crate::snapshot::evidence::Request;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS};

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
    } else if has_address
        && !snapshot.is_copy
        && let Some(class) = ingress["spec"]["ingressClassName"].as_str()
        && CLASS.is_missing(snapshot, "", class)
    {
        // Its address stays after its controller has been uninstalled, but some controllers go by the name alone.
        let cause = Cause::new(text!("no controller serves it: IngressClass {} does not exist", class));
        causes.push(
            cause
                .of_kind(CauseKind::MissingObject)
                .guess()
                .fix("Set spec.ingressClassName to an existing class."),
        );
    }

    for backend in backends(ingress).into_iter().take_while(|_| snapshot.has_time()) {
        let mut found = backend_causes(snapshot, ingress, &backend);
        found.extend(path_cause(snapshot, ingress, &backend));
        for cause in found {
            if !causes.contains(&cause) {
                causes.push(cause);
            }
        }
    }
    for tls in ingress.array_at("/spec/tls").iter().take(MAX_PARTS) {
        causes.extend(tls_cause(snapshot, ingress, tls));
        let hosts = Vec::from_iter(tls.array_field("hosts").iter().map(ValueExt::str_or_empty));
        let namespace = ingress.str_at("/metadata/namespace");
        for cause in secret_causes(snapshot, namespace, tls.str_field("secretName"), &hosts) {
            if !causes.contains(&cause) {
                causes.push(cause);
            }
        }
    }

    let state = if has_address { "has an address" } else { "has no address" };
    (state.into(), causes)
}

fn no_address(snapshot: &ClusterSnapshot, ingress: &Value) -> Cause {
    let list = CLASS.list(snapshot, "");
    let classes = list.as_deref().map(similar::item_names);
    let install = "Install an ingress controller, or check that it is running.";

    let cause = match (class_of(ingress), &classes) {
        (Some(class), Some(classes)) if !classes.contains(&class) => {
            Cause::new(text!("IngressClass {} does not exist", class))
                .listing(text!("the cluster has: {}", similar::list(classes)))
        }
        (Some(class), _) => {
            let cause =
                Cause::new(text!("no controller of IngressClass {} has assigned it an address", class));
            return if snapshot.is_new(ingress) { cause.note() } else { cause.fix(install) };
        }
        (None, _) => Cause::new("it has no IngressClass, and there is no default one"),
    };

    match classes.as_deref() {
        Some([]) => cause.fix(install),
        Some([only]) => {
            cause.fix("If it may be published to everyone who reaches the existing one, use that.").edit(
                ingress,
                Effect::MayFix,
                remedy::patch(ingress, &json!({"spec": {"ingressClassName": only}})),
            )
        }
        _ => cause.fix("Set spec.ingressClassName to an existing class."),
    }
}

/// Also for a route of the Gateway API, where the port is a plain number.
pub fn backend_causes(snapshot: &ClusterSnapshot, ingress: &Value, backend: &Backend<'_>) -> Vec<Cause> {
    let name = backend.service.str_field("name");
    let service = snapshot.services.iter().find(|service| service.metadata.name.as_deref() == Some(name));
    let Some(service) = service.and_then(|service| to_json_value(service).ok()) else {
        // With this port name, the AWS controller takes the backend from an annotation.
        if !snapshot.has_listed("services") || backend.service["port"]["name"] == "use-annotation" {
            return Vec::new();
        }
        return vec![sources::missing(snapshot, ingress.str_at("/metadata/namespace"), SERVICE, name)];
    };

    let mut causes = Vec::new();
    let port = &backend.service["port"];
    let wanted = if port.is_number() { port } else { port.get("name").unwrap_or(&port["number"]) };
    let ports = service.array_at("/spec/ports");
    let index = ports.iter().position(|port| port["port"] == *wanted || port["name"] == *wanted);
    if index.is_none() && !wanted.is_null() && service["spec"]["type"] != "ExternalName" {
        causes.push(unknown_port(ingress, backend, wanted, ports));
    }

    let (state, mut because) = services::diagnose_port(snapshot, &service, index);
    if let Some(index) = index {
        because.extend(blocked_controller(snapshot, &service, &ports[index]));
    }
    if !because.is_empty() {
        causes.push(Cause::summary(state, because).required().blame(ObjectName::of(&service)));
    }
    causes.into_iter().map(|cause| cause.about(text!("Service {}", name))).collect()
}

/// A backend names a port that is not among its Service's `ports`.
fn unknown_port(ingress: &Value, backend: &Backend<'_>, wanted: &Value, ports: &[Value]) -> Cause {
    let known: Vec<String> = ports.iter().map(|port| port["port"].to_string()).collect();
    let cause = Cause::new(text!("has no port {}", wanted)).fix(advice!(
        "Use one of its ports ({}) in the {} backend.",
        Name::list(&known),
        Name::new(ingress.str_field("kind"))
    ));
    let [only] = ports else { return cause };

    let number = &only["port"];
    let port = if backend.service["port"].is_number() { number.clone() } else { json!({"number": number}) };
    cause.edit(ingress, Effect::Fixes, remedy::set_field(ingress, &format!("{}/port", backend.pointer), port))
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
        let found = policy_path::blocks(snapshot, &Peer::of(&controller)?, &to, &target);
        if found.is_empty() {
            return None;
        }
        blocks = Some(found);
    }
    Some(Cause::new("the ingress controller cannot reach its pods").because(blocks?))
}

/// Annotations turn on regular expressions, canaries, entry points and much else.
fn has_controller_annotations(ingress: &Value) -> bool {
    let annotations = ingress["metadata"]["annotations"].as_object();
    annotations.is_some_and(|all| all.keys().any(|key| key.contains("ingress.kubernetes.io/")))
}

fn path_cause(snapshot: &ClusterSnapshot, ingress: &Value, backend: &Backend<'_>) -> Option<Cause> {
    let path = backend.path["path"].as_str()?;
    let path_type = backend.path.str_field("pathType");
    if has_controller_annotations(ingress) {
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
    let rival = list.array_field("items").iter().find(|other| competes_for_rule(other, ingress, backend))?;

    // Some controllers give each Ingress an address of its own.
    let awaits_address = snapshot.is_copy && ingress.array_at("/status/loadBalancer/ingress").is_empty();
    if !awaits_address && rival["status"] != ingress["status"] {
        return None;
    }

    let name = format!("{}/{}", rival.str_at("/metadata/namespace"), rival.str_at("/metadata/name"));
    let cause = Cause::new(text!(
        "Ingress {} has the same host and path, {}{}, so only one backend gets the requests",
        name,
        backend.host,
        path
    ));
    Some(cause.fix("Give each rule its own host or path."))
}

/// Whether `other` routes the host and path of one of the backends of `ingress` to another Service.
fn competes_for_rule(other: &Value, ingress: &Value, backend: &Backend<'_>) -> bool {
    let has_host =
        other["spec"].array_field("rules").iter().any(|rule| rule.str_field("host") == backend.host);
    if !has_host || class_of(other) != class_of(ingress) || has_controller_annotations(other) {
        return false;
    }

    let is_in_other_namespace = other["metadata"]["namespace"] != ingress.str_at("/metadata/namespace");
    backends(other).iter().any(|theirs| {
        theirs.host == backend.host
            && theirs.path.str_field("path") == backend.path.str_field("path")
            && theirs.path.str_field("pathType") == backend.path.str_field("pathType")
            && (theirs.service != backend.service || is_in_other_namespace)
    })
}

fn tls_cause(snapshot: &ClusterSnapshot, ingress: &Value, tls: &Value) -> Option<Cause> {
    if let Some(name) = tls["secretName"].as_str()
        && let Some(cause) = unusable_tls_secret(snapshot, ingress.str_at("/metadata/namespace"), name)
    {
        return Some(cause);
    }

    let routed: Vec<&str> = backends(ingress).iter().map(|backend| backend.host).collect();
    let hosts: Vec<&str> = tls.array_field("hosts").iter().map(ValueExt::str_or_empty).collect();
    let is_used = |host: &&str| {
        routed.iter().any(|rule| rule.is_empty() || matches_host(host, rule) || matches_host(rule, host))
    };
    if hosts.is_empty() || routed.is_empty() || hosts.iter().any(is_used) {
        return None;
    }

    let cause = Cause::new(text!(
        "its TLS hosts ({}) are not those of its rules ({})",
        similar::list(&hosts),
        similar::list(&routed)
    ));
    Some(cause.fix("Use the same hosts in both."))
}

fn unusable_tls_secret(snapshot: &ClusterSnapshot, namespace: &str, name: &str) -> Option<Cause> {
    if SECRET.is_missing(snapshot, namespace, name) {
        let missing = sources::missing(snapshot, namespace, SECRET, name);
        return Some(
            Cause::new("it has no TLS certificate").of_kind(CauseKind::NoCertificate).because(vec![missing]),
        );
    }

    // Upstream's `ValidateSecret` requires both keys in a Secret of this type, so only others are read.
    let request = Request::list(SECRET.resource, namespace)
        .metadata_only()
        .with("fieldSelector", "type=kubernetes.io/tls");
    let tls_secrets = snapshot.evidence.get(request.needed_as("secrets"))?;
    if similar::item_names(&tls_secrets).contains(&name) {
        return None;
    }

    for key in ["tls.crt", "tls.key"] {
        let source = sources::Source { kind: SECRET, name, key, variable: None, is_optional: false };
        if let Some(cause) = sources::unresolved(snapshot, namespace, &source) {
            return Some(cause.fix("Create it again as a TLS Secret."));
        }
    }
    None
}
