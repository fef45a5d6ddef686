//! Turns the chart's values for the Gateway API into Traefik's settings, its permissions, a GatewayClass and a Gateway. Pure.

use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use super::value_tree::{append, copy_fields, take, take_bool, take_map};

pub(super) const API_VERSION: &str = "gateway.networking.k8s.io/v1";
const GROUP: &str = "gateway.networking.k8s.io";

/// Traefik 3.7 serves no route of the Gateway API until it has listed all of these in version v1.
const RESOURCES: [&str; 7] = [
    "backendtlspolicies",
    "gatewayclasses",
    "gateways",
    "grpcroutes",
    "httproutes",
    "referencegrants",
    "tlsroutes",
];

/// What an enabled provider adds.
pub(super) struct Provider {
    /// What is below `--providers.kubernetesgateway`.
    pub settings: Value,
    pub objects: Vec<Value>,
}

pub(super) fn is_enabled(values: &Value) -> bool {
    // Charts for Traefik 2 have the switch under `experimental`.
    ["providers", "experimental"]
        .iter()
        .any(|section| values[section]["kubernetesGateway"]["enabled"] == true)
}

/// What is wrong if only these resources are served in [`API_VERSION`].
pub(super) fn check_crds(served: &[String]) -> Option<String> {
    let mut missing = RESOURCES.to_vec();
    missing.retain(|resource| !served.iter().any(|name| name == resource));
    if missing.is_empty() {
        return None;
    }
    Some(format!(
        "providers.kubernetesGateway needs the CRDs of Gateway API 1.5 or later, and {API_VERSION} lacks {}",
        missing.join(", ")
    ))
}

/// Removes the provider's values, if it is enabled. `role` is Traefik's ClusterRole.
pub(super) fn take_provider(values: &mut Value, role: &mut Value) -> Option<Provider> {
    let is_enabled = is_enabled(values);
    take_bool(values, "providers.kubernetesGateway.enabled");
    take_bool(values, "experimental.kubernetesGateway.enabled");
    let has_class = take_bool(values, "gatewayClass.enabled") != Some(false);
    let has_gateway = take_bool(values, "gateway.enabled") != Some(false);
    if !is_enabled {
        return None;
    }
    append(&mut role["rules"], rules());

    let mut class = json!({
        "apiVersion": API_VERSION, "kind": "GatewayClass",
        "metadata": {"name": take_name(values, "gatewayClass.name", "traefik")},
        "spec": {"controllerName": "traefik.io/gateway-controller"},
    });
    copy_fields(values, &json!({"gatewayClass.labels": "metadata.labels"}), &mut class);

    let mut objects = Vec::new();
    if has_gateway {
        objects.push(take_gateway(values, class.str_at("/metadata/name")));
    }
    if has_class {
        objects.push(class);
    }
    Some(Provider { settings: take_settings(values), objects })
}

/// In the chart, an empty name stands for the default.
fn take_name(values: &mut Value, path: &str, default: &str) -> Value {
    match take(values, path) {
        Some(name) if name != "" => name,
        _ => default.into(),
    }
}

fn rules() -> Vec<Value> {
    let statuses = [
        "backendtlspolicies/status",
        "gatewayclasses/status",
        "gateways/status",
        "grpcroutes/status",
        "httproutes/status",
        "tcproutes/status",
        "tlsroutes/status",
    ];
    vec![
        json!({"apiGroups": [""], "resources": ["namespaces"], "verbs": ["list", "watch"]}),
        json!({"apiGroups": [GROUP], "resources": ["*"], "verbs": ["get", "list", "watch"]}),
        json!({"apiGroups": [GROUP], "resources": statuses, "verbs": ["update"]}),
    ]
}

fn take_settings(values: &mut Value) -> Value {
    let mut provider = Value::Object(take_map(values, "providers.kubernetesGateway"));
    let mut address = Value::Object(take_map(&mut provider, "statusAddress"));
    let mut service = take(&mut address, "service").unwrap_or_default();

    // Gateways get the address of Traefik's Service.
    if service["enabled"] != false && values["service"]["enabled"] != false {
        address["service"]["name"] = take_name(&mut service, "name", "traefik");
        address["service"]["namespace"] = take_name(&mut service, "namespace", "kube-system");
    }
    provider["statusAddress"] = address;
    provider["enabled"] = true.into();
    provider
}

fn take_gateway(values: &mut Value, class: &str) -> Value {
    let mut gateway =
        json!({"apiVersion": API_VERSION, "kind": "Gateway", "spec": {"gatewayClassName": class}});
    gateway["metadata"]["name"] = take_name(values, "gateway.name", "traefik-gateway");
    gateway["metadata"]["namespace"] = take_name(values, "gateway.namespace", "kube-system");
    let fields = json!({"gateway.annotations": "metadata.annotations", "gateway.infrastructure": "spec.infrastructure"});
    copy_fields(values, &fields, &mut gateway);

    let mut settings = json!({"web": {"port": 8000, "protocol": "HTTP"}});
    super::value_tree::overlay(&mut settings, &take_map(values, "gateway.listeners").into());
    let mut listeners = Vec::new();
    for (name, listener) in settings.as_object_mut().into_iter().flatten() {
        if listener.is_object() {
            listeners.push(take_listener(name, listener));
        }
    }
    gateway["spec"]["listeners"] = listeners.into();

    // What is left of them is reported as unused.
    if values["gateway"].is_object() {
        values["gateway"]["listeners"] = settings;
    }
    gateway
}

fn take_listener(name: &str, settings: &mut Value) -> Value {
    // Older charts take only the value of `from`.
    if settings["namespacePolicy"].is_string() {
        settings["namespacePolicy"] = json!({"from": settings["namespacePolicy"]});
    }
    if settings["hostname"] == "" {
        take(settings, "hostname");
    }

    let fields = json!({
        "port": "port", "protocol": "protocol", "hostname": "hostname", "namespacePolicy": "allowedRoutes.namespaces",
        "mode": "tls.mode", "certificateRefs": "tls.certificateRefs",
    });
    let mut listener = json!({"name": name});
    copy_fields(settings, &fields, &mut listener);
    listener
}
