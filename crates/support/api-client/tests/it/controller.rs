//! Tests of the worker loop.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use api_client::controller::{self, Next};
use api_client::workqueue::WorkQueue;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Occupies the thread for longer than a time slice.
pub fn compute_for_a_while() {
    let began = Instant::now();
    while began.elapsed() < Duration::from_millis(6) {
        std::hint::spin_loop();
    }
}

#[tokio::test]
async fn a_long_queue_of_reconciles_that_never_wait_lets_other_tasks_run() {
    const KEYS: usize = 20;
    let queue = WorkQueue::new();
    (0..KEYS).for_each(|key| queue.add(key.to_string()));
    let tasks = TaskTracker::new();
    let reconcile = |_| async {
        compute_for_a_while();
        Ok::<_, Infallible>(Next::Done)
    };
    controller::run(&tasks, CancellationToken::new(), "test", queue.clone(), 1, reconcile);
    let waiting = tasks.spawn(async move { queue.len() }).await.expect("no panic");
    assert!((1..KEYS).contains(&waiting), "{waiting} keys were left");
}

#[tokio::test(start_paused = true)]
async fn a_reconcile_that_panics_does_not_stop_its_worker() {
    let queue = WorkQueue::new();
    queue.add("broken");
    queue.add("broken-at-once");
    queue.add("sound");
    let reconciled = CancellationToken::new();
    let signal = reconciled.clone();
    let reconcile = move |key| {
        assert_ne!(key, "broken-at-once", "a bug in the controller");
        let signal = signal.clone();
        async move {
            assert_eq!(key, "sound", "a bug in the controller");
            signal.cancel();
            Ok::<_, Infallible>(Next::Done)
        }
    };

    controller::run(&TaskTracker::new(), CancellationToken::new(), "test", queue, 1, reconcile);

    tokio::time::timeout(Duration::from_secs(1), reconciled.cancelled())
        .await
        .expect("the next key is reconciled");
}

/// How often a key is reconciled within a minute, if that always fails with this error.
async fn count_attempts<E: Into<anyhow::Error> + Send + 'static>(error: fn() -> E) -> usize {
    let queue = WorkQueue::new();
    queue.add("web");
    let attempts = Arc::new(AtomicUsize::new(0));
    let counter = attempts.clone();
    let reconcile = move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
        std::future::ready(Err(error()))
    };

    controller::run(&TaskTracker::new(), CancellationToken::new(), "test", queue, 1, reconcile);
    tokio::time::sleep(Duration::from_secs(60)).await;
    attempts.load(Ordering::Relaxed)
}

#[tokio::test(start_paused = true)]
async fn an_invalid_name_is_not_retried_however_its_error_is_wrapped() {
    #[derive(Debug, thiserror::Error)]
    #[error(transparent)]
    struct Wrapped(kube::Error);

    fn invalid_name() -> api_client::path::InvalidName {
        api_client::path::segment("a/b").expect_err("it has a slash")
    }

    assert_eq!(count_attempts(|| kube::Error::from(invalid_name())).await, 1);
    assert_eq!(count_attempts(|| Wrapped(invalid_name().into())).await, 1);
    assert_eq!(count_attempts(|| anyhow::Error::from(invalid_name()).context("reading")).await, 1);
    assert!(count_attempts(|| anyhow::anyhow!("connection refused")).await > 10);
}
