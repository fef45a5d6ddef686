//! The legacy token cleaner over several days.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use controllers::{Tuning, legacy_token_cleaner};
use serde_json::{Value, json};

use crate::api::{Api, State, key};
use crate::machines::Controllers;

const DAY: Duration = Duration::from_secs(24 * 3600);

fn token_secret(name: &str, issuer: &str) -> Value {
    let token = format!("header.{}.signature", URL_SAFE_NO_PAD.encode(json!({"iss": issuer}).to_string()));
    let metadata = json!({
        "namespace": "default", "name": name, "creationTimestamp": "2020-01-01T00:00:00Z",
        "annotations": {"kubernetes.io/service-account.name": "robot"},
    });
    json!({"metadata": metadata, "data": {"token": STANDARD.encode(token)}})
}

/// The names of the Secrets, with a `!` behind those that are invalid.
fn secrets(state: &State) -> String {
    let describe = |secret: &Value| {
        let metadata = &secret["metadata"];
        let is_invalid = metadata["labels"]["kubernetes.io/legacy-token-invalid-since"].is_string();
        format!("{}{}", metadata["name"].as_str().expect("a name"), if is_invalid { "!" } else { "" })
    };
    state.of("secrets").map(describe).collect::<Vec<_>>().join(" ")
}

#[tokio::test(start_paused = true)]
async fn only_a_token_that_is_known_to_be_unused_is_cleaned_up() {
    let api = Api::new(1);
    let legacy = "kubernetes/serviceaccount";
    let tokens = [("bound", "https://kubernetes.default.svc"), ("mounted", legacy), ("unused", legacy)];
    for (name, issuer) in tokens {
        api.state().put(&key("secrets", name), token_secret(name, issuer));
    }
    let references = tokens.map(|(name, _)| json!({"name": name}));
    api.state().make("serviceaccounts", json!({"metadata": {"name": "robot"}, "secrets": references}));
    let spec = json!({"volumes": [{"name": "v", "secret": {"secretName": "mounted"}}]});
    api.state().make("pods", json!({"metadata": {"name": "p"}, "spec": spec}));
    let name = "kube-apiserver-legacy-service-account-token-tracking";
    let tracking =
        json!({"metadata": {"namespace": "kube-system", "name": name}, "data": {"since": "2026-03-01"}});
    api.state().put(&("configmaps".to_owned(), "kube-system".to_owned(), name.to_owned()), tracking);
    let controllers = Controllers::start_some(&api, |context, informers| {
        let tuning = Tuning { legacy_token_clean_up: Duration::from_secs(3600), ..Tuning::default() };
        legacy_token_cleaner::start(context, informers, &tuning);
    });

    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(secrets(&api.state()), "bound mounted unused", "tracking began today");
    tokio::time::sleep(DAY).await;
    assert_eq!(secrets(&api.state()), "bound mounted unused!");
    tokio::time::sleep(DAY).await;
    assert_eq!(secrets(&api.state()), "bound mounted");
    controllers.stop().await;
}
