//! What becomes of a pod's nomination between its attempts.

use scheduler::Settings;
use scheduler::scheduler::Scheduler;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::world::{World, sized, with};
use crate::{key, profiles};

fn nominated_to_a() -> Value {
    with(sized("4", 10), &json!({"status": {"nominatedNodeName": "a"}}))
}

#[tokio::test(start_paused = true)]
async fn a_pod_update_from_before_the_nomination_does_not_release_its_capacity() {
    let mut world = World::default();
    world.set_node("a", &json!({}));
    world.set_bound_pod("victim", "a", sized("3", 0));
    world.set_pod("urgent", &sized("4", 10));
    assert_eq!(world.attempts().await, ["urgent preempts victim"]);
    world.set_pod("urgent", &sized("4", 10));
    world.set_pod("small", &sized("1", 0));
    assert_eq!(world.attempts().await, ["small waits"]);
}

#[tokio::test(start_paused = true)]
async fn a_profile_without_preemption_keeps_a_nomination() {
    let profile = json!({"plugins": {"postFilter": {"disabled": [{"name": "DefaultPreemption"}]}}});
    let profiles = profiles::read(json!([profile])).expect("a profile");
    let mut world = World(Scheduler::new(Settings { profiles, ..Settings::default() }));
    world.set_node("a", &json!({}));
    world.set_bound_pod("there", "a", sized("3", 0));
    world.set_pod("nominee", &nominated_to_a());
    assert_eq!(world.attempts().await, ["nominee waits"]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_binding_clears_the_nomination() {
    let mut world = World::default();
    world.set_node("a", &json!({}));
    world.set_pod("nominee", &nominated_to_a());
    assert_eq!(world.attempts().await, ["nominee binds to a"]);
    let report =
        world.0.bind_failed(&key("nominee"), "uid-nominee", Some("denied".to_owned()), Instant::now());
    let write = report.and_then(|report| report.write).expect("a status update");
    assert_eq!(write.nominated.as_deref(), Some(""));
}
