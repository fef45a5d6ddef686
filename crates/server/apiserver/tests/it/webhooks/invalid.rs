//! Webhooks and policies that another API server stored, and that are invalid here. They neither vanish nor affect
//! requests that they do not match.

use serde_json::{Value, json};
use store::{Store, Txn};

use super::policies::policy;
use super::receiver::Receiver;
use super::{GROUP, MAPS, configure, creation, map};
use crate::fixture::Fixture;

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const UNKNOWN_FUNCTION: &str = "object.fromALaterRelease()";

/// Sets a field of an object directly in the store, past validation.
async fn overwrite(fixture: &Fixture, path: &str, pointer: &str, value: Value) {
    let mut object = fixture.must("GET", &format!("{GROUP}/{path}"), None).await;
    object["metadata"].as_object_mut().expect("metadata").remove("resourceVersion");
    *object.pointer_mut(pointer).expect("the field exists") = value;
    let txn =
        Txn::new().put(format!("/registry/{path}"), api_machinery::encode::stored(&object).expect("JSON"));
    fixture.store.commit(txn).await.expect("written");
    fixture.server.lookup().wait_until_fresh().await.expect("the cache follows");
}

#[tokio::test]
async fn an_invalid_webhook_fails_the_requests_that_it_matches() {
    let receiver = Receiver::start().await;
    for (field, value, expected) in [
        ("matchConditions/0/expression", json!(UNKNOWN_FUNCTION), "compilation error"),
        ("clientConfig/url", json!("https://127.0.0.1/a b"), "could not get REST client"),
        ("objectSelector", json!({"matchExpressions": [{"key": "a", "operator": "Near"}]}), "Near"),
    ] {
        let fixture = Fixture::new().await;
        let mut hook = receiver.hook("w", "allow", creation("configmaps"));
        hook["matchConditions"] = json!([{"name": "c", "expression": "true"}]);
        configure(&fixture, "Validating", "v", &[hook]).await;
        overwrite(&fixture, "validatingwebhookconfigurations/v", &format!("/webhooks/0/{field}"), value)
            .await;
        let (code, status) = fixture.send("POST", MAPS, Some(&map("m"))).await;
        assert!(code >= 400 && status.to_string().contains(expected), "{field}: {status}");
        fixture.must("POST", SECRETS, Some(&json!({"metadata": {"name": "s"}}))).await;
    }
}

#[tokio::test]
async fn a_policy_that_does_not_compile_acts_as_its_binding_says() {
    for (action, expected_code) in [("Deny", 422), ("Warn", 201)] {
        let fixture = Fixture::new().await;
        let spec = json!({"validations": [{"expression": "true"}]});
        policy(&fixture, "p", spec, json!({"validationActions": [action]})).await;
        let pointer = "/spec/validations/0/expression";
        overwrite(&fixture, "validatingadmissionpolicies/p", pointer, json!(UNKNOWN_FUNCTION)).await;
        assert_eq!(fixture.send("POST", MAPS, Some(&map("m"))).await.0, expected_code, "{action}");
        fixture.must("POST", SECRETS, Some(&json!({"metadata": {"name": "s"}}))).await;
    }
}
