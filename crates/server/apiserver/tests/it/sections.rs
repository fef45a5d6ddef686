//! Writes that carry parts of an object over as text store the same bytes as writes that decode all of it.

use std::time::Duration;

use api_machinery::clock::Clock;
use bytes::Bytes;
use http::Request;
use serde_json::{Value, json};
use store::{Store, Txn};

use crate::fixture::{Fixture, OLD_HAS_CONTAINERS, read};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const PODS: &str = "/api/v1/namespaces/default/pods";
const POD: &str = "/api/v1/namespaces/default/pods/a";
const OLD_POD: &str = "/api/v1/namespaces/default/pods/old";
const SETS: &str = "/apis/apps/v1/namespaces/default/replicasets";
const SET: &str = "/apis/apps/v1/namespaces/default/replicasets/a";
const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases/a";
const JSON: &str = "application/json";

enum Write {
    Post(Value),
    /// The kind of patch, and the patch.
    Patch(&'static str, Value),
    /// Changes the object that a GET returns.
    Put(fn(&mut Value)),
    Delete,
}

/// The object's path, the subresource, the write, its status code, and whether admission gets the stored containers.
type Step = (&'static str, &'static str, Write, u16, bool);

fn spec() -> Value {
    let container = json!({"name": "c", "image": "i:1", "env": [{"name": "A", "value": "\"}"}],
        "ports": [{"containerPort": 80}, {"containerPort": 443}], "resources": {"limits": {"cpu": "0.5"}}});
    json!({"containers": [container], "restartPolicy": "Always", "terminationGracePeriodSeconds": 7})
}

fn strategic(patch: Value) -> Write {
    Write::Patch("strategic-merge", patch)
}

fn pod_steps() -> Vec<Step> {
    let ready =
        |status: &str| strategic(json!({"status": {"conditions": [{"type": "Ready", "status": status}]}}));
    let health = json!({"status": {"containerStatuses": [{"name": "c", "allocatedResourcesStatus": [{"name": "a.b/c"}]}]}});
    let annotation =
        |key: &str| Write::Patch("merge", json!({"metadata": {"annotations": {key: "runtime/default"}}}));
    let claim = |resource: &str| {
        let mapping = json!({"containerName": "c", "resourceName": resource, "requestName": "r"});
        strategic(
            json!({"status": {"extendedResourceClaimStatus": {"resourceClaimName": "a", "requestMappings": [mapping]}}}),
        )
    };
    let finalizer = json!([{"op": "add", "path": "/metadata/finalizers", "value": ["a.b/c"]}]);
    vec![
        (
            POD,
            "/binding",
            Write::Post(json!({"metadata": {"name": "a"}, "target": {"name": "n"}})),
            201,
            false,
        ),
        (POD, "/status", ready("False"), 200, false),
        (POD, "/status", ready("True"), 200, false),
        (POD, "/status", ready("True"), 200, false),
        (POD, "/status", Write::Put(|pod| pod["status"]["podIP"] = "10.0.0.1".into()), 200, false),
        (
            POD,
            "/status",
            Write::Put(|pod| pod["spec"]["containers"][0]["image"] = "ignored".into()),
            200,
            false,
        ),
        (POD, "/status", Write::Put(|pod| pod["spec"]["unknown"] = 1.into()), 200, true),
        (POD, "/status", strategic(json!({"status": {"podIP": 1}})), 422, false),
        (POD, "/status", claim("cpu"), 200, true),
        (POD, "/status", claim("a.b/c"), 422, true),
        (POD, "/status", strategic(json!({"status": {"extendedResourceClaimStatus": null}})), 200, false),
        (POD, "/status", strategic(health), 422, true),
        (POD, "/status", strategic(json!({"spec": {"nodeName": "ignored"}})), 200, true),
        (POD, "", annotation("a"), 200, false),
        (POD, "", annotation("container.seccomp.security.alpha.kubernetes.io/c"), 200, true),
        (POD, "", Write::Patch("json", finalizer), 200, false),
        (POD, "", Write::Put(|pod| pod["metadata"]["labels"] = json!({"a": "b"})), 200, false),
        (POD, "", Write::Put(|pod| pod["metadata"]["managedFields"][0]["manager"] = "x".into()), 200, false),
        (POD, "", Write::Put(|pod| pod["spec"]["containers"][0]["image"] = "i:2".into()), 200, true),
        (POD, "", Write::Put(|pod| pod["spec"]["restartPolicy"] = "Never".into()), 422, true),
        (POD, "", Write::Put(|pod| pod["metadata"]["resourceVersion"] = "1".into()), 409, false),
        (POD, "", Write::Delete, 200, false),
        (
            POD,
            "",
            strategic(json!({"metadata": {"$deleteFromPrimitiveList/finalizers": ["a.b/c"]}})),
            200,
            false,
        ),
        (POD, "", strategic(json!({"metadata": {"managedFields": [{}]}})), 200, false),
        // It is stored without defaults, which its first update adds.
        (OLD_POD, "/status", ready("False"), 200, true),
        (OLD_POD, "/status", ready("True"), 200, false),
    ]
}

fn other_steps() -> Vec<Step> {
    let template =
        json!({"spec": {"template": {"spec": {"nodeSelector": {"beta.kubernetes.io/os": "linux"}}}}});
    let lease = json!({"metadata": {"name": "a"}, "spec": {"holderIdentity": "a"}});
    vec![
        (SET, "/status", Write::Put(|set| set["status"]["replicas"] = 1.into()), 200, false),
        (SET, "", Write::Put(|set| set["spec"]["replicas"] = 2.into()), 200, false),
        (SET, "", Write::Put(|set| set["spec"]["replicas"] = (-1).into()), 422, true),
        (SET, "", Write::Put(|set| set["spec"]["selector"] = json!({"matchLabels": {"x": "y"}})), 422, true),
        (SET, "/scale", Write::Patch("merge", json!({"spec": {"replicas": 3}})), 200, false),
        (SET, "", strategic(template), 200, true),
        // The template now causes a warning, which each change of the spec repeats.
        (SET, "", Write::Put(|set| set["spec"]["replicas"] = 4.into()), 200, true),
        (SET, "/status", Write::Put(|set| set["status"]["replicas"] = 4.into()), 200, false),
        (LEASE, "/..", Write::Post(lease), 201, false),
        (LEASE, "", Write::Put(|lease| lease["spec"]["leaseTransitions"] = 1.into()), 200, false),
        (LEASE, "", Write::Put(|lease| lease["spec"]["leaseTransitions"] = 2.into()), 200, false),
        (LEASE, "", Write::Patch("merge", json!({"spec": {"holderIdentity": null}})), 200, false),
    ]
}

/// A server with the objects of the steps, and a policy for the updates and deletions of an API group.
async fn prepared(group: &str) -> Fixture {
    let fixture = Fixture::at(Clock::simulated("2026-01-01T00:00:00Z".parse().expect("a time"))).await;
    let rule = json!({"apiGroups": [group], "apiVersions": ["*"], "operations": ["UPDATE", "DELETE"], "resources": ["*/*"]});
    let policy =
        json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "true"}]});
    let binding = json!({"policyName": "a", "validationActions": ["Deny"]});
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": spec()});
    for (path, spec) in [
        ("/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies", policy),
        ("/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings", binding),
        (PODS, spec()),
        (SETS, json!({"selector": {"matchLabels": {"a": "b"}}, "template": template})),
    ] {
        fixture.must("POST", path, Some(&json!({"metadata": {"name": "a"}, "spec": spec}))).await;
    }
    let metadata = json!({"name": "old", "namespace": "default", "uid": "u", "creationTimestamp": "2025-01-01T00:00:00Z"});
    let old = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec()});
    let old = api_machinery::encode::stored(&old).expect("has metadata");
    fixture.store.commit(Txn::new().put("/registry/pods/default/old", old)).await.expect("stored");
    fixture
}

/// Runs the steps. Returns for each the error, the warnings and the stored object.
async fn transcript(group: &str) -> Vec<String> {
    let fixture = prepared(group).await;
    let mut lines = Vec::new();
    for (index, (path, subresource, write, code, needs_whole)) in
        pod_steps().into_iter().chain(other_steps()).enumerate()
    {
        tokio::time::sleep(Duration::from_secs(2)).await;
        let (method, media, body) = match write {
            Write::Post(object) => ("POST", JSON.to_owned(), object),
            Write::Patch(kind, patch) => ("PATCH", format!("application/{kind}-patch+json"), patch),
            Write::Delete => ("DELETE", JSON.to_owned(), json!({})),
            Write::Put(change) => {
                let mut object = fixture.must("GET", path, None).await;
                change(&mut object);
                ("PUT", JSON.to_owned(), object)
            }
        };
        let request =
            Request::builder().method(method).uri(format!("{path}{subresource}").replace("/a/..", ""));
        let request = request.header("content-type", media).header("user-agent", ["x", "y"][index / 3 % 2]);
        OLD_HAS_CONTAINERS.set(None);
        let response = fixture.call(request.body(Bytes::from(body.to_string())).expect("a request")).await;
        let warnings = format!("{:?}", Vec::from_iter(response.headers().get_all("warning")));
        let (status, response) = read(response).await;
        assert_eq!(status, code, "step {index}: {response}");
        if let Some(has_containers) = OLD_HAS_CONTAINERS.get().filter(|_| path != LEASE) {
            assert_eq!(
                has_containers,
                needs_whole || group == "*",
                "step {index}, with a policy for {group}"
            );
        }
        let [name, plural] = [0, 1].map(|from_end| path.rsplit('/').nth(from_end).expect("a path"));
        let stored =
            fixture.store.get(&format!("/registry/{plural}/default/{name}")).await.expect("readable");
        let stored = String::from_utf8_lossy(&stored.expect("it exists").value).into_owned();
        lines.push(format!("{} {warnings} {stored}", response["message"]));
    }
    lines
}

#[tokio::test(start_paused = true)]
async fn a_reduced_write_equals_a_whole_one() {
    // A policy that matches gets whole objects.
    let reduced = transcript("other.example").await;
    let whole = transcript("*").await;
    for (index, (reduced, whole)) in reduced.iter().zip(&whole).enumerate() {
        assert_eq!(reduced, whole, "step {index}");
    }
}

/// The schema of a Boat, whose items have a `text` with a default of 1 MiB if `has_default`.
fn boat_schema(has_default: bool) -> Value {
    let mut text = json!({"type": "string"});
    if has_default {
        text["default"] = json!("x".repeat(1 << 20));
    }
    let item = json!({"type": "object", "properties": {"text": text}});
    json!({"openAPIV3Schema": {"type": "object", "properties": {"items": {"type": "array", "items": item}}}})
}

fn boat(name: &str, items: usize) -> Value {
    json!({"apiVersion": "a.example/v1", "kind": "Boat", "metadata": {"name": name}, "items": vec![json!({}); items]})
}

async fn serve_boats(has_default: bool) -> Fixture {
    let fixture = Fixture::new().await;
    let crd = json!({"metadata": {"name": "boats.a.example"}, "spec": {
        "group": "a.example", "scope": "Cluster", "names": {"plural": "boats", "kind": "Boat"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": boat_schema(has_default)}],
    }});
    fixture.establish(&crd).await;
    fixture
}

#[tokio::test]
async fn a_stored_object_is_served_without_new_defaults_of_over_8_mib() {
    let fixture = serve_boats(false).await;
    for (name, items) in [("small", 1), ("large", 9)] {
        fixture.must("POST", "/apis/a.example/v1/boats", Some(&boat(name, items))).await;
    }
    let patch = json!([{"op": "replace", "path": "/spec/versions/0/schema", "value": boat_schema(true)}]);
    let crd = format!("{CRDS}/boats.a.example");
    assert_eq!(fixture.send_as("PATCH", &crd, "application/json-patch+json", patch.to_string()).await.0, 200);
    let defaulted = async {
        while fixture.must("GET", "/apis/a.example/v1/boats/small", None).await["items"][0]["text"].is_null()
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), defaulted)
        .await
        .expect("the small object gets the default");
    let large = fixture.must("GET", "/apis/a.example/v1/boats/large", None).await;
    assert!(large["items"] == boat("large", 9)["items"], "the large object got defaults");
    fixture.must("DELETE", "/apis/a.example/v1/boats/large", None).await;
}

#[tokio::test]
async fn defaults_that_multiply_are_refused_before_they_are_applied() {
    let fixture = serve_boats(true).await;
    fixture.must("POST", "/apis/a.example/v1/boats", Some(&boat("a", 1))).await;
    // With its defaults this would take 100 GB.
    assert_eq!(fixture.send("POST", "/apis/a.example/v1/boats", Some(&boat("b", 100_000))).await.0, 413);
    let patch = boat("a", 100_000).to_string();
    assert_eq!(
        fixture.send_as("PATCH", "/apis/a.example/v1/boats/a", "application/merge-patch+json", patch).await.0,
        413
    );
}
