//! An import is rehearsed from a cold start.

use import::copy::{ClusterCopy, resource_key};
use serde_json::{Value, json};

use super::fixture::*;
use crate::objects::VALIDATING_WEBHOOKS;

fn rehearse(copy: &ClusterCopy) -> String {
    let rehearsal = crate::rehearse_import(copy, &import::plan(copy).expect("a plan"));
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    let concerns = runtime.block_on(rehearsal).expect("it settles");
    Vec::from_iter(concerns.into_iter().map(|concern| concern.problem)).join("\n")
}

#[test]
fn a_pod_that_runs_only_because_it_never_restarted_is_named() {
    let app = with_container(web(2), "envFrom", json!([{"configMapRef": {"name": "settings"}}]));
    let unschedulable = deployment("huge", 1, "100", json!({}));
    let mut copy =
        cluster(&[object("v1", "ConfigMap", "settings", json!({})), app, service("web"), unschedulable]);
    assert_eq!(rehearse(&copy), "");

    copy.objects.0.remove(resource_key("configmaps", "default", "settings").as_str());
    let expected = [
        "Deployment default/web would have 0 of today's 2 ready pods: there is no ConfigMap settings",
        "Service default/web would have no ready endpoint",
    ];
    assert_says(&rehearse(&copy), &expected);
}

#[test]
fn a_webhook_is_named_only_if_it_keeps_its_own_pod_down() {
    let mut copy = cluster(&[web(1), service("web")]);
    let mut rehearse_with = |resources: Value| {
        let rule =
            json!({"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": resources});
        let hook = with(webhook("Validating", "guard"), "webhooks.0.rules", json!([rule]));
        let service = json!({"service": {"namespace": "default", "name": "web", "port": 80}});
        copy.objects
            .insert(VALIDATING_WEBHOOKS, &with(hook, "webhooks.0.clientConfig", service))
            .expect("stored");
        rehearse(&copy)
    };

    assert_eq!(rehearse_with(json!(["*"])), "");
    assert_says(
        &rehearse_with(json!(["pods/status"])),
        &["ValidatingWebhookConfiguration guard would refuse requests"],
    );
}
