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
        (&json!("Evicted"), &json!("The node had condition: [DiskPressure]. "))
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
