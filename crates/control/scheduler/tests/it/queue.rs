//! The scheduling queue, on paused time.

use std::sync::Arc;
use std::time::Duration;

use scheduler::queue::{Backoff, Queue, QueueLengths, QueueingHint};
use serde_json::json;
use tokio::time::{Instant, advance};

use crate::{key, pod, requested};

fn offer(queue: &mut Queue, name: &str, over: &serde_json::Value) {
    queue.add_or_update(key(name), Arc::new(requested(pod(name, over))), Instant::now());
}

fn take(queue: &mut Queue) -> Option<String> {
    let now = Instant::now();
    queue.activate_due(now);
    queue.take(now).map(|(key, _)| key.name)
}

#[tokio::test(start_paused = true)]
async fn priority_then_age_then_arrival() {
    let mut queue = Queue::default();
    let old = json!({"metadata": {"creationTimestamp": "2025-01-01T00:00:00Z"}});
    offer(&mut queue, "second", &json!({}));
    offer(&mut queue, "third", &json!({}));
    offer(&mut queue, "first", &old);
    offer(&mut queue, "urgent", &json!({"spec": {"priority": 10}}));
    offer(
        &mut queue,
        "late",
        &json!({"spec": {"priority": -10}, "metadata": {"creationTimestamp": "2024-01-01T00:00:00Z"}}),
    );
    let order: Vec<String> = std::iter::from_fn(|| take(&mut queue)).collect();
    assert_eq!(order, ["urgent", "first", "second", "third", "late"]);
    assert_eq!(queue.lengths(), QueueLengths { in_flight: 5, ..QueueLengths::default() });
}

#[tokio::test(start_paused = true)]
async fn failures_back_off_from_one_second_to_ten() {
    let mut queue = Queue::default();
    offer(&mut queue, "p", &json!({}));
    let mut waits = Vec::new();
    for _ in 0..6 {
        assert_eq!(take(&mut queue).as_deref(), Some("p"));
        let now = Instant::now();
        queue.retry_after_backoff(&key("p"), now);
        assert_eq!(take(&mut queue), None);
        let due = queue.next_due().expect("backs off");
        waits.push((due - now).as_secs());
        advance(due - now).await;
    }
    assert_eq!(waits, [1, 2, 4, 8, 10, 10]);
}

#[tokio::test(start_paused = true)]
async fn an_unschedulable_pod_waits_for_a_relevant_event_or_five_minutes() {
    let mut queue = Queue::default();
    offer(&mut queue, "p", &json!({}));
    take(&mut queue);
    queue.mark_unschedulable(&key("p"), Instant::now());
    advance(Duration::from_secs(20)).await;
    queue.requeue_unschedulable(Instant::now(), |_| QueueingHint::None);
    assert_eq!(take(&mut queue), None, "nothing that helps");
    queue.requeue_unschedulable(Instant::now(), |_| QueueingHint::Fits);
    assert_eq!(take(&mut queue).as_deref(), Some("p"), "it has backed off already");
    queue.mark_unschedulable(&key("p"), Instant::now());
    advance(Duration::from_secs(299)).await;
    assert_eq!(take(&mut queue), None);
    advance(Duration::from_secs(1)).await;
    assert_eq!(take(&mut queue).as_deref(), Some("p"), "flushed");
}

#[tokio::test(start_paused = true)]
async fn an_event_soon_after_a_rejection_does_not_skip_backoff() {
    let mut queue = Queue::default();
    offer(&mut queue, "p", &json!({}));
    take(&mut queue);
    // While its refusal is being written.
    queue.requeue_unschedulable(Instant::now(), |_| QueueingHint::Retry);
    queue.mark_unschedulable(&key("p"), Instant::now());
    assert_eq!(take(&mut queue), None);
    advance(Duration::from_secs(1)).await;
    assert_eq!(take(&mut queue).as_deref(), Some("p"), "the event was not lost");
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_fits_leaves_backoff_if_none_is_active() {
    let mut queue = Queue::default();
    let early =
        |queue: &mut Queue, fits: bool| queue.take_early(Instant::now(), |_| fits).map(|(key, _)| key.name);
    offer(&mut queue, "p", &json!({}));
    take(&mut queue);
    queue.mark_unschedulable(&key("p"), Instant::now());
    queue.requeue_unschedulable(Instant::now(), |_| QueueingHint::Fits);
    assert_eq!(take(&mut queue), None, "it backs off");
    assert_eq!(early(&mut queue, false), None, "another pod took the room");
    assert_eq!(early(&mut queue, true), None, "once is enough");
    queue.requeue_unschedulable(Instant::now(), |_| QueueingHint::Fits);
    assert_eq!(early(&mut queue, true).as_deref(), Some("p"));
    queue.retry_after_backoff(&key("p"), Instant::now());
    queue.requeue_unschedulable(Instant::now(), |_| QueueingHint::Fits);
    assert_eq!(early(&mut queue, true), None, "room does not help against errors");
}

#[tokio::test(start_paused = true)]
async fn a_pod_update_requeues_it_but_a_status_update_does_not() {
    let mut queue = Queue::default();
    offer(&mut queue, "p", &json!({}));
    take(&mut queue);
    queue.mark_unschedulable(&key("p"), Instant::now());
    advance(Duration::from_secs(5)).await;
    offer(&mut queue, "p", &json!({"metadata": {"resourceVersion": "2"}, "status": {"phase": "Pending"}}));
    assert_eq!(take(&mut queue), None);
    offer(&mut queue, "p", &json!({"spec": {"tolerations": [{"operator": "Exists"}]}}));
    assert_eq!(take(&mut queue).as_deref(), Some("p"));
    queue.remove(&key("p"));
    assert_eq!(queue.lengths(), QueueLengths::default());
}

#[tokio::test(start_paused = true)]
async fn another_pod_of_the_same_name_starts_anew() {
    let mut queue = Queue::default();
    offer(&mut queue, "p", &json!({}));
    take(&mut queue);
    queue.mark_unschedulable(&key("p"), Instant::now());
    offer(&mut queue, "p", &json!({"metadata": {"uid": "another"}}));
    assert_eq!(take(&mut queue).as_deref(), Some("p"));
}

#[tokio::test(start_paused = true)]
async fn an_attempt_that_is_slow_to_fail_still_backs_off() {
    let mut queue = Queue::default();
    offer(&mut queue, "p", &json!({}));
    take(&mut queue);
    advance(Duration::from_secs(30)).await;
    queue.retry_after_backoff(&key("p"), Instant::now());
    assert_eq!(queue.next_due(), Some(Instant::now() + Duration::from_secs(1)));
}

#[tokio::test(start_paused = true)]
async fn an_unschedulable_timeout_of_zero_does_not_skip_backoff() {
    let mut queue = Queue::new(Backoff { unschedulable: Duration::ZERO, ..Backoff::default() });
    offer(&mut queue, "p", &json!({}));
    take(&mut queue);
    queue.mark_unschedulable(&key("p"), Instant::now());
    assert_eq!(take(&mut queue), None);
    advance(Duration::from_secs(1)).await;
    assert_eq!(take(&mut queue).as_deref(), Some("p"));
}

#[test]
fn old_pods_that_keep_failing_do_not_hold_up_a_new_one() {
    let mut queue = Queue::default();
    let mut now = Instant::now();
    for name in (0..20).map(|number| format!("failing-{number}")).chain(["new".to_owned()]) {
        queue.add_or_update(key(&name), Arc::new(requested(pod(&name, &json!({})))), now);
    }

    // The attempts are so slow that some backoff has always expired.
    for _ in 0..20 {
        let (taken, _) = queue.take(now).expect("a pod");
        now += Duration::from_secs(1);
        queue.retry_after_backoff(&taken, now);
        queue.activate_due(now);
    }
    assert_eq!(queue.take(now).expect("a pod").0, key("new"));
}
