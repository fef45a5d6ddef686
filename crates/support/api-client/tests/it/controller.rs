//! Tests of the worker loop.

use std::convert::Infallible;

use api_client::controller::{self, Next};
use api_client::workqueue::WorkQueue;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

#[tokio::test(start_paused = true)]
async fn a_long_queue_of_reconciles_that_never_wait_lets_other_tasks_run() {
    const KEYS: usize = 10_000;
    let queue = WorkQueue::new();
    (0..KEYS).for_each(|key| queue.add(key));
    let tasks = TaskTracker::new();
    let reconcile = |_| async { Ok::<_, Infallible>(Next::Done) };
    controller::run(&tasks, CancellationToken::new(), "test", queue.clone(), 1, reconcile);
    let waiting = tasks.spawn(async move { queue.len() }).await.expect("no panic");
    assert!((1..KEYS).contains(&waiting), "{waiting} keys were left");
}
