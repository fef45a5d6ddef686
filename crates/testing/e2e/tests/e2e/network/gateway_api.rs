//! The packaged Traefik serves the Gateway API, and `skiff why` follows its objects.

use serde_json::{Value, json};

use crate::harness::machine::{Cluster, Form, NODE, binary, repository, require_files, until};
use crate::harness::waiting;
use crate::setup::home_server::TRAEFIK;
use crate::setup::tutorial::{assert_shows, shows};

const KINDS: [(&str, &str); 7] = [
    ("BackendTLSPolicy", "backendtlspolicies"),
    ("GatewayClass", "gatewayclasses"),
    ("Gateway", "gateways"),
    ("GRPCRoute", "grpcroutes"),
    ("HTTPRoute", "httproutes"),
    ("ReferenceGrant", "referencegrants"),
    ("TLSRoute", "tlsroutes"),
];

const SHOP: &str = r#"
apiVersion: helm.cattle.io/v1
kind: HelmChartConfig
metadata: {name: traefik, namespace: kube-system}
spec:
  valuesContent: |
    providers: {kubernetesGateway: {enabled: true}}
    gateway: {listeners: {web: {namespacePolicy: {from: All}}}}
---
apiVersion: v1
kind: Pod
metadata: {name: shop, labels: {app: shop}}
spec: {containers: [{name: main, image: "skiff.local/busybox:1.35", command: [httpd, -f, -h, /etc]}]}
---
{apiVersion: v1, kind: Service, metadata: {name: shop}, spec: {selector: {app: shop}, ports: [{port: 80}]}}
"#;

/// With the values that the published CRDs would add as defaults.
const ROUTE: &str = r#"
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  parentRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: traefik-gateway, namespace: kube-system}]
  hostnames: [shop.example]
  rules: [{matches: [{path: {type: PathPrefix, value: /}}], backendRefs: [{group: "", kind: Service, name: shop, port: 80}]}]
"#;

const BROKEN_GATEWAY: &str = r#"
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: own}
spec:
  gatewayClassName: traefik
  listeners:
    - {name: plain, port: 80, protocol: HTTP}
    - {name: secure, port: 8443, protocol: HTTPS, tls: {certificateRefs: [{group: "", kind: Secret, name: shop-tls}]}}
"#;

const CLOSED: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed}
spec: {podSelector: {}, ingress: [{from: [{podSelector: {}}]}]}";

/// A stand-in without a schema.
fn crd((kind, plural): (&str, &str)) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let versions = ["v1", "v1beta1"].map(|name| json!({"name": name, "served": true, "storage": name == "v1", "schema": schema, "subresources": {"status": {}}}));
    let scope = if kind == "GatewayClass" { "Cluster" } else { "Namespaced" };
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.gateway.networking.k8s.io"), "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {"group": "gateway.networking.k8s.io", "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": versions},
    })
}

#[track_caller]
fn expect_explanation(cluster: &Cluster, arguments: &str, expected: &str) {
    let command =
        format!("{} why --kubeconfig {} {arguments}", binary().display(), cluster.kubeconfig().display());
    let mut last = String::new();
    waiting::poll(60, || {
        last = cluster.try_inside(&command).unwrap_or_else(|error| error);
        shows(&last, expected)
    });
    eprintln!("{last}");
    assert_shows(&last, expected);
}

#[test]
fn traefik_serves_an_http_route_and_why_explains_broken_ones() {
    require_files(&[TRAEFIK]);
    let cluster = Cluster::machine("gateway-api", Form::Server);
    cluster.prepare();
    std::fs::hard_link(repository().join(TRAEFIK), cluster.data().join("agent/images/traefik.tar"))
        .expect("the image");
    let flags = "--enable traefik --traefik-image skiff.local/traefik:3.7 --disable-self-test";
    cluster.start_skiff("server.log", &format!("{} {flags}", cluster.server_arguments()));
    until(120, "Traefik is installed", || cluster.try_kubectl("get -n kube-system service traefik").is_ok());

    cluster.apply(SHOP);
    expect_explanation(&cluster, "-n kube-system helmchartconfig/traefik", "needs the CRDs of Gateway API");
    cluster.apply(&json!({"apiVersion": "v1", "kind": "List", "items": KINDS.map(crd)}).to_string());
    cluster.wait_for(
        240,
        "-n kube-system gateway/traefik-gateway",
        ".status.addresses[0].value",
        |address| address == NODE,
    );

    cluster.apply(ROUTE);
    let request = format!("curl -sf --max-time 2 -H 'Host: shop.example' http://{NODE}/passwd");
    until(120, "the route is served", || {
        cluster.try_inside(&request).is_ok_and(|page| page.starts_with("root:"))
    });
    expect_explanation(&cluster, "httproute/shop", "no problem");
    cluster.wait_until_why_finds_no_problem();
    expect_explanation(
        &cluster,
        "pod/shop --to shop.example",
        "HTTPRoute default/shop routes shop.example/ to Service shop",
    );

    let mistakes = [
        ("port: 80", "port: 8080", "Service shop: has no port 8080"),
        ("port: 80", "port: 80, weight: 0", "no backend with a weight above 0"),
        (
            "backendRefs:",
            "filters: [{type: ExtensionRef, extensionRef: {group: traefik.io, kind: Middleware, name: login}}], backendRefs:",
            "Middleware login does not exist",
        ),
        (
            ", namespace: kube-system",
            "",
            "Gateway traefik-gateway is not in namespace default, but in kube-system",
        ),
        ("name: shop, port", "name: traefik, namespace: kube-system, port", "no ReferenceGrant"),
    ];
    for (right, wrong, expected) in mistakes {
        cluster.apply(&ROUTE.replace(right, wrong));
        expect_explanation(&cluster, "httproute/shop", expected);
    }

    cluster.apply(&[ROUTE, BROKEN_GATEWAY, CLOSED].join("---"));
    expect_explanation(
        &cluster,
        "gateway/own",
        "listener plain…8000 and 8443…listener secure: has no TLS certificate",
    );
    expect_explanation(&cluster, "httproute/shop", "the ingress controller cannot reach its pods…closed");
}
