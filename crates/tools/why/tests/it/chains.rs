//! Chains that leave the namespace, against an API that serves fixed objects.

use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};
use why::{ObjectQuery, explain_object, explain_unhealthy};

/// The webhook that rejects all pods also rejects its own.
const OBJECTS: &str = r#"
- apiVersion: autoscaling/v2
  kind: HorizontalPodAutoscaler
  metadata: {name: web, namespace: shop}
  spec: {scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}}
  status: {conditions: [{type: ScalingActive, status: "False", reason: FailedGetResourceMetric}]}
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: web, namespace: shop, ownerReferences: [{kind: Shop, name: main, uid: s}]}
  status: &rejected
    conditions: [{type: ReplicaFailure, status: "True", message: 'failed calling webhook "check.example.com": EOF'}]
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingWebhookConfiguration
  metadata: {name: policy}
  webhooks: [{name: check.example.com, clientConfig: {service: {namespace: policy, name: hook}}}]
- {apiVersion: v1, kind: Service, metadata: {name: hook, namespace: policy}, spec: {selector: {app: hook}}}
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: hook, namespace: policy}
  spec: {template: {metadata: {labels: {app: hook}}}}
  status: *rejected
- apiVersion: v1
  kind: Namespace
  metadata: {name: old, deletionTimestamp: "2026-01-01T00:00:00Z"}
  status:
    conditions:
    - {type: NamespaceContentRemaining, status: "True", message: "Some resources are remaining: widgets.example.com has 1 resource instances"}
- apiVersion: example.com/v1
  kind: Widget
  metadata: {name: w, namespace: old, deletionTimestamp: "2026-01-01T00:00:00Z", finalizers: [example.com/clean]}
"#;

fn plural(object: &Value) -> String {
    let singular = object["kind"].as_str().expect("a kind").to_lowercase();
    let ending = if singular.ends_with("ss") { "es" } else { "s" };
    singular + ending
}

fn discovery(objects: &[Value], core: bool) -> Value {
    let groups = objects.iter().filter(|object| (object["apiVersion"] == "v1") == core).map(|object| {
        let version = object["apiVersion"].as_str().expect("a version");
        let (group, version) = version.split_once('/').unwrap_or(("", version));
        let scope = if object["metadata"]["namespace"].is_string() { "Namespaced" } else { "Cluster" };
        let kind = json!({"kind": object["kind"]});
        let resource = json!({"resource": plural(object), "responseKind": kind, "scope": scope, "verbs": ["create", "list"]});
        json!({"metadata": {"name": group}, "versions": [{"version": version, "resources": [resource]}]})
    });

    let mut distinct = Vec::new();
    for group in groups {
        if !distinct.contains(&group) {
            distinct.push(group);
        }
    }
    json!({"items": distinct})
}

fn respond(objects: &[Value], path: &str) -> Option<Value> {
    let of_group = |object: &&Value| {
        let version = object["apiVersion"].as_str().expect("a version");
        path.starts_with(&format!("/apis/{version}/")) || path.starts_with(&format!("/api/{version}/"))
    };
    let parts: Vec<&str> = path.split('/').skip(if path.starts_with("/apis") { 4 } else { 3 }).collect();
    let (namespace, resource, name) = match parts[..] {
        [] => return Some(discovery(objects, path == "/api")),
        ["namespaces", namespace, resource, ref name @ ..] => {
            (Some(namespace), resource, name.first().copied())
        }
        [resource, ref name @ ..] => (None, resource, name.first().copied()),
    };
    let mut found = objects.iter().filter(of_group).filter(|object| {
        plural(object) == resource
            && namespace.is_none_or(|namespace| object["metadata"]["namespace"] == namespace)
    });
    if let Some(name) = name {
        return found.find(|object| object["metadata"]["name"] == name).cloned();
    }
    let items: Vec<&Value> = found.collect();
    let of = |field: &str| items.first().and_then(|item| item[field].as_str()).unwrap_or_default();
    Some(
        json!({"apiVersion": of("apiVersion"), "kind": format!("{}List", of("kind")), "metadata": {}, "items": items}),
    )
}

fn api() -> Client {
    api_with(OBJECTS)
}

fn api_with(objects: &str) -> Client {
    api_of(serde_saphyr::from_str(objects).expect("objects"))
}

/// An object's `history` and a pod's `log` are served from fields of those names.
fn respond_to(objects: &[Value], uri: &http::Uri) -> Option<String> {
    let body = respond(objects, uri.path())?;
    if uri.path().ends_with("/log") {
        return body["log"].as_str().map(str::to_owned);
    }
    if uri.query().is_some_and(|query| query.contains("history=true")) {
        return Some(json!({"kind": "History", "confidential": false, "items": body["history"]}).to_string());
    }
    Some(body.to_string())
}

pub fn api_of(objects: Vec<Value>) -> Client {
    api_refusing(objects, "", 403)
}

/// Responds with `refusal` to all requests for one resource.
pub fn api_refusing(objects: Vec<Value>, resource: &'static str, refusal: u16) -> Client {
    let service = tower::service_fn(move |request: http::Request<Body>| {
        let failure = |code: u16, message: &str| {
            (
                code,
                json!({"kind": "Status", "status": "Failure", "code": code, "message": message}).to_string(),
            )
        };
        let (code, body) = if request.uri().path().split('/').skip(1).any(|segment| segment == resource) {
            failure(refusal, if refusal == 403 { "forbidden" } else { "broken" })
        } else {
            respond_to(&objects, request.uri()).map_or(failure(404, "not found"), |body| (200, body))
        };
        let response = http::Response::builder().status(code).body(Body::from(body.into_bytes()));
        async move { response }
    });
    Client::new(service, "default")
}

async fn explain(object: &str) -> Result<String, why::Error> {
    Ok(explain_object(&api(), "shop", &ObjectQuery::parse(object)?).await?.to_string())
}

#[tokio::test]
async fn a_chain_crosses_namespaces_and_ends_at_its_cycle() {
    let text = explain("horizontalpodautoscaler/web").await.expect("an explanation");
    let links = [
        "Deployment shop/web",
        "ValidatingWebhookConfiguration policy",
        "Service policy/hook",
        "Deployment hook",
    ];
    let places = links.map(|link| text.find(link).unwrap_or_else(|| panic!("{link}: {text}")));
    assert!(places.is_sorted(), "{text}");
    assert_eq!(text.matches("Service policy/hook").count(), 1, "{text}");
}

#[tokio::test]
async fn a_terminating_namespace_is_followed_to_the_finalizer() {
    let text = explain("namespace/old").await.expect("an explanation");
    assert!(text.contains("Widget old/w") && text.contains("finalizer example.com/clean"), "{text}");
}

#[tokio::test]
async fn objects_of_unlisted_owners_and_cluster_scoped_ones_are_listed() {
    let (found, _) = explain_unhealthy(&api(), None).await.expect("explanations");
    let found: Vec<String> = found.iter().map(|one| format!("{} {}", one.kind, one.name)).collect();
    assert_eq!(
        found,
        [
            "Deployment hook",
            "Deployment web",
            "ValidatingWebhookConfiguration policy",
            "Service hook",
            "Namespace old",
            "Widget w",
            "HorizontalPodAutoscaler web"
        ]
    );
}

#[tokio::test]
async fn an_api_error_is_only_its_message() {
    let error = anyhow::Error::from(explain("deployment/wbe").await.expect_err("no such object"));
    assert_eq!(format!("{error:#}"), "not found");
}

#[tokio::test]
async fn a_reference_is_not_followed_to_a_subresource() {
    let api =
        api_with(&OBJECTS.replace("namespace: policy, name: hook", "namespace: policy, name: hook/proxy"));
    let query = ObjectQuery::parse("deployment/web").expect("a query");
    let text = explain_object(&api, "shop", &query).await.expect("an explanation").to_string();
    assert!(text.contains(r#"invalid resource name "hook/proxy""#), "{text}");
}
