//! What the chart's values do to the manifest.

use serde_json::{Value, json};

use super::image::{DEFAULT_IMAGE, choose_unpinned, image_of};
use super::pull::stops_pods_first;
use super::{TraefikPreview, preview_traefik};

const GATEWAY_API: &str =
    "backendtlspolicies gatewayclasses gateways grpcroutes httproutes referencegrants tlsroutes";

fn preview(files: &[&str], served: &str) -> TraefikPreview {
    let files = Vec::from_iter(files.iter().map(|file| file.as_bytes().to_vec()));
    preview_traefik(&files, &Vec::from_iter(served.split(' ').map(str::to_owned)), None)
        .expect("valid values")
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
fn http3_gets_udp_ports_and_advertises_that_of_the_service() {
    let preview =
        preview(&["ports: {websecure: {http3: {enabled: true}}, web: {http3: {enabled: false}}}"], "");

    assert_eq!(preview.problems, [""; 0]);
    let ports = spec(&preview, "Service")["ports"].as_array().expect("ports");
    assert_eq!(
        ports[2..],
        [json!({"name": "websecure-http3", "port": 443, "targetPort": 8443, "protocol": "UDP"})]
    );
    let deployment = spec(&preview, "Deployment").to_string();
    for expected in ["websecure.http3=true", "websecure.http3.advertisedport=443", "websecure-http3"] {
        assert!(deployment.contains(expected), "{expected}: {deployment}");
    }
    assert!(!deployment.contains("web.http3"), "{deployment}");
}

#[test]
fn the_file_provider_reads_its_content_from_a_config_map() {
    for (content, expected) in [("'http: {}'", "http: {}"), ("{http: {}}", r#"{"http":{}}"#)] {
        let preview = preview(&[&format!("providers: {{file: {{enabled: true, content: {content}}}}}")], "");

        assert_eq!(preview.problems, [""; 0]);
        let map = preview.objects.iter().find(|object| object["kind"] == "ConfigMap").expect("a ConfigMap");
        assert_eq!(map["data"]["config.yml"], expected);
        let deployment = spec(&preview, "Deployment").to_string();
        assert!(
            deployment.contains("file.directory=/etc/traefik/dynamic")
                && deployment.contains("traefik-file-provider")
        );
    }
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

#[test]
fn only_an_image_that_is_known_to_be_no_newer_gives_way_to_the_default() {
    let same = DEFAULT_IMAGE.replace("traefik:v", "mirror.example:5000/traefik:");
    for image in ["traefik:v3.7.1", "traefik:3.7.9", "traefik:v2", "a/b:3.6", "a:2.11.99@sha256:1", &same] {
        assert_eq!(choose_unpinned(Some(image), None), DEFAULT_IMAGE, "{image}");
        assert_eq!(choose_unpinned(None, Some(image)), DEFAULT_IMAGE, "{image}");
    }
    for image in ["traefik:v3.7.100", "a/b:3.99.0", "traefik:v4", "a:3.99.0-rc.1", "a:1/b:v3.99@sha256:1"] {
        assert_eq!(choose_unpinned(Some(image), None), image);
        assert_eq!(choose_unpinned(None, Some(image)), image);
    }

    for image in
        ["traefik", "traefik:latest", "traefik:v3", "traefik@sha256:1", "mirror.example:5000/traefik"]
    {
        assert_eq!(choose_unpinned(None, Some(image)), image);
        assert_eq!(choose_unpinned(Some(image), Some(image)), image);
        assert_eq!(choose_unpinned(Some(image), None), DEFAULT_IMAGE, "{image}");
        assert_eq!(choose_unpinned(Some(DEFAULT_IMAGE), Some(image)), DEFAULT_IMAGE, "{image}");
    }
}

#[test]
fn values_replace_parts_of_the_imported_image() {
    for (values, imported, expected) in [
        ("image: {repository: own/traefik}", "k3s/traefik:3.99.0", "own/traefik:3.99.0"),
        ("image: {repository: own/traefik}", "own/traefik@sha256:1", "own/traefik@sha256:1"),
        ("image: {tag: v3.6.0}", "k3s/traefik:3.99.0", "traefik:v3.6.0"),
        ("image: {tag: v3.6.0, digest: 'sha256:2'}", "k3s/traefik:3.99.0", "traefik@sha256:2"),
    ] {
        let preview = preview_traefik(&[values.into()], &[], Some(imported)).expect("valid values");
        assert_eq!(preview.objects.iter().find_map(image_of), Some(expected));
        assert_eq!(preview.problems, [""; 0]);
    }
}

#[test]
fn rollouts_that_stop_a_pod_first_are_recognized() {
    let rolling = |unavailable: Value, surge: Value| json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": unavailable, "maxSurge": surge}});
    for (kind, replicas, strategy, expected) in [
        ("Deployment", 3, rolling(json!("25%"), json!("25%")), false),
        ("Deployment", 4, rolling(json!("25%"), json!("25%")), true),
        ("Deployment", 1, rolling(json!("25%"), json!(0)), true),
        ("Deployment", 1, json!({"type": "Recreate"}), true),
        ("DaemonSet", 0, rolling(json!(1), json!(0)), true),
        ("DaemonSet", 0, rolling(json!("1%"), json!(0)), true),
        ("DaemonSet", 0, rolling(json!(0), json!(1)), false),
        ("DaemonSet", 0, json!({"type": "OnDelete"}), false),
    ] {
        let spec = json!({"replicas": replicas, "strategy": strategy, "updateStrategy": strategy});
        assert_eq!(stops_pods_first(&json!({"kind": kind, "spec": spec})), expected, "{kind} {spec}");
    }
}
