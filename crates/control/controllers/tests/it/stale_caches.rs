//! Controllers that must read an object live before they act on its absence from their cache.

use std::time::Duration;

use controllers::{job, service_account_token};
use serde_json::{Value, json};

use crate::api::{Api, State, key};
use crate::machines::Controllers;

/// Lets the informers list, and then stores an object without telling their watches.
async fn store_unseen(api: &Api, plural: &str, name: &str, uid: &str) {
    tokio::time::sleep(Duration::from_secs(5)).await;
    let object = json!({"metadata": {"namespace": "default", "name": name, "uid": uid}});
    api.state().objects.insert(key(plural, name), object);
}

#[tokio::test(start_paused = true)]
async fn a_pod_keeps_its_finalizer_while_its_job_is_not_cached() {
    let api = Api::new(1);
    let controllers = Controllers::start_some(&api, job::start);
    store_unseen(&api, "jobs", "work", "new").await;
    for uid in ["new", "old"] {
        let owner =
            json!({"apiVersion": "batch/v1", "kind": "Job", "name": "work", "uid": uid, "controller": true});
        let metadata = json!({"name": uid, "ownerReferences": [owner], "finalizers": ["batch.kubernetes.io/job-tracking"]});
        api.state().make("pods", json!({"metadata": metadata}));
    }
    let is_tracked =
        |state: &State, name| state.objects[&key("pods", name)]["metadata"]["finalizers"].is_array();
    api.until("the earlier Job's pod is released", |state| !is_tracked(state, "old")).await;
    assert!(is_tracked(&api.state(), "new"));
    controllers.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_token_outlives_a_cached_earlier_account() {
    let api = Api::new(1);
    api.state().make("serviceaccounts", json!({"metadata": {"name": "robot"}}));
    let controllers = Controllers::start_some(&api, |context, informers| {
        service_account_token::start(context, informers, "PEM", None);
    });
    store_unseen(&api, "serviceaccounts", "robot", "new").await;
    let annotations =
        json!({"kubernetes.io/service-account.name": "robot", "kubernetes.io/service-account.uid": "new"});
    let secret =
        json!({"metadata": {"name": "token", "annotations": annotations}, "data": {"token": "dA=="}});
    api.state().make("secrets", secret);
    let is_filled = |secret: &Value| secret["data"]["ca.crt"].is_string();
    api.until("the Secret is filled", |state| state.of("secrets").any(is_filled)).await;
    controllers.stop().await;
}
