//! Objects that a create would refuse, put straight into the store: they are served, updated and deleted.

use api_machinery::encode;
use serde_json::{Value, json};
use store::{Store, Txn};

use crate::fixture::Fixture;

const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const PODS: &str = "/api/v1/namespaces/default/pods";
const WIDGETS: &str = "/apis/example.com/v1/widgets";
const SCHEMA: &str = "/spec/versions/0/schema/openAPIV3Schema";

async fn put(fixture: &Fixture, key: &str, mut object: Value) {
    object["metadata"]["finalizers"] = json!(["example.com/hold"]);
    let txn = Txn::new().put(format!("/registry/{key}"), encode::stored(&object).expect("encoded"));
    fixture.store.commit(txn).await.expect("written");
}

/// Checks that a create refuses `valid` once it is spoilt. Returns it as it would have been stored otherwise.
async fn refused(fixture: &Fixture, path: &str, mut valid: Value, spoil: impl Fn(&mut Value)) -> Value {
    let mut stored = fixture.must("POST", &format!("{path}?dryRun=All"), Some(&valid)).await;
    spoil(&mut stored);

    spoil(&mut valid);
    let (code, status) = fixture.send("POST", path, Some(&valid)).await;
    assert_eq!(code, 422, "{status}");
    stored
}

#[track_caller]
fn assert_code((code, body): (u16, Value), expected: u16) {
    assert_eq!(code, expected, "{body}");
}

async fn merge(fixture: &Fixture, path: &str, patch: Value) -> (u16, Value) {
    fixture.send_as("PATCH", path, "application/merge-patch+json", patch.to_string()).await
}

async fn add(fixture: &Fixture, path: &str, pointer: &str, value: Value) -> (u16, Value) {
    let patch = json!([{"op": "add", "path": pointer, "value": value}]);
    fixture.send_as("PATCH", path, "application/json-patch+json", patch.to_string()).await
}

async fn update_and_delete(fixture: &Fixture, path: &str) {
    assert_code(merge(fixture, path, json!({"metadata": {"labels": {"a": "b"}}})).await, 200);
    fixture.must("DELETE", path, None).await;
    fixture.must("GET", path, None).await;

    assert_code(merge(fixture, path, json!({"metadata": {"finalizers": null}})).await, 200);
    assert_code(fixture.send("GET", path, None).await, 404);
}

fn crd(group: &str, version: &str, properties: &Value) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": properties}});
    json!({
        "metadata": {"name": format!("widgets.{group}"), "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {
            "group": group, "scope": "Cluster", "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{"name": version, "served": true, "storage": true, "schema": schema}],
        },
    })
}

/// Stores a CRD, and waits until it is served. Returns its path.
async fn put_crd(fixture: &Fixture, group: &str, crd: Value) -> String {
    let mut events = fixture.watch(&format!("{CRDS}?watch=1")).await;
    put(fixture, &format!("apiextensions.k8s.io/customresourcedefinitions/widgets.{group}"), crd).await;
    while fixture.server.catalog().crd(group, "widgets").is_none() {
        events.next().await.expect("the watch goes on");
    }
    format!("{CRDS}/widgets.{group}")
}

fn widget(spec: &Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "w"}, "spec": spec})
}

#[tokio::test]
async fn a_crd_keeps_a_pattern_that_go_refuses() {
    let rule = json!([{"rule": "self.matches('^a**$')"}]);
    for (keyword, value) in [
        ("pattern", json!("^a**$")),
        ("pattern", json!("^a{1, 3}[b--c]?$")),
        ("x-kubernetes-validations", rule),
    ] {
        let fixture = Fixture::new().await;
        let valid = crd("example.com", "v1", &json!({"spec": {"type": "string", "maxLength": 9}}));
        let spoil = |crd: &mut Value| {
            crd.pointer_mut(SCHEMA).expect("a schema")["properties"]["spec"][keyword] = value.clone();
        };
        let path = put_crd(&fixture, "example.com", refused(&fixture, CRDS, valid, spoil).await).await;

        let dry_run = format!("{WIDGETS}?dryRun=All");
        assert_code(fixture.send("POST", &dry_run, Some(&widget(&json!("aa")))).await, 201);
        assert_code(fixture.send("POST", &dry_run, Some(&widget(&json!("b")))).await, 422);

        // Other parts of the schema may change, and are still validated.
        let other = format!("{SCHEMA}/properties/other");
        for (schema, expected) in [
            (json!({"type": "string", "pattern": "b**"}), 422),
            (json!({"type": "string", "x-kubernetes-validations": [{"rule": "nonsense"}]}), 422),
            (json!({"type": "string", "pattern": "b*"}), 200),
        ] {
            assert_code(add(&fixture, &path, &other, schema).await, expected);
        }
        update_and_delete(&fixture, &path).await;
    }
}

#[tokio::test]
async fn a_crd_keeps_an_example_of_metadata() {
    let fixture = Fixture::new().await;
    let valid = crd("example.com", "v1", &json!({"metadata": {"type": "object"}}));
    let spoil = |crd: &mut Value| {
        crd.pointer_mut(SCHEMA).expect("a schema")["properties"]["metadata"]["example"] =
            json!({"name": "a"});
    };
    let path = put_crd(&fixture, "example.com", refused(&fixture, CRDS, valid, spoil).await).await;

    fixture.must("GET", WIDGETS, None).await;
    assert_code(add(&fixture, &path, &format!("{SCHEMA}/properties/metadata/title"), json!("a")).await, 422);
    assert_code(add(&fixture, &path, &format!("{SCHEMA}/description"), json!("a")).await, 200);
    update_and_delete(&fixture, &path).await;
}

#[tokio::test]
async fn a_crd_in_a_built_in_group_version_is_still_served() {
    let fixture = Fixture::new().await;
    let valid = crd("node.k8s.io", "v9", &json!({"spec": {"type": "string"}}));
    let mut stored =
        refused(&fixture, CRDS, valid, |crd| crd["spec"]["versions"][0]["name"] = "v1".into()).await;
    stored["status"]["storedVersions"] = json!(["v1"]);
    let path = put_crd(&fixture, "node.k8s.io", stored).await;

    let mut widget = widget(&json!("a"));
    widget["apiVersion"] = "node.k8s.io/v1".into();
    widget["metadata"]["finalizers"] = json!(["example.com/hold"]);
    fixture.must("POST", "/apis/node.k8s.io/v1/widgets", Some(&widget)).await;
    update_and_delete(&fixture, "/apis/node.k8s.io/v1/widgets/w").await;
    update_and_delete(&fixture, &path).await;
}

#[tokio::test]
async fn a_custom_resource_keeps_its_forbidden_properties() {
    let fixture = Fixture::new().await;
    let properties = json!({"spec": {"type": "object", "additionalProperties": false}});
    fixture.establish(&crd("example.com", "v1", &properties)).await;
    let spoil = |widget: &mut Value| widget["spec"] = json!({"a": 1, "b": 2});
    let stored = refused(&fixture, WIDGETS, widget(&json!({})), spoil).await;
    put(&fixture, "example.com/widgets/w", stored).await;

    let path = format!("{WIDGETS}/w");
    assert_code(merge(&fixture, &path, json!({"spec": {"c": 3}})).await, 422);
    let (code, widget) = merge(&fixture, &path, json!({"spec": {"a": null}})).await;
    assert_eq!((code, &widget["spec"]), (200, &json!({"b": 2})), "{widget}");
    update_and_delete(&fixture, &path).await;
}

#[tokio::test]
async fn a_refused_kind_is_ratcheted_only_in_the_storage_version() {
    let fixture = Fixture::new().await;
    let properties = json!({"kind": {"type": "string", "enum": ["Other"]}, "spec": {"type": "string"}});
    let mut crd = crd("example.com", "v1", &properties);
    let first = crd["spec"]["versions"][0].clone();
    let second = json!({"name": "v2", "served": true, "storage": false, "schema": first["schema"]});
    crd["spec"]["versions"] = json!([first, second]);
    fixture.establish(&crd).await;

    let mut stored = widget(&json!("a"));
    stored["metadata"] =
        json!({"name": "w", "uid": "1", "generation": 1, "creationTimestamp": "2026-01-01T00:00:00Z"});
    put(&fixture, "example.com/widgets/w", stored).await;

    let in_v1 = format!("{WIDGETS}/w");
    let in_v2 = "/apis/example.com/v2/widgets/w";
    assert_code(merge(&fixture, in_v2, json!({"spec": "b"})).await, 422);
    assert_code(merge(&fixture, &in_v1, json!({"spec": "b"})).await, 200);

    fixture.must("DELETE", in_v2, None).await;
    assert_code(merge(&fixture, in_v2, json!({"metadata": {"finalizers": null}})).await, 200);
    assert_code(fixture.send("GET", &in_v1, None).await, 404);
}

#[tokio::test]
async fn a_pod_keeps_the_restarts_of_its_init_container_and_controllers_create_more() {
    for (field, value) in [
        (
            "restartPolicyRules",
            json!([{"action": "Restart", "exitCodes": {"operator": "In", "values": [3]}}]),
        ),
        ("resizePolicy", json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}])),
    ] {
        let fixture = Fixture::new().await;
        let mut pod = json!({"metadata": {"name": "p"}, "spec": {
            "containers": [{"name": "c", "image": "i"}], "initContainers": [{"name": "i", "image": "i"}]}});
        let spoil = |pod: &mut Value| pod["spec"]["initContainers"][0][field] = value.clone();
        put(&fixture, "pods/default/p", refused(&fixture, PODS, pod.clone(), spoil).await).await;
        update_and_delete(&fixture, &format!("{PODS}/p")).await;

        spoil(&mut pod);
        pod["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "1", "controller": true}]);
        fixture.must("POST", PODS, Some(&pod)).await;
        let release = json!({"metadata": {"ownerReferences": null}});
        assert_code(merge(&fixture, &format!("{PODS}/p"), release).await, 200);

        pod["metadata"] = json!({"name": "static", "annotations": {"kubernetes.io/config.mirror": "1"}});
        pod["spec"]["nodeName"] = json!("n");
        fixture.must("POST", PODS, Some(&pod)).await;
    }
}

#[tokio::test]
async fn a_tolerated_entry_may_move_in_its_list_but_not_multiply() {
    const TEMPLATES: &str = "/api/v1/namespaces/default/podtemplates";
    let fixture = Fixture::new().await;
    let policy = json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]);
    let template = json!({"metadata": {"name": "t"}, "template": {"spec": {
        "containers": [{"name": "c", "image": "i"}], "initContainers": [{"name": "i", "image": "i"}]}}});
    let spoil =
        |stored: &mut Value| stored["template"]["spec"]["initContainers"][0]["resizePolicy"] = policy.clone();
    put(&fixture, "podtemplates/default/t", refused(&fixture, TEMPLATES, template, spoil).await).await;

    let path = format!("{TEMPLATES}/t");
    let first = "/template/spec/initContainers/0";
    assert_code(add(&fixture, &path, first, json!({"name": "valid", "image": "i"})).await, 200);
    assert_code(
        add(&fixture, &path, first, json!({"name": "more", "image": "i", "resizePolicy": policy})).await,
        422,
    );
}

#[tokio::test]
async fn a_template_with_a_pattern_that_go_refuses_still_yields_resource_claims() {
    const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
    let fixture = Fixture::new().await;
    let selectors = json!([{"cel": {"expression": "device.driver.matches('^.{1,1024}$')"}}]);
    let request = json!({"name": "r", "exactly": {"deviceClassName": "gpu", "selectors": selectors}});
    let mut claim = json!({"metadata": {"name": "c"}, "spec": {"devices": {"requests": [request]}}});
    assert_code(fixture.send("POST", CLAIMS, Some(&claim)).await, 422);

    claim["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "1", "controller": true}]);
    fixture.must("POST", CLAIMS, Some(&claim)).await;
}

#[tokio::test]
async fn a_csi_driver_keeps_its_secrets_setting_without_token_requests() {
    let fixture = Fixture::new().await;
    let drivers = "/apis/storage.k8s.io/v1/csidrivers";
    let valid = json!({"metadata": {"name": "d"}, "spec": {}});
    let spoil = |driver: &mut Value| driver["spec"]["serviceAccountTokenInSecrets"] = true.into();
    put(&fixture, "csidrivers/d", refused(&fixture, drivers, valid, spoil).await).await;
    update_and_delete(&fixture, &format!("{drivers}/d")).await;
}

#[tokio::test]
async fn a_policy_with_a_refused_reason_or_pattern_still_denies() {
    for (validation, expected) in [
        (json!({"expression": "object.metadata.name != 'aa'", "reason": "Unauthorized"}), 401),
        (json!({"expression": "!object.metadata.name.matches('^a**$')"}), 422),
    ] {
        let fixture = Fixture::new().await;
        let policies = format!("{ADMISSION}/validatingadmissionpolicies");
        let rule = json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]});
        let valid = json!({"metadata": {"name": "p"}, "spec": {
            "matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "true"}]}});
        let spoil = |policy: &mut Value| policy["spec"]["validations"][0] = validation.clone();
        put(&fixture, "validatingadmissionpolicies/p", refused(&fixture, &policies, valid, spoil).await)
            .await;

        let bindings = format!("{ADMISSION}/validatingadmissionpolicybindings");
        let binding =
            json!({"metadata": {"name": "b"}, "spec": {"policyName": "p", "validationActions": ["Deny"]}});
        let binding = fixture.must("POST", &bindings, Some(&binding)).await;
        let revision = binding["metadata"]["resourceVersion"].as_str().expect("a revision");
        fixture.must("GET", &format!("{bindings}/b?resourceVersion={revision}"), None).await;

        for (name, expected) in [("aa", expected), ("b", 201)] {
            let map = json!({"metadata": {"name": name}});
            assert_code(
                fixture.send("POST", "/api/v1/namespaces/default/configmaps", Some(&map)).await,
                expected,
            );
        }
        update_and_delete(&fixture, &format!("{policies}/p")).await;
    }
}

#[tokio::test]
async fn a_webhook_keeps_an_unclean_path() {
    let fixture = Fixture::new().await;
    let configurations = format!("{ADMISSION}/validatingwebhookconfigurations");
    let valid = json!({"metadata": {"name": "w"}, "webhooks": [{
        "name": "a.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"service": {"namespace": "default", "name": "s", "path": "/a"}},
    }]});
    let spoil =
        |object: &mut Value| object["webhooks"][0]["clientConfig"]["service"]["path"] = "/a//b".into();
    let stored = refused(&fixture, &configurations, valid, spoil).await;
    put(&fixture, "validatingwebhookconfigurations/w", stored).await;
    update_and_delete(&fixture, &format!("{configurations}/w")).await;
}
