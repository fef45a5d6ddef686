//! Configured chains of authenticators and authorizers, with a webhook that is down.

use std::sync::Arc;

use apiserver::Config;
use apiserver::options::{ApiserverSettings, PROGRAM};
use apiserver::proxy::NoKubelets;
use serde_json::{Value, json};

use super::{Client, Cluster, RBAC, admin, user};

const PODS: &str = "/api/v1/namespaces/default/pods";
const POLICY: &str = r#"{"apiVersion": "abac.authorization.kubernetes.io/v1beta1", "kind": "Policy", "spec": {"user": "ann", "namespace": "*", "resource": "*", "apiGroup": "*"}}"#;

/// `$DOWN` is the kubeconfig of a webhook that refuses connections, and `$POLICY` an ABAC file that allows `ann` everything.
async fn start(args: &str) -> (Cluster, tokio::net::TcpSocket) {
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let server = format!("http://{}", socket.local_addr().expect("an address"));
    let directory = tempfile::tempdir().expect("a directory");
    let mut args = args.to_owned();
    let kubeconfig = json!({"clusters": [{"name": "down", "cluster": {"server": server}}]}).to_string();
    for (name, text) in [("$DOWN", kubeconfig.as_str()), ("$POLICY", POLICY)] {
        let path = directory.path().join(&name[1..]);
        std::fs::write(&path, text).expect("written");
        args = args.replace(name, &path.to_string_lossy());
    }
    let args: Vec<&str> = args.split_whitespace().collect();
    let (settings, _) = PROGRAM.parse_args::<ApiserverSettings>(&args).expect("valid flags");
    let methods = settings.methods(true).expect("valid files");
    (Cluster::with(Config::default(), Arc::new(NoKubelets), methods).await, socket)
}

fn role(verbs: &[&str]) -> Value {
    json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": verbs.join("-")},
        "rules": [{"verbs": verbs, "apiGroups": [""], "resources": ["pods"]}]})
}

#[tokio::test]
async fn webhooks_that_are_down_allow_nothing_and_spare_other_users() {
    let args = "authorization-mode=Webhook,Node,RBAC authorization-webhook-config-file=$DOWN \
                authentication-token-webhook-config-file=$DOWN";
    let (cluster, _socket) = start(args).await;
    assert_eq!(cluster.outside(Some(Client::Scheduler), &[], "GET", PODS, None).await.0, 200);
    assert_eq!(
        cluster.outside(None, &[("authorization", "Bearer other")], "GET", "/version", None).await.0,
        401
    );
    cluster.account("robot").await;
    let path = "/api/v1/namespaces/default/serviceaccounts/robot/token";
    let issued = cluster.must(&admin(), "POST", path, Some(&json!({}))).await;
    let header = format!("Bearer {}", issued["status"]["token"].as_str().expect("a token"));
    assert_eq!(cluster.outside(None, &[("authorization", &header)], "GET", "/api", None).await.0, 200);
    let message = cluster.refused(&user("ann"), 500, "GET", PODS, None).await;
    assert!(message.contains("connection refused"), "{message}");
    // The optional `escalate` check fails, and the rules that she holds decide.
    let manager = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": "manager"},
        "rules": [{"verbs": ["create", "get"], "apiGroups": ["*"], "resources": ["roles", "pods"]}]});
    cluster.must(&admin(), "POST", &format!("{RBAC}/clusterroles"), Some(&manager)).await;
    cluster.grant("cy", "manager").await;
    let roles = format!("{RBAC}/namespaces/default/roles");
    cluster.must(&user("cy"), "POST", &roles, Some(&role(&["get"]))).await;
    let message = cluster.refused(&user("cy"), 403, "POST", &roles, Some(&role(&["delete"]))).await;
    assert!(message.contains("not currently held"), "{message}");
}

#[tokio::test]
async fn every_check_uses_the_configured_chain() {
    let (cluster, _socket) =
        start("authorization-mode=AlwaysDeny,ABAC authorization-policy-file=$POLICY").await;
    cluster.grant("bo", "cluster-admin").await;
    let message = cluster.refused(&user("bo"), 403, "GET", PODS, None).await;
    assert!(message.ends_with("Everything is forbidden.\nNo policy matched."), "RBAC is off: {message}");
    assert_eq!(cluster.outside(Some(Client::Node), &[], "GET", "/api/v1/nodes/a", None).await.0, 403);
    // She holds no RBAC rule, but ABAC allows `escalate`.
    cluster
        .must(&user("ann"), "POST", &format!("{RBAC}/namespaces/default/roles"), Some(&role(&["get"])))
        .await;
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectRulesReview", "spec": {"namespace": "default"}});
    let path = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
    let rules = cluster.must(&user("ann"), "POST", path, Some(&review)).await;
    assert_eq!(
        rules["status"]["resourceRules"],
        json!([{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}])
    );
}
