//! Tests of the flags, the configuration file, ABAC and the webhook, against a scripted server.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::json;

use super::{AbacPolicy, Attributes, Mode, WebhookDecision};
use crate::AuthConfig;
use crate::authn::Anonymous;
use crate::test_server::{HANG, TestServer, skip};

const FILE: &str = "--authorization-config=$DIR/config";
const CONFIG: &str = "apiVersion: apiserver.config.k8s.io/v1
kind: AuthorizationConfiguration
authorizers:
- type: Webhook
  name: hook
  webhook:
    timeout: 30s
    subjectAccessReviewVersion: v1
    matchConditionSubjectAccessReviewVersion: v1
    failurePolicy: Deny
    connectionInfo: {type: KubeConfigFile, kubeConfigFile: '$DIR/kubeconfig'}
    matchConditions:
    - expression: request.resourceAttributes.namespace == 'prod'
    - expression: request.user != 'exempt'
- {type: RBAC, name: rbac}
";

fn get_pod(name: &str) -> Attributes<'_> {
    static NO_EXTRA: BTreeMap<String, Vec<String>> = BTreeMap::new();
    Attributes {
        user: "ann",
        uid: "",
        groups: &[],
        extra: &NO_EXTRA,
        verb: "get",
        path: None,
        group: "",
        version: "v1",
        resource: "pods",
        subresource: "",
        namespace: "prod",
        name,
        field_selector: "",
        label_selector: "",
    }
}

async fn decide(sign_in: &AuthConfig, request: Attributes<'_>) -> WebhookDecision {
    let links = sign_in.authorizers.links();
    let Mode::Webhook(webhook) = &links[0].mode else { panic!("the first authorizer is not a webhook") };
    webhook.authorize(request).await
}

fn names(sign_in: &AuthConfig) -> String {
    sign_in.authorizers.links().iter().map(|link| link.name.as_str()).collect::<Vec<_>>().join(",")
}

#[tokio::test]
async fn flags_are_validated() {
    let server = TestServer::start().await;
    assert_eq!(names(&server.load("").expect("valid")), "node,rbac");
    let open = server.load("--authorization-mode=RBAC,AlwaysAllow").expect("valid");
    assert_eq!(
        (names(&open).as_str(), &open.authentication.anonymous),
        ("rbac,alwaysallow", &Anonymous::Disabled)
    );
    server.write("empty", "");
    server.write("open", "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\nanonymous: {enabled: true}");
    for (flags, message) in [
        ("--authorization-mode=rbac", "\"rbac\" is not a valid mode"),
        ("--authorization-mode=RBAC,RBAC", "more than once"),
        ("--authorization-mode=Webhook", "config file not passed"),
        ("--authorization-mode=ABAC", "policy file not passed"),
        ("--authorization-policy-file=$DIR/empty", "without mode ABAC"),
        ("--authorization-webhook-config-file=$DIR/kubeconfig", "without mode Webhook"),
        ("--authorization-config=$DIR/empty --authorization-mode=RBAC", "can not be specified"),
        ("--authentication-config=$DIR/open --oidc-client-id=a", "mutually exclusive"),
        ("--authentication-config=$DIR/open --anonymous-auth=false", "flag cannot be set"),
        ("--authentication-config=$DIR/open --authorization-mode=AlwaysAllow", "needs conditions"),
        ("--oidc-issuer-url=https://a", "must be specified together"),
        ("--oidc-issuer-url=https://a --oidc-client-id=a --oidc-ca-file=$DIR/empty", "the file is empty"),
        ("--oidc-signing-algs=HS256", "possible values"),
        ("--token-auth-file=$DIR/absent", "cannot read the file"),
    ] {
        let error = server.load(flags).expect_err(flags);
        assert!(error.contains(message), "{flags}: {error}");
    }
}

#[tokio::test]
async fn the_file_is_validated_and_reloaded() {
    let server = TestServer::start().await;
    for (old, new, message) in [
        ("30s", "31s", r#"line 7: authorizers[0].timeout: Invalid value: "31s": must be > 0s and <= 30s"#),
        ("Deny", "Allow", r#"line 10: authorizers[0].failurePolicy: Unsupported value: "Allow""#),
        ("'$DIR/", "'", "must be an absolute path"),
        ("request.user ", "request.username ", "undefined field 'username'"),
        ("name: rbac", "name: roles", "expected name rbac for authorizer RBAC instead of roles"),
        ("type: RBAC", "type: Webhook", "line 15: authorizers[1].webhook: Required value"),
        ("timeout", "timeOut", "unknown field"),
    ] {
        server.write("config", &CONFIG.replace(old, new));
        let error = server.load(FILE).expect_err(message);
        assert!(error.contains(message), "{new}: {error}");
    }
    server.write("config", CONFIG);
    let sign_in = server.load(FILE).expect("valid");
    for (text, expected) in [
        (CONFIG.replace("- {type: RBAC, name: rbac}", ""), "hook,rbac"),
        (format!("{CONFIG}- {{type: AlwaysAllow, name: alwaysallow}}"), "hook,rbac"),
        (CONFIG.replace("name: hook", "name: other"), "other,rbac"),
    ] {
        server.write("config", &text);
        skip(Duration::from_secs(1)).await;
        assert_eq!(names(&sign_in), expected);
    }
}

#[tokio::test]
async fn reviews_are_sent_and_cached() {
    let server = TestServer::start().await;
    let sign_in = server
        .load("--authorization-mode=Webhook --authorization-webhook-config-file=$DIR/kubeconfig")
        .expect("valid");
    server.respond("/hook", 200, json!({"status": {"allowed": true}}));
    let groups = ["dev".to_owned()];
    let list = Attributes {
        groups: &groups,
        verb: "list",
        field_selector: "a!=b",
        label_selector: "c",
        ..get_pod("")
    };
    assert!(decide(&sign_in, list).await.allowed);
    let attributes = json!({
        "namespace": "prod", "verb": "list", "version": "v1", "resource": "pods",
        "fieldSelector": {"requirements": [{"key": "a", "operator": "NotIn", "values": ["b"]}]},
        "labelSelector": {"requirements": [{"key": "c", "operator": "Exists"}]},
    });
    assert_eq!(
        server.requests("/hook")[0]["spec"],
        json!({"user": "ann", "group": ["dev"], "resourceAttributes": attributes})
    );
    server.respond("/hook", 200, json!({"status": {"denied": true, "reason": "no"}}));
    assert_eq!(
        decide(&sign_in, get_pod("a")).await,
        WebhookDecision { denied: true, reason: "no".to_owned(), ..WebhookDecision::default() }
    );
    skip(Duration::from_secs(30)).await;
    assert!(decide(&sign_in, list).await.allowed, "cached for five minutes");
    server.respond("/hook", 200, json!({"status": {"allowed": true, "denied": true}}));
    let both = decide(&sign_in, get_pod("a")).await;
    assert!(both.denied && !both.allowed && both.error.is_some(), "{both:?}");
    server.respond("/hook", 500, "");
    server.requests("/hook");
    let failed = decide(&sign_in, get_pod("b")).await;
    assert!(!failed.denied && !failed.allowed && failed.error.is_some(), "{failed:?}");
    assert!(server.requests("/hook").len() > 1, "retried");
}

#[tokio::test]
async fn conditions_and_the_failure_policy_apply() {
    let server = TestServer::start().await;
    server.write("config", &CONFIG.replace("30s", "200ms"));
    server.respond("/hook", HANG, "");
    let sign_in = server.load(FILE).expect("valid");
    let path = Attributes { path: Some("/version"), ..get_pod("") };
    for skipped in [Attributes { namespace: "test", ..get_pod("a") }, Attributes { user: "exempt", ..path }] {
        assert_eq!(decide(&sign_in, skipped).await, WebhookDecision::default());
    }
    for (request, message) in
        [(path, "no such key: resourceAttributes"), (get_pod("a"), "context deadline exceeded")]
    {
        let decision = decide(&sign_in, request).await;
        assert!(
            decision.denied && decision.error.as_ref().is_some_and(|error| error.contains(message)),
            "{decision:?}"
        );
    }
    let pods: Vec<String> = (0..20).map(|number| number.to_string()).collect();
    let decisions = futures::future::join_all(pods.iter().map(|name| decide(&sign_in, get_pod(name)))).await;
    let immediate = decisions
        .iter()
        .filter(|decision| decision.error.as_deref() == Some("the webhook is not responding"));
    assert!(immediate.count() >= 10 && decisions.iter().all(|decision| decision.denied), "{decisions:?}");
}

#[test]
fn abac_policies() {
    let line = |spec: &str| {
        format!(
            r#"{{"apiVersion": "abac.authorization.kubernetes.io/v1beta1", "kind": "Policy", "spec": {spec}}}"#
        )
    };
    let reader = line(r#"{"user": "ann", "namespace": "prod", "resource": "pods", "readonly": true}"#);
    let paths = line(r#"{"user": "*", "nonResourcePath": "/api/*"}"#);
    let policy = AbacPolicy::parse(&format!(
        "# comment\n{reader}\n\n{paths}\n{}",
        line(r#"{"nonResourcePath": "*"}"#)
    ))
    .expect("valid");
    let pod = get_pod("a");
    let groups = ["system:authenticated".to_owned()];
    for (request, allowed) in [
        (pod, true),
        (Attributes { verb: "delete", ..pod }, false),
        (Attributes { user: "bo", ..pod }, false),
        (Attributes { group: "apps", ..pod }, false),
        (Attributes { path: Some("/api/v1"), ..pod }, false),
        (Attributes { path: Some("/api/v1"), groups: &groups, ..pod }, true),
    ] {
        assert_eq!(policy.allows(&request), allowed, "{request:?}");
    }
    assert_eq!(
        policy.rules("ann", &[], "prod"),
        [json!({"verbs": ["get", "list", "watch"], "apiGroups": [""], "resources": ["pods"]})]
    );
    for invalid in [reader.replace("readonly", "readOnly"), r#"{"user": "ann"}"#.to_owned(), "{".to_owned()] {
        assert!(
            AbacPolicy::parse(&format!("\n{invalid}"))
                .is_err_and(|error| format!("{error:#}").starts_with("line 2: ")),
            "{invalid}"
        );
    }
}
