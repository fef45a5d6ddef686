//! Objects that the first release stored with zero values compare equal to their normal form.

use api_machinery::{encode, normalize};
use serde_json::{Value, json};
use store::{Store, Txn};

use super::MERGE;
use crate::fixture::Fixture;

/// A pod spec with all defaults, and with zero values that Go drops.
fn pod_spec(restart_policy: &str) -> Value {
    json!({
        "hostNetwork": false, "tolerations": [], "nodeSelector": {}, "restartPolicy": restart_policy,
        "dnsPolicy": "ClusterFirst", "schedulerName": "default-scheduler", "securityContext": {},
        "terminationGracePeriodSeconds": 30, "enableServiceLinks": true, "volumes": [{"name": "v", "emptyDir": {}}],
        "containers": [{
            "name": "c", "image": "i", "imagePullPolicy": "Always", "resources": {}, "env": [{"name": "A", "value": ""}],
            "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File",
            "volumeMounts": [{"name": "v", "mountPath": "/v", "readOnly": false}],
        }],
    })
}

fn workload_spec(restart_policy: &str) -> Value {
    let labels = json!({"app": "old"});
    json!({"selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": pod_spec(restart_policy)}})
}

/// Puts an object into the store, past the request path, and returns its path.
async fn store_old(fixture: &Fixture, group: &str, plural: &str, spec: Value) -> String {
    let resource = api_catalog::catalog().get(group, "v1", plural).expect("a built-in resource");
    let mut object =
        json!({"apiVersion": resource.api_version(), "kind": resource.kind, "spec": spec, "status": {}});
    object["metadata"] = json!({
        "name": "old", "namespace": "default", "uid": "u", "generation": 1, "creationTimestamp": "2026-01-01T00:00:00Z",
        "managedFields": [{"manager": "first", "operation": "Update", "apiVersion": resource.api_version(),
            "time": "2026-01-01T00:00:00Z", "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {}}}],
    });
    let key = format!("{}default/old", apiserver::storage_keys::prefix(resource));
    fixture
        .store
        .commit(Txn::new().put(key, encode::stored(&object).expect("encoded")))
        .await
        .expect("written");
    let root = if group.is_empty() { "/api".to_owned() } else { format!("/apis/{group}") };
    format!("{root}/v1/namespaces/default/{plural}/old")
}

#[tokio::test]
async fn writing_back_an_old_object_as_go_does_changes_nothing() {
    let fixture = Fixture::new().await;
    let mut job = workload_spec("Never");
    job["manualSelector"] = true.into();
    for (group, plural, spec) in [
        ("", "pods", pod_spec("Always")),
        ("batch", "jobs", job),
        ("apps", "deployments", workload_spec("Always")),
        ("apps", "statefulsets", workload_spec("Always")),
        ("apps", "daemonsets", workload_spec("Always")),
    ] {
        let path = store_old(&fixture, group, plural, spec).await;
        let old = fixture.must("GET", &path, None).await;
        let mut sent = old.clone();
        assert!(normalize::object(
            api_catalog::catalog().get(group, "v1", plural).expect("known"),
            &mut sent
        ));
        assert_eq!(fixture.must("PUT", &path, Some(&sent)).await, old, "{plural}: nothing is written");

        sent["metadata"]["labels"]["touched"] = "yes".into();
        let labelled = fixture.must("PUT", &format!("{path}?fieldManager=second"), Some(&sent)).await;
        assert_eq!(labelled["metadata"]["generation"], 1, "{plural}");
        let owners = labelled["metadata"]["managedFields"].as_array().expect("owners");
        let second = owners.iter().find(|owner| owner["manager"] == "second").expect("it owns the label");
        assert_eq!(second["fieldsV1"]["f:spec"], Value::Null, "{plural}");
        assert!(!labelled["spec"].to_string().contains("readOnly"), "{plural}: {labelled}");
    }
}

#[tokio::test]
async fn a_status_update_of_an_old_object_changes_no_spec() {
    let fixture = Fixture::new().await;
    let path = store_old(&fixture, "", "pods", pod_spec("Always")).await;
    let patch = json!({"status": {"phase": "Running"}}).to_string();
    let (code, patched) = fixture.send_as("PATCH", &format!("{path}/status"), MERGE, patch).await;
    assert_eq!((code, &patched["metadata"]["generation"]), (200, &json!(1)), "{patched}");
}

#[tokio::test]
async fn only_the_metadata_of_a_custom_resource_is_normalized() {
    let fixture = Fixture::new().await;
    super::define_things(&fixture).await;
    let spec = json!({"flag": false, "text": "", "list": []});
    let mut thing = super::thing(spec.clone());
    thing["metadata"]["labels"] = json!({"a": null});
    thing["metadata"]["annotations"] = json!({});
    let created = fixture.must("POST", super::THINGS, Some(&thing)).await;
    assert_eq!((&created["spec"], &created["metadata"]["labels"]), (&spec, &json!({"a": ""})));
    assert_eq!(created["metadata"].get("annotations"), None);
}

#[tokio::test]
async fn a_json_patch_of_an_old_object_applies_to_what_clients_read() {
    let fixture = Fixture::new().await;
    let path = store_old(&fixture, "apps", "deployments", workload_spec("Always")).await;
    let patch =
        json!([{"op": "add", "path": "/spec/template/spec/tolerations/-", "value": {"operator": "Exists"}}]);
    let (code, patched) =
        fixture.send_as("PATCH", &path, "application/json-patch+json", patch.to_string()).await;
    assert_eq!((code, &patched["metadata"]["generation"]), (200, &json!(2)), "{patched}");
}
