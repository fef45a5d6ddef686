//! Nominated pods: when they wait for their victims, and what their nominations keep from other pods.

use serde_json::{Value, json};

use crate::world::{World, sized, with};

fn terminating(pod: Value) -> Value {
    with(pod, &json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}))
}

fn preempted(pod: Value) -> Value {
    let condition = json!({"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"});
    with(terminating(pod), &json!({"status": {"conditions": [condition]}}))
}

fn nominated(pod: Value, node: &str) -> Value {
    with(pod, &json!({"status": {"nominatedNodeName": node}}))
}

/// `nominee` (priority 10) waits for `victim` to leave the node `a`.
async fn waiting_for_victim() -> World {
    let mut world = World::default();
    world.set_node("a", &json!({}));
    world.set_bound_pod("victim", "a", preempted(sized("3", 0)));
    world.set_pod(
        "nominee",
        &with(nominated(sized("4", 10), "a"), &json!({"metadata": {"labels": {"app": "db"}}})),
    );
    assert_eq!(world.attempts().await, ["nominee waits"]);
    world
}

#[tokio::test(start_paused = true)]
async fn a_nominee_preempts_elsewhere_once_its_node_is_unusable() {
    let changes: [fn(&mut World); 2] = [
        |world| world.set_node("a", &json!({"spec": {"taints": [{"key": "dead", "effect": "NoSchedule"}]}})),
        |world| world.0.node_changed("a", None),
    ];
    for change in changes {
        let mut world = waiting_for_victim().await;
        world.set_node("b", &json!({}));
        world.set_bound_pod("middle", "b", sized("4", 5));
        assert_eq!(world.attempts().await, ["nominee waits"]);
        change(&mut world);
        assert_eq!(world.attempts().await, ["nominee preempts middle"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_nominee_does_not_wait_for_a_pod_that_was_not_preempted() {
    let mut world = World::default();
    world.set_node("a", &json!({}));
    world.set_bound_pod("stuck", "a", terminating(sized("1", 0)));
    world.set_bound_pod("low", "a", sized("3", 0));
    world.set_pod("nominee", &nominated(sized("3", 10), "a"));
    assert_eq!(world.attempts().await, ["nominee preempts low"]);
}

#[tokio::test(start_paused = true)]
async fn a_higher_priority_preemptor_takes_the_nomination() {
    let mut world = waiting_for_victim().await;
    world.set_pod("urgent", &sized("4", 20));
    assert_eq!(world.attempts().await, ["urgent preempts victim"]);
    // The released capacity retries the preemptor too, which must not preempt again.
    assert_eq!(world.attempts().await, ["urgent waits", "nominee loses its nomination"]);
    assert_eq!(world.attempts().await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn reserved_capacity_is_offered_when_the_nominee_goes_elsewhere() {
    let mut world = waiting_for_victim().await;
    world.set_pod(
        "small",
        &with(sized("1", 0), &json!({"spec": {"nodeSelector": {"kubernetes.io/hostname": "a"}}})),
    );
    assert_eq!(world.attempts().await, ["small waits"]);
    world.set_node("b", &json!({}));
    assert_eq!(world.attempts().await, ["nominee binds to b"]);
    assert_eq!(world.attempts().await, ["small binds to a"]);
}

#[tokio::test(start_paused = true)]
async fn a_nominee_does_not_satisfy_affinity() {
    let mut world = waiting_for_victim().await;
    let term =
        json!({"labelSelector": {"matchLabels": {"app": "db"}}, "topologyKey": "kubernetes.io/hostname"});
    let affinity = json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    world.set_pod("follower", &json!({"spec": {"affinity": affinity}}));
    assert_eq!(world.attempts().await, ["follower waits"]);
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_victim_retries_only_its_preemptor() {
    let mut world = World::default();
    for node in ["a", "b", "c"] {
        world.set_node(node, &json!({}));
        world.set_bound_pod(&format!("victim-{node}"), node, preempted(sized("4", 0)));
        world.set_pod(&format!("nominee-{node}"), &nominated(sized("4", 10), node));
    }
    assert_eq!(world.attempts().await.len(), 3);
    world.delete_pod("victim-b");
    assert_eq!(world.attempts().await, ["nominee-b binds to b"]);
}
