//! A request returns and deletes only what was authorized, whatever its options and the form of its path.

use apiserver::types::UserInfo;
use serde_json::{Value, json};

use super::{Cluster, RBAC, admin, user};
use crate::fixture::{Events, request};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const OLD_WATCH: &str = "/api/v1/watch/namespaces/default/secrets";

/// A cluster with the Secrets `a`, `granted` and `z`, in which ann has these verbs on `granted`.
async fn cluster_granting(verbs: &[&str]) -> Cluster {
    let cluster = Cluster::new().await;
    for name in ["a", "granted", "z"] {
        cluster.must(&admin(), "POST", SECRETS, Some(&json!({"metadata": {"name": name}}))).await;
    }

    let rule =
        json!({"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["granted"], "verbs": verbs});
    let role = json!({"metadata": {"name": "one-secret"}, "rules": [rule]});
    cluster.must(&admin(), "POST", &format!("{RBAC}/clusterroles"), Some(&role)).await;
    cluster.grant("ann", "one-secret").await;
    cluster
}

/// The name in the first event of a watch, or its status code.
async fn first_event(cluster: &Cluster, user: &UserInfo, path: &str) -> Value {
    let response = cluster.server.call(user.clone(), request("GET", path, None).map(Into::into)).await;
    if response.status() != 200 {
        return response.status().as_u16().into();
    }
    Events::new(response).next().await.expect("an event")["object"]["metadata"]["name"].take()
}

async fn secret_names(cluster: &Cluster) -> Vec<Value> {
    let list = cluster.must(&admin(), "GET", SECRETS, None).await;
    list["items"].as_array().expect("a list").iter().map(|item| item["metadata"]["name"].clone()).collect()
}

#[tokio::test]
async fn a_watch_of_one_name_returns_no_other() {
    let cluster = cluster_granting(&["get", "watch"]).await;
    for (path, expected) in [
        (format!("{SECRETS}?watch=1&fieldSelector=type=Opaque,metadata.name=granted"), json!("granted")),
        // An escaped comma does not start another term.
        (format!("{SECRETS}?watch=1&fieldSelector=type!=%5C,metadata.name=granted"), json!(403)),
        (format!("{SECRETS}?watch=1&fieldSelector=metadata.name=granted,type!=;"), json!(400)),
        (format!("{OLD_WATCH}/granted"), json!("granted")),
        (format!("{OLD_WATCH}/granted?fieldSelector=metadata.name=a"), json!(400)),
        (format!("{OLD_WATCH}/granted?fieldSelector=metadata.name!=granted"), json!(400)),
        (format!("{OLD_WATCH}?fieldSelector=metadata.name=granted"), json!(403)),
        ("/api/v1/secrets/granted?watch=1".to_owned(), json!(404)),
        ("/api/v1/watch/secrets/granted".to_owned(), json!(404)),
    ] {
        assert_eq!(first_event(&cluster, &user("ann"), &path).await, expected, "{path}");
    }
}

#[tokio::test]
async fn no_form_of_a_request_needs_less_permission_than_upstream() {
    let cluster = cluster_granting(&["watch", "deletecollection"]).await;
    let ann = user("ann");
    assert_eq!(first_event(&cluster, &ann, &format!("{SECRETS}/granted?watch=1")).await, 403);
    cluster
        .refused(&ann, 403, "DELETE", &format!("{SECRETS}?fieldSelector=metadata.name=granted"), None)
        .await;

    let node = UserInfo::new("system:node:a", &["system:nodes"]);
    assert_eq!(first_event(&cluster, &node, "/api/v1/watch/pods?fieldSelector=spec.nodeName=a").await, 403);
}

#[tokio::test]
async fn a_delete_ignores_no_option() {
    let cluster = cluster_granting(&["get"]).await;
    for (path, code) in [
        (format!("{OLD_WATCH}/a"), 405),
        (OLD_WATCH.to_owned(), 405),
        ("/api/v1/namespaces/default/namespaces/default".to_owned(), 404),
        (format!("{SECRETS}/a?dryRun="), 422),
        (format!("{SECRETS}/a?history=true"), 400),
        (format!("{SECRETS}/a?uid=other"), 409),
        (format!("{SECRETS}/a?resourceVersion=1"), 409),
        (format!("{SECRETS}?limit=few"), 400),
        (format!("{SECRETS}?continue=nonsense"), 400),
    ] {
        cluster.refused(&admin(), code, "DELETE", &path, None).await;
    }
    for options in [
        json!({"dryRun": "All"}),
        json!({"dryRun": [true]}),
        json!({"preconditions": "other"}),
        json!({"preconditions": {"resourceVersion": 1}}),
        json!({"orphanDependents": "true"}),
    ] {
        cluster.refused(&admin(), 400, "DELETE", &format!("{SECRETS}/a"), Some(&options)).await;
    }
    assert_eq!(secret_names(&cluster).await, ["a", "granted", "z"]);
}

#[tokio::test]
async fn a_collection_is_deleted_page_by_page() {
    let cluster = cluster_granting(&["get"]).await;
    let first = cluster.must(&admin(), "GET", &format!("{SECRETS}?limit=1"), None).await;
    let token = first["metadata"]["continue"].as_str().expect("there are more");

    let second = cluster.must(&admin(), "DELETE", &format!("{SECRETS}?limit=1&continue={token}"), None).await;

    assert_eq!(secret_names(&cluster).await, ["a", "z"]);
    assert!(second["metadata"]["continue"].is_string(), "{second}");
}

#[tokio::test]
async fn a_role_may_have_any_printable_name() {
    let cluster = Cluster::new().await;
    let roles = format!("{RBAC}/namespaces/default/roles");
    for (name, escaped) in [(r"CORP\ann", "CORP%5Cann"), ("a,b=c", "a%2Cb%3Dc"), ("a?b #", "a%3Fb%20%23")] {
        cluster.must(&admin(), "POST", &roles, Some(&json!({"metadata": {"name": name}}))).await;

        let watch = format!("{RBAC}/watch/namespaces/default/roles/{escaped}");
        assert_eq!(first_event(&cluster, &admin(), &watch).await, name);
        cluster.must(&admin(), "DELETE", &format!("{roles}/{escaped}"), None).await;
    }
}

#[tokio::test]
async fn a_crd_does_not_reach_built_in_objects() {
    let cluster = Cluster::new().await;
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let crd = json!({
        "metadata": {"name": "services.storage.k8s.io", "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {
            "group": "storage.k8s.io", "scope": "Namespaced", "names": {"plural": "services", "kind": "Copy"},
            "versions": [{"name": "v9", "served": true, "storage": true, "schema": schema}],
        },
    });

    let crds = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let message = cluster.refused(&admin(), 422, "POST", crds, Some(&crd)).await;
    assert!(message.ends_with("reserved in built-in API groups"), "{message}");
}

#[tokio::test]
async fn the_escalation_check_is_bounded() {
    let cluster = Cluster::new().await;
    cluster.grant("ann", "admin").await;
    let roles = format!("{RBAC}/namespaces/default/roles");
    let many: Vec<String> = (0..20).map(|number| format!("x{number}")).collect();
    let rule = json!({"apiGroups": many, "resources": many, "resourceNames": many, "verbs": many});
    let role = json!({"metadata": {"name": "large"}, "rules": [rule]});

    let message = cluster.refused(&user("ann"), 403, "POST", &roles, Some(&role)).await;
    assert!(message.contains("more than 100000 combinations"), "{message:.200}");
}
