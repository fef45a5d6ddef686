//! Whatever the API stores, clients can decode and the API can delete: known edge cases here, generated ones in `property`.

mod generate;
mod normal_form;
mod property;

use api_machinery::encode;
use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, json};
use store::{Store, Txn};

use crate::fixture::Fixture;

pub const THINGS: &str = "/apis/example.com/v1/namespaces/default/things";
const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const DEFAULT: &str = "/api/v1/namespaces/default";
const MERGE: &str = "application/merge-patch+json";

/// Creates a CRD without a schema, and waits until it is served.
pub async fn define_things(fixture: &Fixture) {
    let scale = json!({"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"});
    let crd = json!({"metadata": {"name": "things.example.com"}, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": {"plural": "things", "kind": "Thing"},
        "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}, "scale": scale},
            "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]}});
    fixture.establish(&crd).await;
}

fn thing(spec: Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": "a", "namespace": "default"}, "spec": spec})
}

fn nested(key: &str, depth: usize) -> Value {
    (0..depth).fold(json!({}), |inner, _| json!({key: inner}))
}

#[tokio::test]
async fn custom_objects_are_refused_or_deletable() {
    let fixture = Fixture::new().await;
    define_things(&fixture).await;
    let path = format!("{THINGS}/a");
    let mut codes = Vec::new();
    for spec in
        [json!({"finalizers": ["data"]})].into_iter().chain((118..130).map(|depth| nested("a", depth)))
    {
        let (code, _) = fixture.send("POST", THINGS, Some(&thing(spec))).await;
        assert_eq!(fixture.send("DELETE", &path, None).await.0, if code == 201 { 200 } else { 404 });
        assert_eq!(fixture.send("GET", &path, None).await.0, 404);
        codes.push(code);
    }
    codes.dedup();
    assert_eq!(codes, [201, 400]);
}

#[tokio::test]
async fn an_object_that_an_older_version_stored_too_deep_is_deleted_with_its_finalizers() {
    let fixture = Fixture::new().await;
    define_things(&fixture).await;
    let path = format!("{THINGS}/a");
    let mut object = thing(nested("a", 125));
    object["metadata"]["finalizers"] = json!(["example.com/keep"]);
    object["metadata"]["managedFields"] = json!([{"manager": "m", "operation": "Update", "apiVersion": "example.com/v1",
        "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": nested("f:a", 125)}}]);
    let txn =
        Txn::new().put("/registry/example.com/things/default/a", encode::stored(&object).expect("encoded"));
    fixture.store.commit(txn).await.expect("written");
    fixture.must("DELETE", &path, None).await;
    let (code, status) =
        fixture.send_as("PATCH", &path, MERGE, json!({"metadata": {"finalizers": null}}).to_string()).await;
    assert_eq!(code, 200, "{status}");
    assert_eq!(fixture.send("GET", &path, None).await.0, 404);
}

#[tokio::test]
async fn patches_cannot_grow_an_object_without_limit() {
    let fixture = Fixture::new().await;
    define_things(&fixture).await;
    fixture.must("POST", THINGS, Some(&thing(json!({})))).await;
    for (key, expected) in [("a", 200), ("b", 200), ("c", 413)] {
        let patch = format!(r#"{{"spec": {{"{key}": "{}"}}}}"#, "x".repeat(3_000_000));
        assert_eq!(fixture.send_as("PATCH", &format!("{THINGS}/a"), MERGE, patch).await.0, expected);
    }
}

#[tokio::test]
async fn condition_times_are_stored_as_go_and_rust_decode_them() {
    let fixture = Fixture::new().await;
    let service = json!({"metadata": {"name": "a"}, "spec": {"ports": [{"port": 80}]}});
    fixture.must("POST", &format!("{DEFAULT}/services"), Some(&service)).await;
    for (sent, stored) in [
        (None, Some("0001-01-01T00:00:00Z")),
        (Some("2026-01-02 03:04+01"), Some("2026-01-02T02:04:00Z")),
        (Some("2016-12-31T23:59:60Z"), Some("2016-12-31T23:59:59Z")),
        (Some("0000-01-01T00:00:00+01:00"), None),
        (Some("-000001-01-01T00:00:00Z"), None),
    ] {
        let patch =
            json!({"status": {"conditions": [{"type": "A", "status": "True", "lastTransitionTime": sent}]}});
        let (code, body) =
            fixture.send_as("PATCH", &format!("{DEFAULT}/services/a/status"), MERGE, patch.to_string()).await;
        assert_eq!(body["status"]["conditions"][0]["lastTransitionTime"].as_str(), stored, "{body}");
        assert!(code == 422 || serde_json::from_str::<Service>(&body.to_string()).is_ok(), "{body}");
    }
}

#[tokio::test]
async fn annotations_of_an_older_version_cannot_bypass_type_checks() {
    let fixture = Fixture::new().await;
    let behavior = r#"{"ScaleUp": {"StabilizationWindowSeconds": "soon"}}"#;
    let autoscaler = json!({"metadata": {"name": "a", "annotations": {"autoscaling.alpha.kubernetes.io/behavior": behavior}},
        "spec": {"maxReplicas": 2, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"}}});
    let path = "/apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers";
    let (code, status) = fixture.send("POST", path, Some(&autoscaler)).await;
    assert!(code == 422 && status.to_string().contains("must be of type integer"), "{status}");
}

#[tokio::test]
async fn nested_schemas_of_a_crd_are_type_checked() {
    let fixture = Fixture::new().await;
    define_things(&fixture).await;
    for (description, expected) in [(json!(7), 422), (json!("text"), 200)] {
        let list = json!({"type": "array", "items": {"type": "string", "description": description}});
        let patch = json!([{"op": "add", "path": "/spec/versions/0/schema/openAPIV3Schema/properties", "value": {"a": list}}]);
        let path = format!("{CRDS}/things.example.com");
        let (code, status) =
            fixture.send_as("PATCH", &path, "application/json-patch+json", patch.to_string()).await;
        assert_eq!(code, expected, "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_crd_whose_status_contradicts_its_spec_can_be_deleted() {
    let fixture = Fixture::new().await;
    define_things(&fixture).await;
    let path = format!("{CRDS}/things.example.com");
    let patch = json!({"status": {"storedVersions": ["v9"]}});
    assert_eq!(fixture.send_as("PATCH", &format!("{path}/status"), MERGE, patch.to_string()).await.0, 200);
    let mut events = fixture.watch(&format!("{CRDS}?watch=1")).await;
    fixture.must("DELETE", &path, None).await;
    while events.brief().await != "DELETED things.example.com" {}
}
