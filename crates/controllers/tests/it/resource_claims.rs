//! The resource claim controller against lagging watches and lost responses.

use controllers::resource_claim;
use pod_rules::resource_claims::FINALIZER;
use serde_json::{Value, json};

use crate::api::{Api, State};
use crate::machines::Controllers;

fn key(plural: &str, name: &str) -> (String, String, String) {
    (plural.to_owned(), "default".to_owned(), name.to_owned())
}

fn get<'a>(state: &'a State, plural: &str, name: &str) -> &'a Value {
    &state.objects[&key(plural, name)]
}

fn edit(api: &Api, plural: &str, name: &str, change: impl FnOnce(&mut Value)) {
    let mut object = get(&api.state(), plural, name).clone();
    change(&mut object);
    api.state().put(&key(plural, name), object);
}

#[tokio::test(start_paused = true)]
async fn a_pod_gets_exactly_one_claim_from_its_template_and_loses_it_when_done() {
    for seed in 1..=10 {
        let api = Api::new(seed);
        api.state().check = Some(Box::new(|state| assert!(state.of("resourceclaims").count() <= 1)));
        let controllers = Controllers::start_some(&api, resource_claim::start);
        let spec = json!({"resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "t"}]});
        api.state().make("pods", json!({"metadata": {"name": "p"}, "spec": spec}));
        let is_reported = |event: &Value| event["reason"] == "FailedResourceClaimCreation";
        api.until("the missing template is reported", |state| state.of("events").any(is_reported)).await;

        api.state().faults = 2;
        let devices = json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "c"}}]}});
        let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": devices});
        api.state().make("resourceclaimtemplates", json!({"metadata": {"name": "t"}, "spec": template}));
        let status = |state: &State| get(state, "pods", "p")["status"]["resourceClaimStatuses"][0].clone();
        api.until("the pod's status names a claim", |state| status(state)["name"] == "gpu").await;
        let name = status(&api.state())["resourceClaimName"].as_str().unwrap().to_owned();
        let claim = get(&api.state(), "resourceclaims", &name).clone();
        assert_eq!((&claim["spec"], &claim["metadata"]["labels"]["a"]), (&devices, &json!("b")));
        assert_eq!(claim["metadata"]["annotations"]["resource.kubernetes.io/pod-claim-name"], "gpu");
        assert_eq!(claim["metadata"]["ownerReferences"][0]["name"], "p");

        edit(&api, "pods", "p", |pod| pod["status"]["phase"] = json!("Succeeded"));
        api.until("the claim is deleted", |state| state.of("resourceclaims").count() == 0).await;
        controllers.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_shared_claim_is_deallocated_after_its_last_pod() {
    for seed in 1..=5 {
        let api = Api::new(seed);
        let controllers = Controllers::start_some(&api, resource_claim::start);
        let metadata = json!({"name": "shared", "finalizers": [FINALIZER]});
        api.state()
            .make("resourceclaims", json!({"metadata": metadata, "spec": {}, "status": {"allocation": {}}}));
        for name in ["a", "b"] {
            let spec =
                json!({"nodeName": "n", "resourceClaims": [{"name": "gpu", "resourceClaimName": "shared"}]});
            api.state().make("pods", json!({"metadata": {"name": name}, "spec": spec}));
        }
        let claim = |state: &State| get(state, "resourceclaims", "shared").clone();
        let consumers = |state: &State| claim(state)["status"]["reservedFor"].as_array().map_or(0, Vec::len);
        api.until("pods that bypassed the scheduler are consumers", |state| consumers(state) == 2).await;

        api.state().drop_object(&key("pods", "a"));
        api.until("one consumer is left", |state| consumers(state) == 1).await;
        assert_eq!(claim(&api.state())["status"]["reservedFor"][0]["name"], "b");
        assert_eq!(claim(&api.state())["status"]["allocation"], json!({}));

        edit(&api, "pods", "b", |pod| pod["status"] = json!({"phase": "Failed"}));
        api.until("the finalizer is removed", |state| claim(state)["metadata"]["finalizers"] == json!([]))
            .await;
        assert_eq!(claim(&api.state())["status"], json!({}));
        controllers.stop().await;
    }
}
