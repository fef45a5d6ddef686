//! The resource claim and device taint eviction controllers against lagging watches and lost responses.

use controllers::{device_taint_eviction, resource_claim};
use pod_rules::resource_claims::FINALIZER;
use serde_json::{Value, json};

use crate::api::{Api, State, key};
use crate::machines::Controllers;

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

#[tokio::test(start_paused = true)]
async fn no_execute_taints_evict_pods_when_their_tolerations_end() {
    let api = Api::new(1);
    let limited = json!([{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300}]);
    let pods = [
        ("by-rule", json!([])),
        ("by-slice", json!([])),
        ("later", limited),
        ("never", json!([{"operator": "Exists"}])),
    ];
    for (name, tolerations) in &pods {
        let spec = json!({"nodeName": "n", "resourceClaims": [{"name": "gpu", "resourceClaimName": name}]});
        api.state().make("pods", json!({"metadata": {"name": name}, "spec": spec}));
        let consumer = json!({"resource": "pods", "name": name, "uid": get(&api.state(), "pods", name)["metadata"]["uid"]});
        let pool = if *name == "by-slice" { "other" } else { "p" };
        let result =
            json!({"request": "r", "driver": "d", "pool": pool, "device": name, "tolerations": tolerations});
        let status = json!({"allocation": {"devices": {"results": [result]}}, "reservedFor": [consumer]});
        api.state().make("resourceclaims", json!({"metadata": {"name": name}, "status": status}));
    }
    let controllers = Controllers::start_some(&api, device_taint_eviction::start);
    let global = |plural: &str| (plural.to_owned(), String::new(), "x".to_owned());
    let put = |plural: &str, generation: i64, spec: Value| {
        api.state().put(
            &global(plural),
            json!({"metadata": {"name": "x", "uid": "x", "generation": generation}, "spec": spec}),
        );
    };
    let taint = |effect: &str| json!({"key": "k", "effect": effect, "timeAdded": "2026-03-01T12:00:00Z"});
    let condition =
        |state: &State| state.objects[&global("devicetaintrules")]["status"]["conditions"][0].clone();
    let evicted = |state: &State| {
        let terminating = state.of("pods").filter(|pod| pod["metadata"]["deletionTimestamp"].is_string());
        terminating.map(|pod| pod["metadata"]["name"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
    };

    put("devicetaintrules", 1, json!({"deviceSelector": {"pool": "p"}, "taint": taint("None")}));
    api.until("a dry run", |state| {
        condition(state)["message"] == "With the effect NoExecute, 2 pod(s) would be evicted."
    })
    .await;
    let devices = json!([{"name": "by-slice", "taints": [taint("NoExecute")]}]);
    put("resourceslices", 1, json!({"driver": "d", "pool": {"name": "other"}, "devices": devices}));
    api.until("the slice evicts", |state| evicted(state) == "by-slice").await;
    put("devicetaintrules", 2, json!({"deviceSelector": {"pool": "p"}, "taint": taint("NoExecute")}));
    api.until("the rule evicts", |state| {
        evicted(state) == "by-rule by-slice" && condition(state)["status"] == "True"
    })
    .await;
    api.until("the rule is done", |state| condition(state)["status"] == "False").await;
    assert_eq!(evicted(&api.state()), "by-rule by-slice later");
    assert_eq!(
        get(&api.state(), "pods", "later")["status"]["conditions"][0]["reason"],
        "DeletionByDeviceTaintManager"
    );
    controllers.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_cannot_be_deleted_keeps_no_other_on_a_tainted_device() {
    let api = Api::new(1);
    api.state().protected = Some("a");
    let consumers = ["a", "b"].map(|name| {
        let spec =
            json!({"nodeName": "n", "resourceClaims": [{"name": "gpu", "resourceClaimName": "shared"}]});
        api.state().make("pods", json!({"metadata": {"name": name}, "spec": spec}));
        json!({"resource": "pods", "name": name, "uid": get(&api.state(), "pods", name)["metadata"]["uid"]})
    });
    let result = json!({"request": "r", "driver": "d", "pool": "p", "device": "gpu"});
    let status = json!({"allocation": {"devices": {"results": [result]}}, "reservedFor": consumers});
    api.state().make("resourceclaims", json!({"metadata": {"name": "shared"}, "status": status}));
    let taint = json!({"key": "k", "effect": "NoExecute", "timeAdded": "2026-03-01T12:00:00Z"});
    let spec = json!({"driver": "d", "pool": {"name": "p"}, "devices": [{"name": "gpu", "taints": [taint]}]});
    api.state().make("resourceslices", json!({"metadata": {"name": "s"}, "spec": spec}));
    let controllers = Controllers::start_some(&api, device_taint_eviction::start);
    let is_terminating =
        |state: &State, name| get(state, "pods", name)["metadata"]["deletionTimestamp"].is_string();
    api.until("the other is evicted", |state| is_terminating(state, "b")).await;
    assert!(!is_terminating(&api.state(), "a"));
    controllers.stop().await;
}
