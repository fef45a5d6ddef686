//! What is outside the copy keeps a forecast from being safe only where it takes part.

use import::copy::Unread;
use serde_json::json;

use super::fixture::*;
use crate::{Change, Options};

#[test]
fn a_webhook_counts_only_if_it_matches_and_is_not_trusted() {
    let webhook = json!({
        "name": "inject.example.com", "clientConfig": {"url": "https://127.0.0.1:1"}, "sideEffects": "None",
        "admissionReviewVersions": ["v1"], "objectSelector": {"matchLabels": {"app": "web"}},
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}],
    });
    let mesh = object(
        "admissionregistration.k8s.io/v1",
        "MutatingWebhookConfiguration",
        "mesh",
        json!({"webhooks": [webhook]}),
    );
    let copy = cluster(&[web(1), mesh]);

    expect(&copy, drain("a"), &["Cannot tell", "The webhook inject.example.com may"]);
    expect(&copy, apply(&[deployment("other", 1, "1", json!({}))]), &["Safe"]);
    let trusting = Options { trusted_webhooks: vec!["mesh".to_owned()], ..Options::default() };
    assert_says(&report_with(&copy, &drain("a"), trusting, 1), &["Safe", "admit requests unchanged: mesh"]);
}

#[test]
fn other_schedulers_provisioners_and_autoscalers_leave_the_outcome_open() {
    let scaled = json!({"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}, "maxReplicas": 9});
    let copy = cluster(&[
        web(1),
        object("autoscaling/v2", "HorizontalPodAutoscaler", "web", json!({"spec": scaled})),
        object("v1", "ConfigMap", "cluster-autoscaler-status", json!({})),
    ]);

    let batch = deployment("batch", 1, "1", json!({"schedulerName": "volcano"}));
    expect(&copy, apply(&[batch, service("batch")]), &["Cannot tell", "the scheduler volcano"]);
    expect(
        &copy,
        apply(&database("disks.example.com")),
        &["Cannot tell", "a new volume from disks.example.com"],
    );
    expect(
        &copy,
        apply(&[deployment("huge", 1, "8", json!({}))]),
        &["Cannot tell", "autoscaler cluster-autoscaler"],
    );
    expect(
        &copy,
        Change::Scale(target("deploy", "web"), 2),
        &["Cannot tell", "HorizontalPodAutoscaler default/web"],
    );
    expect(&copy, drain("a"), &["Safe"]);
}

#[test]
fn operators_are_not_simulated_and_their_servers_not_called() {
    let version = |name, is_stored| json!({"name": name, "served": true, "storage": is_stored, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let converter =
        json!({"conversionReviewVersions": ["v1"], "clientConfig": {"url": "https://127.0.0.1:1"}});
    let crd = json!({"spec": {
        "group": "example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [version("v1", true), version("v2", false)], "conversion": {"strategy": "Webhook", "webhook": converter},
    }});
    let crd = object("apiextensions.k8s.io/v1", "CustomResourceDefinition", "widgets.example.com", crd);
    let served = json!({"spec": {
        "group": "extra.example.com", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1,
        "service": {"namespace": "default", "name": "web", "port": 80}, "insecureSkipTLSVerify": true,
    }});
    let served = object("apiregistration.k8s.io/v1", "APIService", "v1.extra.example.com", served);

    let mut copy = cluster(&[web(1), service("web"), served]);
    let widget = object("example.com/v2", "Widget", "one", json!({}));
    expect(&copy, apply(&[crd, widget]), &["Cannot tell", "the operator of Widget default/one"]);

    edit(&mut copy, "services", |service| service["metadata"]["finalizers"] = json!(["example.com/dns"]));
    expect(&copy, Change::Delete(target("svc", "web")), &["Cannot tell", "the finalizer example.com/dns"]);

    let owner = json!({"apiVersion": "example.com/v1", "kind": "Widget", "name": "one", "uid": "1", "controller": true});
    edit(&mut copy, "pods", |pod| pod["metadata"]["ownerReferences"] = json!([owner]));
    let report = report_with(&copy, &drain("a"), Options::default(), 1);
    assert!(report.contains("Only the operator of Widget default/one"), "{report}");
}

#[test]
fn unread_resources_count_if_they_could_decide() {
    let mut copy = cluster(&[web(1)]);
    let forbid = |resource: &str| Unread { resource: resource.to_owned(), reason: "forbidden".to_owned() };

    copy.unread = vec![forbid("secrets"), forbid("roles.rbac.authorization.k8s.io")];
    expect(&copy, drain("a"), &["Safe", "secrets, roles"]);
    copy.unread.push(forbid("poddisruptionbudgets.policy"));
    expect(&copy, drain("a"), &["Cannot tell", "poddisruptionbudgets"]);
}

#[test]
fn dropped_fields_that_stay_in_the_copy_leave_the_outcome_open() {
    let admission = "admissionregistration.k8s.io/v1";
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["UPDATE"], "resources": ["configmaps"]});
    let policy = json!({"spec": {
        "matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "'team' in object.data"}],
    }});
    let binding = json!({"spec": {"policyName": "teams", "validationActions": ["Deny"]}});
    let settings = |data| object("v1", "ConfigMap", "settings", json!({"data": data}));
    let mut copy = cluster(&[
        settings(json!({"dropped": "1"})),
        object(admission, "ValidatingAdmissionPolicy", "teams", policy),
        object(admission, "ValidatingAdmissionPolicyBinding", "teams", binding),
    ]);
    edit(&mut copy, "configmaps", |map| {
        if map["metadata"]["name"] == "settings" {
            map["metadata"]["managedFields"][0]["manager"] = "helm".into();
        }
    });

    let release = apply(&[settings(json!({"team": "shop"}))]);
    expect(&copy, release, &["Cannot tell", "drops from ConfigMap default/settings stay in the copy"]);
}
