//! The worker loop of every controller: take a key from the workqueue, reconcile it, and requeue it as the result says.
//! An error is logged here, once, and the key is retried with backoff unless a retry cannot help.

use std::fmt::Display;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use small_code::SpawnBoxed;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::path::is_unbuildable_request;
use crate::time_slice::TimeSlice;
use crate::workqueue::{QueueKey, WorkQueue};

/// When a reconciled key is reconciled again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// When something changes.
    Done,
    /// When something changes, or after this time at the latest.
    After(Duration),
}

impl Next {
    /// The earlier of two.
    #[must_use]
    pub fn or_sooner(self, other: Self) -> Self {
        match (self, other) {
            (Self::After(a), Self::After(b)) => Self::After(a.min(b)),
            (Self::Done, next) | (next, Self::Done) => next,
        }
    }
}

/// Runs `workers` tasks that reconcile the queue's keys until shutdown, when the queue is closed.
pub fn run<T, R, F, E>(
    tasks: &TaskTracker,
    shutdown: CancellationToken,
    name: &'static str,
    queue: WorkQueue<T>,
    workers: usize,
    reconcile: R,
) where
    T: QueueKey + Display + Send + Sync + 'static,
    R: Fn(T) -> F + Send + Sync + 'static,
    F: Future<Output = Result<Next, E>> + Send + 'static,
    E: Into<anyhow::Error>,
{
    // Boxed, so that the loop and its tasks exist once for each type of key, and not for each controller.
    let reconcile: Reconcile<T> = Arc::new(move |key| {
        let pass = reconcile(key);
        Box::pin(async move { pass.await.map_err(Into::into) })
    });
    start_workers(tasks, shutdown, name, queue, workers, reconcile);
}

#[inline(never)]
fn start_workers<T: QueueKey + Display + Send + Sync + 'static>(
    tasks: &TaskTracker,
    shutdown: CancellationToken,
    name: &'static str,
    queue: WorkQueue<T>,
    workers: usize,
    reconcile: Reconcile<T>,
) {
    for _ in 0..workers {
        let queue = queue.clone();
        let reconcile = reconcile.clone();
        tasks.spawn_boxed(async move {
            let slice = TimeSlice::new();
            slice.run(run_worker(name, queue, reconcile, &slice)).await;
        });
    }

    tasks.spawn_boxed(async move {
        shutdown.cancelled().await;
        queue.close();
    });
}

type Reconcile<T> = Arc<dyn Fn(T) -> BoxFuture<'static, anyhow::Result<Next>> + Send + Sync>;

async fn run_worker<T: QueueKey + Display>(
    name: &'static str,
    queue: WorkQueue<T>,
    reconcile: Reconcile<T>,
    slice: &TimeSlice,
) {
    while let Some(key) = queue.get().await {
        // An object that triggers a bug must not take the worker away from all others. The panic hook logs the details.
        let pass = futures::future::lazy(|_| reconcile(key.clone())).flatten();
        let outcome = AssertUnwindSafe(pass).catch_unwind().await;

        match outcome.unwrap_or_else(|_| Err(anyhow::anyhow!("the reconcile panicked"))) {
            Ok(next) => {
                queue.forget(&key);
                if let Next::After(delay) = next {
                    queue.add_after(key.clone(), delay);
                }
            }
            Err(error) if is_unbuildable_request(&error) => {
                tracing::warn!(controller = name, %key, %error, "failed to reconcile; waiting for a change");
                queue.forget(&key);
            }
            Err(error) => {
                // A single failure is usually a conflict with a stale cache, which the retry resolves.
                if queue.is_retry(&key) {
                    tracing::warn!(controller = name, %key, %error, "failed to reconcile again; retrying");
                } else {
                    tracing::info!(controller = name, %key, %error, "failed to reconcile; retrying");
                }
                queue.add_rate_limited(key.clone());
            }
        }

        queue.done(&key);
        // After a restart every object is queued, and a reconcile with nothing to write never waits.
        slice.yield_if_used_up().await;
    }
}
