//! Explains the Gateway API: a Gateway's class, listeners and certificates, and a route's parents and backends.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::explanation::advice::{Name, advice};
use crate::explanation::{Cause, Diagnosis, NO_PROBLEM, PROBLEM, Reference};
use crate::general::conditions::failing_condition;
use crate::general::sources::{self, Kind, SECRET, SERVICE};
use crate::services::ingresses::{self, Backend};
use crate::services::tls;
use crate::snapshot::evidence::Request;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS};

pub const GROUP: &str = "gateway.networking.k8s.io";
pub const HTTP_ROUTES: &str = "gateway.networking.k8s.io/v1/httproutes";
const GATEWAY: Kind = Kind { name: "Gateway", resource: "gateway.networking.k8s.io/v1/gateways" };
const MIDDLEWARE: Kind = Kind { name: "Middleware", resource: "traefik.io/v1alpha1/middlewares" };

/// The remedies for the reasons that the specification defines.
const REMEDIES: [(&str, &str); 6] = [
    (
        "NotAllowedByListeners",
        "Allow the route's namespace and kind in allowedRoutes of the Gateway's listener.",
    ),
    ("NoMatchingListenerHostname", "Use a hostname that the Gateway's listener accepts."),
    ("NoMatchingParent", "Correct sectionName or port in parentRefs."),
    ("RefNotPermitted", "Create a ReferenceGrant in the namespace of the object that is referred to."),
    (
        "PortUnavailable",
        "Use a port on which the controller listens. Traefik's are those of its entry points, 8000 and 8443.",
    ),
    ("InvalidCertificateRef", "Name a TLS Secret in certificateRefs."),
];

pub fn diagnose_class(snapshot: &ClusterSnapshot, class: &Value) -> Diagnosis {
    let mut causes = failing_conditions(&class["status"]);
    if is_pending(&class["status"]) {
        let cause =
            Cause::new(text!("its controller {} has not accepted it", class.str_at("/spec/controllerName")));
        causes.extend(awaiting_controller(snapshot, class, cause));
    }
    summarise(causes)
}

pub fn diagnose_gateway(snapshot: &ClusterSnapshot, gateway: &Value) -> Diagnosis {
    let status = &gateway["status"];
    let mut causes = Vec::new();
    for listener in gateway.array_at("/spec/listeners").iter().take(MAX_PARTS) {
        for cause in listener_causes(snapshot, gateway, listener) {
            causes.push(cause.about(text!("listener {}", listener.str_field("name"))));
        }
    }

    // The Gateway's own conditions repeat those of its listeners.
    if causes.is_empty() {
        causes = failing_conditions(status);
    }
    if is_pending(status) {
        causes.extend(awaiting_controller(snapshot, gateway, Cause::new("no controller has accepted it")));
    } else if causes.is_empty() && status.array_field("addresses").is_empty() && !snapshot.is_copy {
        causes.push(Cause::new("it has no address").fix("Check the Service of its controller.").note());
    }

    for listener in gateway.array_at("/spec/listeners").iter().take(MAX_PARTS) {
        let found = certificate_causes(snapshot, gateway, listener).into_iter();
        let label = text!("listener {}", listener.str_field("name"));
        causes.extend(
            found.map(|cause| if cause.objects.is_empty() { cause.about(label.clone()) } else { cause }),
        );
    }

    let class = gateway.str_at("/spec/gatewayClassName");
    causes.push(Reference::object("gatewayclasses.gateway.networking.k8s.io", "", class));
    summarise(causes)
}

fn certificate_causes(snapshot: &ClusterSnapshot, gateway: &Value, listener: &Value) -> Vec<Cause> {
    let references = listener.array_at("/tls/certificateRefs");
    // Of several certificates, only one needs the listener's name.
    let hosts =
        if references.len() == 1 { Vec::from_iter(listener["hostname"].as_str()) } else { Vec::new() };

    let mut causes = Vec::new();
    for secret in references.iter().take(MAX_PARTS).filter(|reference| is_kind(reference, "Secret")) {
        causes.extend(tls::secret_causes(
            snapshot,
            namespace_of(secret, gateway),
            secret.str_field("name"),
            &hosts,
        ));
    }
    causes
}

fn listener_causes(snapshot: &ClusterSnapshot, gateway: &Value, listener: &Value) -> Vec<Cause> {
    for certificate in listener.array_at("/tls/certificateRefs").iter().take(MAX_PARTS) {
        let namespace = namespace_of(certificate, gateway);
        let name = certificate.str_field("name");
        if is_kind(certificate, "Secret") && SECRET.is_missing(snapshot, namespace, name) {
            let missing = sources::missing(snapshot, namespace, SECRET, name);
            return vec![Cause::new("has no TLS certificate").because(vec![missing])];
        }
    }

    let status =
        gateway.array_at("/status/listeners").iter().find(|status| status["name"] == listener["name"]);
    let causes = status.map(failing_conditions).unwrap_or_default();
    if causes.is_empty() { causes } else { vec![Cause::summary("does not serve", causes)] }
}

pub fn diagnose_route(snapshot: &ClusterSnapshot, route: &Value) -> Diagnosis {
    let mut found = Vec::new();
    for backend in backends(route).iter().take_while(|_| snapshot.has_time()) {
        found.extend(backend_causes(snapshot, route, backend));
    }
    for rule in route.array_at("/spec/rules").iter().take(MAX_PARTS) {
        found.extend(rule_cause(snapshot, route, rule));
    }

    let parents = route.array_at("/spec/parentRefs");
    if parents.is_empty() && route["spec"]["useDefaultGateways"].is_null() {
        found.push(Cause::new("it is attached to no Gateway").fix("Name one in spec.parentRefs."));
    }
    for parent in parents.iter().take(MAX_PARTS) {
        found.extend(parent_causes(snapshot, route, parent));
    }

    let mut causes = Vec::new();
    for cause in found {
        if !causes.contains(&cause) {
            causes.push(cause);
        }
    }
    summarise(causes)
}

/// Traefik reports a route as accepted although these faults make its requests fail.
fn rule_cause(snapshot: &ClusterSnapshot, route: &Value, rule: &Value) -> Option<Cause> {
    let namespace = meta::namespace(route);
    let filters = rule.array_field("filters");
    for filter in filters.iter().take(MAX_PARTS) {
        let extension = &filter["extensionRef"];
        let name = extension.str_field("name");
        let is_middleware = extension["group"] == "traefik.io" && extension["kind"] == MIDDLEWARE.name;
        if is_middleware && MIDDLEWARE.is_missing(snapshot, namespace, name) {
            return Some(sources::missing(snapshot, namespace, MIDDLEWARE, name));
        }
    }

    let filter_may_respond =
        filters.iter().any(|filter| matches!(filter.str_field("type"), "RequestRedirect" | "ExtensionRef"));
    if filter_may_respond || rule.array_field("backendRefs").iter().any(|backend| backend["weight"] != 0) {
        return None;
    }
    Some(Cause::new("a rule has no backend with a weight above 0").fix("Add one to its backendRefs."))
}

/// The references of a route to Services that get requests.
pub fn backends(route: &Value) -> Vec<Backend<'_>> {
    let host = route.str_at("/spec/hostnames/0");
    let mut all = Vec::new();
    for (rule_index, rule) in route.array_at("/spec/rules").iter().enumerate() {
        for (index, service) in rule.array_field("backendRefs").iter().enumerate() {
            if is_kind(service, "Service") && service["weight"] != 0 && all.len() < MAX_PARTS {
                let pointer = format!("/spec/rules/{rule_index}/backendRefs/{index}");
                all.push(Backend { host, path: &rule["matches"][0]["path"], service, pointer });
            }
        }
    }
    all
}

/// Unlike that of an Ingress, a wildcard here stands for any number of labels.
pub fn serves_host(route: &Value, host: &str) -> bool {
    route.array_at("/spec/hostnames").iter().any(|name| match name.str_or_empty().strip_prefix('*') {
        Some(suffix) => host.ends_with(suffix),
        None => name == host,
    })
}

fn backend_causes(snapshot: &ClusterSnapshot, route: &Value, backend: &Backend<'_>) -> Vec<Cause> {
    let namespace = namespace_of(backend.service, route);
    if namespace == meta::namespace(route) {
        return ingresses::backend_causes(snapshot, route, backend);
    }

    // The snapshot has only the route's namespace.
    let name = backend.service.str_field("name");
    let mut causes = vec![Reference::object("services", namespace, name)];
    if SERVICE.get(snapshot, namespace, name).is_some() && lacks_grant(snapshot, route, namespace, name) {
        let cause = Cause::new(text!("no ReferenceGrant lets it use Service {}/{}", namespace, name));
        causes.push(cause.fix(advice!("Create one in namespace {}.", Name::new(namespace))));
    }
    causes
}

/// False if the grants cannot be read.
fn lacks_grant(snapshot: &ClusterSnapshot, route: &Value, namespace: &str, service: &str) -> bool {
    let request = Request::list("gateway.networking.k8s.io/v1beta1/referencegrants", namespace);
    let Some(list) = snapshot.evidence.get(request).filter(|list| !list.is_null()) else { return false };

    !list.array_field("items").iter().any(|grant| {
        let mut sources = grant.array_at("/spec/from").iter();
        let mut targets = grant.array_at("/spec/to").iter();
        sources.any(|from| from["kind"] == route["kind"] && from["namespace"] == meta::namespace(route))
            && targets.any(|to| to["kind"] == "Service" && (to["name"].is_null() || to["name"] == service))
    })
}

fn parent_causes(snapshot: &ClusterSnapshot, route: &Value, parent: &Value) -> Vec<Cause> {
    let namespace = namespace_of(parent, route);
    let name = parent.str_field("name");
    let status = route.array_at("/status/parents").iter().find(|status| {
        let reported = &status["parentRef"];
        reported["name"] == name
            && namespace_of(reported, route) == namespace
            && reported["sectionName"] == parent["sectionName"]
    });

    let mut causes = status.map(failing_conditions).unwrap_or_default();
    // The parent of a service mesh's route is a Service.
    if !is_kind(parent, "Gateway") {
        return causes;
    }
    if GATEWAY.is_missing(snapshot, namespace, name) {
        return vec![missing_gateway(snapshot, namespace, name)];
    }

    if status.is_none() {
        causes.extend(awaiting_controller(
            snapshot,
            route,
            Cause::new(text!("Gateway {} has not accepted it", name)),
        ));
    } else if let Some(gateway) = GATEWAY.get(snapshot, namespace, name)
        && has_only_unused_problems(snapshot, &gateway, parent)
    {
        return causes;
    }
    causes.push(Reference::object("gateways.gateway.networking.k8s.io", namespace, name));
    causes
}

/// Whether the Gateway has broken listeners, and the parent reference selects none of them.
fn has_only_unused_problems(snapshot: &ClusterSnapshot, gateway: &Value, parent: &Value) -> bool {
    let mut has_problems = false;
    for listener in gateway.array_at("/spec/listeners").iter().take(MAX_PARTS) {
        if listener_causes(snapshot, gateway, listener).is_empty() {
            continue;
        }

        let selects_name = parent["sectionName"].is_null() || parent["sectionName"] == listener["name"];
        let selects_port = parent["port"].is_null() || parent["port"] == listener["port"];
        if selects_name && selects_port {
            return false;
        }
        has_problems = true;
    }
    has_problems
}

fn missing_gateway(snapshot: &ClusterSnapshot, namespace: &str, name: &str) -> Cause {
    match GATEWAY.namespaces_with(snapshot, name).first() {
        Some(other) => {
            Cause::new(text!("Gateway {} is not in namespace {}, but in {}", name, namespace, other))
                .fix("Set the namespace in spec.parentRefs.")
        }
        None => sources::missing(snapshot, namespace, GATEWAY, name),
    }
}

fn failing_conditions(status: &Value) -> Vec<Cause> {
    let mut causes = Vec::new();
    for condition in status.array_field("conditions").iter().take(MAX_PARTS) {
        let Some(cause) = failing_condition(condition) else { continue };
        causes.push(match REMEDIES.iter().find(|(reason, _)| condition["reason"] == *reason) {
            Some((_, remedy)) => cause.fix(*remedy),
            None => cause,
        });
    }
    causes
}

/// The CRDs default the conditions to `Unknown` until a controller writes them.
fn is_pending(status: &Value) -> bool {
    status.array_field("conditions").iter().all(|condition| condition["status"] == "Unknown")
}

/// A missing reaction of the controller is no problem yet for a new object, and none at all in a copy.
fn awaiting_controller(snapshot: &ClusterSnapshot, object: &Value, cause: Cause) -> Option<Cause> {
    if snapshot.is_copy {
        None
    } else if snapshot.is_new(object) {
        Some(cause.note())
    } else {
        Some(cause.fix(
            "Check that the controller runs. The packaged Traefik needs providers.kubernetesGateway.enabled.",
        ))
    }
}

fn summarise(causes: Vec<Cause>) -> Diagnosis {
    let state = if causes.iter().any(Cause::is_problem) { PROBLEM } else { NO_PROBLEM };
    (state.into(), causes)
}

/// A reference without a kind has the usual one.
fn is_kind(reference: &Value, usual: &str) -> bool {
    reference["kind"].is_null() || reference["kind"] == usual
}

fn namespace_of<'a>(reference: &'a Value, referrer: &'a Value) -> &'a str {
    reference["namespace"].as_str().unwrap_or(meta::namespace(referrer))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_broken_listener_matters_only_to_the_routes_that_select_it() {
        let refused = json!({"type": "Accepted", "status": "False", "reason": "PortUnavailable"});
        let gateway = json!({
            "spec": {"listeners": [{"name": "web", "port": 8000}, {"name": "secure", "port": 443}]},
            "status": {"listeners": [{"name": "secure", "conditions": [refused]}]},
        });

        let parents = [json!({"sectionName": "web"}), json!({"port": 8000}), json!({"port": 443}), json!({})];
        let snapshot = ClusterSnapshot::default();
        assert_eq!(
            parents.map(|parent| has_only_unused_problems(&snapshot, &gateway, &parent)),
            [true, true, false, false]
        );
    }
}
