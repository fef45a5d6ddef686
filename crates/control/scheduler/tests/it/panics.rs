//! A pod over which the scheduler panics. The scheduler traces each step for a pod, and the panic is raised from there.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::DefaultGuard;
use tracing::{Event, Metadata, Subscriber};

use crate::api::Api;
use crate::looping::{Running, condition, on, put_node, put_pod};
use crate::requesting;

/// Panics at the end of a step for the pods whose names start with `bad`, when the step has made all its changes.
struct Bug {
    step: &'static str,
    panics: Arc<AtomicUsize>,
}

impl Bug {
    /// The bug exists on this thread until the guard is dropped.
    fn plant(step: &'static str) -> (DefaultGuard, Arc<AtomicUsize>) {
        let panics = Arc::new(AtomicUsize::new(0));
        (tracing::subscriber::set_default(Bug { step, panics: panics.clone() }), panics)
    }
}

impl Subscriber for Bug {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target() == "scheduler::panics"
    }

    fn event(&self, event: &Event<'_>) {
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| text += &format!("{field}={value:?} "));
        if text.contains(&format!("step={:?} pod=default/bad", self.step)) {
            self.panics.fetch_add(1, Ordering::Relaxed);
            panic!("a bug in the scheduler");
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_causes_a_panic_is_reported_and_leaves_its_capacity_to_others() {
    for step in ["read", "cache", "schedule"] {
        let (bug, panics) = Bug::plant(step);
        let api = Api::default();
        put_node(&api, "n", &json!({}));
        put_pod(&api, "bad", &requesting(json!({"cpu": "3"})));
        put_pod(&api, "good", &requesting(json!({"cpu": "3"})));
        let running = Running::start(&api);

        api.until(step, |state| {
            let is_told = |(reason, message): &(String, String)| {
                reason == "FailedScheduling" && message.contains("internal error")
            };
            on(state, "good") == "n"
                && condition(state, "bad", "reason") == "SchedulerError"
                && state.events.iter().any(is_told)
        })
        .await;
        sleep(Duration::from_secs(100)).await;
        assert_eq!(panics.load(Ordering::Relaxed), 3, "{step}: it is retried after 30 and 90 seconds");

        drop(bug);
        api.state().delete_pod("good");
        api.until("retried", |state| on(state, "bad") == "n").await;
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_around_a_binding_does_not_overcommit_the_node() {
    for step in ["act", "request", "finish"] {
        let (_bug, panics) = Bug::plant(step);
        let api = Api::default();
        put_node(&api, "n", &json!({}));
        put_pod(&api, "bad", &requesting(json!({"cpu": "3"})));
        let running = Running::start(&api);
        api.until(step, |state| on(state, "bad") == "n").await;

        put_pod(&api, "large", &requesting(json!({"cpu": "3"})));
        put_pod(&api, "small", &requesting(json!({"cpu": "1"})));
        api.until(step, |state| {
            on(state, "small") == "n" && condition(state, "large", "reason") == "Unschedulable"
        })
        .await;
        assert_eq!(panics.load(Ordering::Relaxed), 1, "{step}");
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_over_a_waiting_or_running_pod_stops_no_other() {
    let mut bound = requesting(json!({"cpu": "1"}));
    bound["spec"]["nodeName"] = "n".into();
    for (step, pod) in
        [("requeue", requesting(json!({"cpu": "5"}))), ("read", bound.clone()), ("cache", bound)]
    {
        let (_bug, panics) = Bug::plant(step);
        let api = Api::default();
        put_node(&api, "n", &json!({}));
        put_pod(&api, "bad", &pod);
        let running = Running::start(&api);
        sleep(Duration::from_secs(1)).await;

        put_node(&api, "other", &json!({}));
        put_pod(&api, "good", &json!({}));
        api.until(step, |state| !on(state, "good").is_empty()).await;
        assert_eq!(panics.load(Ordering::Relaxed), 1, "{step}");
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_namespace_full_of_such_pods_causes_one_restart_a_minute() {
    let (_bug, panics) = Bug::plant("schedule");
    let api = Api::default();
    put_node(&api, "n", &json!({}));
    for number in 0..100 {
        put_pod(&api, &format!("bad-{number}"), &json!({}));
    }
    let started = Instant::now();
    let running = Running::start(&api);

    // Two at once, and then after 1, 2, 4, ... seconds.
    tokio::time::sleep_until(started + Duration::from_secs(40)).await;
    let early = panics.load(Ordering::Relaxed);
    assert!((2..=8).contains(&early), "{early}");

    sleep(Duration::from_mins(10)).await;
    let before = panics.load(Ordering::Relaxed);
    sleep(Duration::from_mins(10)).await;
    assert_eq!(panics.load(Ordering::Relaxed) - before, 10);
    running.stop().await;
}
