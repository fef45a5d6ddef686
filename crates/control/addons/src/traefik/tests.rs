//! What the chart's values do to the manifest.

use serde_json::{Value, json};

use super::{TraefikPreview, preview_traefik};

const GATEWAY_API: &str =
    "backendtlspolicies gatewayclasses gateways grpcroutes httproutes referencegrants tlsroutes";

fn preview(files: &[&str], served: &str) -> TraefikPreview {
    let files = Vec::from_iter(files.iter().map(|file| file.as_bytes().to_vec()));
    preview_traefik(&files, &Vec::from_iter(served.split(' ').map(str::to_owned))).expect("valid values")
}

fn spec<'a>(preview: &'a TraefikPreview, kind: &str) -> &'a Value {
    preview
        .objects
        .iter()
        .find(|object| object["kind"] == kind)
        .map_or(&Value::Null, |object| &object["spec"])
}

#[test]
fn null_removes_a_default_as_in_helm() {
    let nulls = "
        ports: {web: null}
        podSecurityContext: {runAsUser: null}
        tolerations: null
        providers: {kubernetesCRD: null}
        service: {spec: null}";
    let preview = preview(&["ports: {web: {exposedPort: 81}}", nulls], "");

    assert_eq!(preview.problems, [""; 0]);
    assert_eq!(spec(&preview, "Service")["ports"].as_array().map(Vec::len), Some(1));
    let deployment = spec(&preview, "Deployment").to_string();
    for removed in ["entrypoints.web.", "runAsUser", "tolerations", "kubernetescrd"] {
        assert!(!deployment.contains(removed), "{removed}: {deployment}");
    }
    for kept in ["entrypoints.websecure.http.tls=true", "runAsGroup", "publishedservice"] {
        assert!(deployment.contains(kept), "{kept}: {deployment}");
    }
}

#[test]
fn the_gateway_provider_waits_for_its_crds() {
    let values = "
        providers: {kubernetesGateway: {enabled: true}}
        gateway: {name: '', listeners: {web: {namespacePolicy: All, colour: red}}}";

    let waiting = preview(&[values], "gateways httproutes");
    assert!(waiting.problems[0].contains("lacks backendtlspolicies, gatewayclasses, grpcroutes"));
    assert!(spec(&waiting, "Gateway").is_null());
    assert!(!spec(&waiting, "Deployment").to_string().contains("kubernetesgateway"));

    let serving = preview(&[values], GATEWAY_API);
    assert_eq!(
        serving.problems,
        ["the packaged Traefik uses all values but these: gateway.listeners.web.colour"]
    );
    assert!(spec(&serving, "Deployment").to_string().contains("--providers.kubernetesgateway=true"));
    assert_eq!(
        spec(&serving, "Gateway")["listeners"],
        json!([{"name": "web", "port": 8000, "protocol": "HTTP", "allowedRoutes": {"namespaces": {"from": "All"}}}])
    );
}

#[test]
fn values_of_the_wrong_shape_are_reported() {
    for values in ["gateway: 5", "gateway: {listeners: {web: [1]}}", "gatewayClass: [a]"] {
        let preview = preview(&["providers: {kubernetesGateway: {enabled: true}}", values], GATEWAY_API);
        assert!(preview.problems.concat().contains("but these: gateway"), "{values}");
    }
}

#[test]
fn an_empty_key_does_not_erase_what_its_alias_sets() {
    let values = "
        ports: {websecure: {http: {middlewares: [auth@file]}, middlewares: null}, metrics: null}
        metrics: {prometheus: {}}
        certResolvers: {own: {email: a@example.com}}
        certificatesResolvers: null";
    let deployment = spec(&preview(&[values], ""), "Deployment").to_string();

    assert!(deployment.contains("middlewares=auth@file"), "{deployment}");
    assert!(deployment.contains("own.acme.email=a@example.com"), "{deployment}");
    assert!(!deployment.contains("entrypoint=metrics"), "{deployment}");
}
