//! The loop against an API, on paused time.

use api_client::Context;
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use serde_json::{Value, json};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::api::{Api, State};
use crate::world::{sized, with};
use crate::{node, pod, requesting};

pub struct Running {
    tasks: TaskTracker,
    shutdown: CancellationToken,
}

impl Running {
    pub fn start(api: &Api) -> Running {
        let running = Running { tasks: TaskTracker::new(), shutdown: CancellationToken::new() };
        let context = Context {
            client: api.client(),
            clock: Clock::simulated("2026-01-01T00:00:00Z".parse().expect("a time")),
            entropy: Entropy::seeded(1),
            tasks: running.tasks.clone(),
            shutdown: running.shutdown.clone(),
        };
        running.tasks.spawn(scheduler::run(context, scheduler::Settings::default()));
        running
    }

    pub async fn stop(self) {
        self.shutdown.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

pub fn put_node(api: &Api, name: &str, over: &Value) {
    api.put("nodes", name, serde_json::to_value(&*node(name, over)).expect("JSON"));
}

pub fn put_pod(api: &Api, name: &str, over: &Value) {
    api.put("pods", name, serde_json::to_value(pod(name, over).serializable()).expect("JSON"));
}

pub fn on<'a>(state: &'a State, pod: &str) -> &'a str {
    state.pods[pod]["spec"]["nodeName"].as_str().unwrap_or("")
}

pub fn condition<'a>(state: &'a State, pod: &str, field: &str) -> &'a str {
    state.pods[pod]["status"]["conditions"][0][field].as_str().unwrap_or("")
}

#[tokio::test(start_paused = true)]
async fn pods_are_bound_or_report_why_they_are_unschedulable() {
    let api = Api::default();
    let running = Running::start(&api);
    put_node(&api, "n", &json!({}));
    put_pod(&api, "fits", &requesting(json!({"cpu": "3"})));
    api.until("bound", |state| on(state, "fits") == "n").await;
    put_pod(&api, "waits", &requesting(json!({"cpu": "2"})));
    api.until("refused", |state| condition(state, "waits", "reason") == "Unschedulable").await;
    let expected = "0/1 nodes are available: 1 Insufficient cpu. no new claims to deallocate, preemption: \
                    0/1 nodes are available: 1 No preemption victims found for incoming pod.";
    assert_eq!(condition(&api.state(), "waits", "message"), expected);
    assert_eq!(condition(&api.state(), "waits", "status"), "False");
    api.until("told", |state| state.events.len() == 2).await;
    assert_eq!(
        api.state().events,
        [
            ("Scheduled".to_owned(), "Successfully assigned default/fits to n".to_owned()),
            ("FailedScheduling".to_owned(), expected.to_owned()),
        ]
    );
    let freed = Instant::now();
    api.state().delete_pod("fits");
    api.until("bound", |state| on(state, "waits") == "n").await;
    assert!(freed.elapsed().as_millis() < 100, "woken by the pod that went, after {:?}", freed.elapsed());
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_binding_is_reported_and_retried() {
    let api = Api::default();
    api.state().broken = 2;
    put_node(&api, "n", &json!({}));
    put_pod(&api, "p", &json!({}));
    let running = Running::start(&api);
    api.until("reported", |state| condition(state, "p", "reason") == "SchedulerError").await;
    let expected = "binding rejected: running Bind plugin \"DefaultBinder\": the disk is full";
    assert_eq!(condition(&api.state(), "p", "message"), expected);
    let start = Instant::now();
    api.until("bound", |state| on(state, "p") == "n").await;
    assert_eq!(start.elapsed().as_secs(), 3, "one second, then two");
    assert_eq!(api.state().bindings, 3);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_scheduler_takes_over_where_the_last_one_was_cut_off() {
    let api = Api::default();
    put_node(&api, "a", &json!({}));
    put_node(&api, "b", &json!({}));
    for name in ["p0", "p1", "p2"] {
        put_pod(&api, name, &requesting(json!({"cpu": "3"})));
    }
    let running = Running::start(&api);
    api.until("two are bound", |state| {
        state.pods.values().filter(|pod| !pod["spec"]["nodeName"].is_null()).count() == 2
    })
    .await;
    running.stop().await;
    let running = Running::start(&api);
    put_node(&api, "c", &json!({}));
    api.until("all are bound", |state| state.pods.values().all(|pod| !pod["spec"]["nodeName"].is_null()))
        .await;
    let nodes: std::collections::BTreeSet<String> =
        ["p0", "p1", "p2"].map(|name| on(&api.state(), name).to_owned()).into();
    assert_eq!(nodes.len(), 3, "one on each: {nodes:?}");
    assert_eq!(api.state().bindings, 3);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn many_pods_at_once_fill_nodes_without_overcommitting() {
    let api = Api::default();
    for number in 0..20 {
        put_node(&api, &format!("n{number}"), &json!({}));
    }
    for number in 0..210 {
        put_pod(&api, &format!("p{number}"), &requesting(json!({"cpu": "400m"})));
    }
    let running = Running::start(&api);
    let bound = |state: &State| state.pods.values().filter(|pod| !pod["spec"]["nodeName"].is_null()).count();
    api.until("200 are bound", |state| bound(state) == 200).await;
    let refused = |state: &State| {
        state
            .pods
            .keys()
            .filter(|name| condition(state, name, "message").contains("20 Too many pods"))
            .count()
    };
    api.until("the rest is refused", |state| refused(state) == 10).await;
    let mut count = std::collections::BTreeMap::<String, usize>::new();
    for pod in api.state().pods.values() {
        *count.entry(pod["spec"]["nodeName"].as_str().unwrap_or("").to_owned()).or_default() += 1;
    }
    assert!(count.values().all(|pods| *pods == 10) && count.len() == 21, "{count:?}");
    running.stop().await;
}

/// A node with one device.
fn put_node_with_device(api: &Api, name: &str) {
    put_node(api, name, &json!({}));
    let pool = json!({"name": name, "generation": 1, "resourceSliceCount": 1});
    let spec = json!({"driver": "d", "nodeName": name, "pool": pool, "devices": [{"name": "d0"}]});
    api.put("resourceslices", name, json!({"metadata": {"name": name}, "spec": spec}));
    api.put("deviceclasses", "any", json!({"metadata": {"name": "any"}, "spec": {}}));
}

fn put_claim(api: &Api, name: &str, status: &Value) {
    let spec = json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "any"}}]}});
    let metadata = json!({"name": name, "namespace": "default", "uid": name});
    api.put("resourceclaims", name, json!({"metadata": metadata, "spec": spec, "status": status}));
}

fn using(claim: &str) -> Value {
    json!({"spec": {"resourceClaims": [{"name": "c", "resourceClaimName": claim}]}})
}

#[tokio::test(start_paused = true)]
async fn a_device_is_allocated_once_although_writes_and_responses_are_lost() {
    for lost in [vec![], vec![true], vec![false], vec![true, false, false]] {
        let api = Api::default();
        api.state().lost_claim_writes = lost;
        put_node_with_device(&api, "n");
        for claim in ["first", "second"] {
            put_claim(&api, claim, &json!({}));
        }
        let running = Running::start(&api);
        let sharing = ["a0", "a1", "a2", "a3", "a4", "a5", "a6", "a7"];
        sharing.iter().for_each(|name| put_pod(&api, name, &using("first")));
        put_pod(&api, "b", &using("second"));
        api.until("bound", |state| sharing.iter().all(|name| on(state, name) == "n")).await;
        api.until("refused", |state| condition(state, "b", "message").contains("cannot allocate all claims"))
            .await;
        running.stop().await;
        let state = api.state();
        let first = state.claim("first");
        assert_eq!(first["metadata"]["finalizers"], json!(["resource.kubernetes.io/delete-protection"]));
        assert_eq!(first["status"]["reservedFor"].as_array().map(Vec::len), Some(sharing.len()));
        assert_eq!((on(&state, "b"), &state.claim("second")["status"]), ("", &json!({})));
    }
}

#[tokio::test(start_paused = true)]
async fn an_unused_claim_on_an_unusable_node_is_allocated_again() {
    let api = Api::default();
    put_node_with_device(&api, "n");
    let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["gone"]}]});
    put_claim(&api, "c", &json!({"allocation": {"nodeSelector": {"nodeSelectorTerms": [term]}}}));
    put_pod(&api, "p", &using("c"));
    let running = Running::start(&api);
    api.until("bound", |state| on(state, "p") == "n").await;
    assert_eq!(api.state().claim("c")["status"]["allocation"]["devices"]["results"][0]["pool"], "n");
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_bound_when_its_binding_conditions_are_met() {
    let api = Api::default();
    put_node_with_device(&api, "n");
    let mut slice = api.state().objects[&("resourceslices", "n".to_owned())].clone();
    slice["spec"]["devices"] =
        json!([{"name": "d0", "bindingConditions": ["Ready"], "bindingFailureConditions": ["Failed"]}]);
    api.put("resourceslices", "n", slice);
    let rule = |effect: &str| json!({"metadata": {"name": "r"}, "spec": {"deviceSelector": {"driver": "d"}, "taint": {"key": "k", "effect": effect}}});
    api.put("devicetaintrules", "r", rule("NoSchedule"));
    put_claim(&api, "c", &json!({}));
    put_pod(&api, "p", &using("c"));
    let running = Running::start(&api);
    api.until("the rule applies", |state| {
        condition(state, "p", "message").contains("cannot allocate all claims")
    })
    .await;
    api.put("devicetaintrules", "r", rule("None"));
    let report = async |kind: &str| {
        let is_new = |status: &Value| status["allocation"].is_object() && status["devices"].is_null();
        api.until("allocated", |state| is_new(&state.claim("c")["status"])).await;
        tokio::time::sleep(std::time::Duration::from_secs(60)).await;
        assert_eq!(on(&api.state(), "p"), "");
        let mut claim = api.state().claim("c").clone();
        let conditions = json!([{"type": kind, "status": "True", "reason": "Driver", "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
        claim["status"]["devices"] =
            json!([{"driver": "d", "pool": "n", "device": "d0", "conditions": conditions}]);
        api.put("resourceclaims", "c", claim);
    };
    report("Failed").await;
    api.until("reported", |state| {
        condition(state, "p", "message").contains("claim c binding failed: reason=Driver")
    })
    .await;
    tokio::time::sleep(std::time::Duration::from_secs(600)).await;
    api.until("timed out", |state| condition(state, "p", "message").contains("claim c binding timeout"))
        .await;
    report("Ready").await;
    api.until("bound", |state| on(state, "p") == "n").await;
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_not_bound_if_its_volume_is_provisioned_out_of_reach_or_its_node_is_deleted() {
    let claim = |annotations: Value, volume: &str| {
        json!({"metadata": {"name": "c", "namespace": "default", "uid": "c", "annotations": annotations},
            "spec": {"storageClassName": "late", "volumeName": volume}})
    };
    for expected in ["pv \"far\" node affinity doesn't match node \"n\"", "failed to get node \"n\""] {
        let api = Api::default();
        put_node(&api, "n", &json!({}));
        let class = json!({"metadata": {"name": "late"}, "provisioner": "x/y", "volumeBindingMode": "WaitForFirstConsumer"});
        api.put("storageclasses", "late", class);
        api.put("persistentvolumeclaims", "c", claim(json!({"volume.kubernetes.io/selected-node": "n"}), ""));
        put_pod(
            &api,
            "p",
            &json!({"spec": {"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}}),
        );
        let running = Running::start(&api);
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
        if expected.starts_with("pv") {
            let term = json!({"matchExpressions": [{"key": "elsewhere", "operator": "Exists"}]});
            let spec = json!({"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
            api.put("persistentvolumes", "far", json!({"metadata": {"name": "far"}, "spec": spec}));
            api.put(
                "persistentvolumeclaims",
                "c",
                claim(json!({"pv.kubernetes.io/bind-completed": "yes"}), "far"),
            );
        } else {
            api.state().delete("nodes", "n");
        }
        api.until(expected, |state| state.events.iter().any(|(_, message)| message.contains(expected))).await;
        assert_eq!(api.state().bindings, 0);
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_victim_is_marked_at_its_generation_before_it_is_deleted() {
    let api = Api::default();
    put_node(&api, "n", &json!({}));
    put_pod(
        &api,
        "victim",
        &with(sized("4", 0), &json!({"metadata": {"generation": 3}, "spec": {"nodeName": "n"}})),
    );
    put_pod(&api, "urgent", &sized("4", 10));
    let running = Running::start(&api);
    api.until("bound", |state| on(state, "urgent") == "n").await;
    let marked = api.state().deleted_pods[0]["status"]["conditions"][0].clone();
    assert_eq!(marked["type"], "DisruptionTarget");
    assert_eq!(marked["observedGeneration"], 3);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_preemption_is_reported_and_retried() {
    let api = Api::default();
    api.state().refused_deletions = 1;
    put_node(&api, "n", &json!({}));
    put_pod(&api, "victim", &with(sized("4", 0), &json!({"spec": {"nodeName": "n"}})));
    put_pod(&api, "urgent", &sized("4", 10));
    let running = Running::start(&api);
    let was_preempted = |state: &State| state.events.iter().any(|(reason, _)| reason == "Preempted");

    api.until("reported", |state| state.events.iter().any(|(_, text)| text.starts_with("failed to preempt")))
        .await;
    assert!(!was_preempted(&api.state()));

    api.until("bound", |state| on(state, "urgent") == "n" && was_preempted(state)).await;
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_victim_that_is_already_gone_is_not_reported_as_preempted() {
    let api = Api::default();
    api.state().deletions_come_late = true;
    put_node(&api, "n", &json!({}));
    put_pod(&api, "victim", &with(sized("4", 0), &json!({"spec": {"nodeName": "n"}})));
    put_pod(&api, "urgent", &sized("4", 10));
    let running = Running::start(&api);

    api.until("scheduled", |state| state.events.iter().any(|(reason, _)| reason == "Scheduled")).await;
    assert!(api.state().events.iter().all(|(reason, _)| reason != "Preempted"));
    running.stop().await;
}

/// The pod `p`, whose PVC `c` the scheduler promises the PV `v` to. No controller completes the binding.
async fn waiting_for_its_volume(api: &Api) -> Running {
    put_node(api, "n", &json!({}));
    let class = json!({"metadata": {"name": "late"}, "provisioner": "x/y", "volumeBindingMode": "WaitForFirstConsumer"});
    api.put("storageclasses", "late", class);
    api.put("persistentvolumes", "v", available_volume());
    let metadata = json!({"name": "c", "namespace": "default", "uid": "c"});
    api.put(
        "persistentvolumeclaims",
        "c",
        json!({"metadata": metadata, "spec": {"storageClassName": "late"}}),
    );
    put_pod(
        api,
        "p",
        &json!({"spec": {"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}}),
    );
    let running = Running::start(api);
    let volume = ("persistentvolumes", "v".to_owned());
    api.until("promised", |state| state.objects[&volume]["spec"]["claimRef"]["name"] == "c").await;
    running
}

fn available_volume() -> Value {
    json!({"metadata": {"name": "v"}, "spec": {"storageClassName": "late"}, "status": {"phase": "Available"}})
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_volume_ends_when_its_claim_ref_is_reset() {
    let api = Api::default();
    let running = waiting_for_its_volume(&api).await;
    api.put("persistentvolumes", "v", available_volume());
    api.until("reported", |state| {
        condition(state, "p", "message").contains("ClaimRef got reset for pv \"v\"")
    })
    .await;
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_is_deleted_while_it_waits_for_a_volume_is_not_bound() {
    let api = Api::default();
    let running = waiting_for_its_volume(&api).await;
    api.state().delete_pod("p");
    // Virtual time, in which everything that is pending happens.
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    let mut claim = api.state().objects[&("persistentvolumeclaims", "c".to_owned())].clone();
    claim["metadata"]["annotations"] = json!({"pv.kubernetes.io/bind-completed": "yes"});
    claim["spec"]["volumeName"] = "v".into();
    api.put("persistentvolumeclaims", "c", claim);
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    assert_eq!(api.state().bindings, 0);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_nominated_while_it_waits_for_a_volume() {
    let api = Api::default();
    let running = waiting_for_its_volume(&api).await;
    assert_eq!(api.state().pods["p"]["status"]["nominatedNodeName"], "n");

    api.state().delete("persistentvolumes", "v");
    api.until("reported", |state| condition(state, "p", "reason") == "SchedulerError").await;
    assert_eq!(api.state().pods["p"]["status"]["nominatedNodeName"], Value::Null);
    running.stop().await;
}
