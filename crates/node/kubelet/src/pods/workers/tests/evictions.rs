//! Eviction, and admission under node pressure.

use super::*;

fn eviction(seconds: u64) -> Eviction {
    let message = "The node was low on resource: memory. ".to_owned();
    Eviction {
        reason: EVICTED.to_owned(),
        message,
        grace: Duration::from_secs(seconds),
        disruption_target: true,
    }
}

#[tokio::test(start_paused = true)]
async fn an_evicted_pod_fails_within_the_eviction_grace_period() {
    let node = Node::new();
    node.runtime.set_script(Script { stop: Duration::from_secs(1000), ..Script::default() });
    let path = node.pod(json!({}), json!({"terminationGracePeriodSeconds": 600}));
    node.status(&path, "ready", is_ready).await;
    let begun = node.seconds();
    let reported = ["other", "u", "u"].map(|uid| node.workers.evict(uid, eviction(5)));
    assert_eq!(reported, [false, true, false], "once, and no other pod");
    let ended = |status: &Value| status.pointer("/containerStatuses/0/state/terminated").is_some();
    let status = node.status(&path, "ended", ended).await;
    let took = node.seconds() - begun;
    assert!((5..=6).contains(&took), "{took}");
    assert_eq!((&status["phase"], &status["reason"]), (&json!("Failed"), &json!("Evicted")));
    assert_eq!(status["message"], "The node was low on resource: memory. ");
    let conditions = status["conditions"].as_array().expect("a list");
    let target = conditions.iter().find(|condition| condition["type"] == "DisruptionTarget");
    assert_eq!(target.expect("it says so")["reason"], "TerminationByKubelet");
    tokio::time::sleep(Duration::from_secs(100)).await;
    assert_eq!(node.runtime.calls("start").len(), 1, "it does not live again");
    assert!(node.api.get(&path).is_some(), "its object is its owner's");
}

#[tokio::test(start_paused = true)]
async fn new_pods_are_rejected_under_node_pressure() {
    let node = Node::new();
    node.pressure.send_replace([Condition::DiskPressure].into());
    let path = node.pod(json!({}), json!({}));
    let status = node.status(&path, "refused", |status| status["phase"] == "Failed").await;
    assert_eq!(
        (&status["reason"], &status["message"]),
        (&json!("Evicted"), &json!("Pod was rejected: The node had condition: [DiskPressure]. "))
    );
    tokio::time::sleep(Duration::from_secs(100)).await;
    assert!(node.runtime.calls("start").is_empty() && node.runtime.calls("sandbox").is_empty());
    assert_eq!(node.events("Evicted"), ["The node had condition: [DiskPressure]. "]);
}

#[tokio::test(start_paused = true)]
async fn an_evicted_pod_is_failed_only_once_its_containers_have_stopped() {
    let node = Node::new();
    node.runtime.set_script(Script { stop: Duration::from_secs(1000), ..Script::default() });
    let path = node.pod(json!({}), json!({}));
    node.status(&path, "ready", is_ready).await;
    assert!(node.workers.evict("u", eviction(20)));
    let status = node.status(&path, "failed", |status| status["phase"] == "Failed").await;
    assert!(status.pointer("/containerStatuses/0/state/terminated").is_some(), "{status}");
}

#[tokio::test(start_paused = true)]
async fn an_evicted_pod_frees_its_disk_without_the_api_and_still_reports_its_exit() {
    let node = Node::new();
    let path = node.pod(json!({}), json!({}));
    node.status(&path, "ready", is_ready).await;
    node.api.set_away(true);
    assert!(node.workers.evict("u", eviction(1)));
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(node.runtime.calls("remove c").len(), 1);
    node.api.set_away(false);
    let status = node.status(&path, "failed", |status| status["phase"] == "Failed").await;
    assert_eq!(status.pointer("/containerStatuses/0/state/terminated/exitCode"), Some(&json!(0)), "{status}");
}

#[tokio::test(start_paused = true)]
async fn an_eviction_shortens_the_grace_period_of_a_deletion() {
    let node = Node::new();
    node.runtime.set_script(Script { stop: Duration::from_secs(1000), ..Script::default() });
    let path = node.pod(json!({}), json!({}));
    node.status(&path, "ready", is_ready).await;
    node.api.delete_pod(&path, 600);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(node.workers.evict("u", eviction(1)));
    node.gone(&path).await;
    assert!(node.seconds() < 30, "{}", node.seconds());
}

#[tokio::test(start_paused = true)]
async fn disk_pressure_removes_the_containers_of_finished_pods_only() {
    let node = Node::new();
    node.runtime.set_script(Script { life: Some((Duration::from_secs(100), 0)), ..Script::default() });
    let path = node.pod(json!({}), json!({"restartPolicy": "Never"}));
    let reclaim = || node.workers.remove_finished_containers(Duration::from_secs(30));
    node.status(&path, "ready", is_ready).await;
    assert!(!reclaim().await);
    tokio::time::sleep(Duration::from_secs(200)).await;
    let finished = node.status(&path, "finished", |status| status["phase"] == "Succeeded").await;
    assert!(node.runtime.calls("remove c").is_empty());
    assert!(reclaim().await);
    assert!(!reclaim().await, "nothing is left");
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(node.api.get(&path).expect("it stays")["status"], finished);
}

#[tokio::test(start_paused = true)]
async fn the_next_eviction_waits_for_the_teardown_and_no_longer() {
    let node = Node::new();
    let path = node.pod(mounting(&["scratch"]), json!({"volumes": [{"name": "scratch", "emptyDir": {}}]}));
    node.status(&path, "ready", is_ready).await;
    let volume = node._data.path().join("agent/pods/u/volumes/kubernetes.io~empty-dir/scratch");
    assert!(volume.exists());
    let pod = node.workers.active_pods().remove(0);
    assert!(node.workers.evict("u", eviction(1)));
    crate::node::eviction::wait_for_release(&node.workers, &pod, Duration::from_secs(1)).await;
    assert!(!volume.exists() && node.runtime.calls("remove c").len() == 1);
    assert!(node.seconds() < 5, "{}", node.seconds());
}
