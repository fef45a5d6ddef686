//! Tests of the worker loop.

use std::convert::Infallible;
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
    (0..KEYS).for_each(|key| queue.add(key));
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
    queue.add("sound");
    let reconciled = CancellationToken::new();
    let signal = reconciled.clone();
    let reconcile = move |key| {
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
