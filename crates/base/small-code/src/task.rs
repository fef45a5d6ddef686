//! Spawning boxed tasks. Tokio compiles a task's machinery for each type of future, and for each of its schedulers.
//!
//! Tokio also discards the panic of a task that nobody joins, and the process would run on without it. Here a panic is
//! [fatal](crate::fatal_panic) unless the task is spawned as isolated.

use std::any::Any;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::task::{AbortHandle, JoinError, JoinHandle, JoinSet};
use tokio_util::task::TaskTracker;

use crate::panics::PanicIsFatal;

/// An output that carries no result, so that dropping it cannot hide an error.
pub trait NoOutput {}

impl NoOutput for () {}
impl NoOutput for Infallible {}
/// That of a future that may be cancelled.
impl<T: NoOutput> NoOutput for Option<T> {}

struct Task<T> {
    future: BoxFuture<'static, T>,
    is_isolated: bool,
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let _guard = if self.is_isolated { None } else { Some(PanicIsFatal) };
        self.future.as_mut().poll(context)
    }
}

/// `TaskTracker::spawn` for tasks without a result.
pub trait SpawnBoxed {
    /// Spawns and tracks the future. Its panic is fatal.
    fn spawn_boxed(&self, future: impl Future<Output: NoOutput> + Send + 'static) -> JoinHandle<()>;

    /// The same for a task that serves one request or connection. Its panic fails only that.
    fn spawn_isolated(&self, future: impl Future<Output: NoOutput> + Send + 'static) -> JoinHandle<()>;
}

impl SpawnBoxed for TaskTracker {
    fn spawn_boxed(&self, future: impl Future<Output: NoOutput> + Send + 'static) -> JoinHandle<()> {
        spawn_tracked(self, Task { future: Box::pin(future.map(drop)), is_isolated: false })
    }

    fn spawn_isolated(&self, future: impl Future<Output: NoOutput> + Send + 'static) -> JoinHandle<()> {
        spawn_tracked(self, Task { future: Box::pin(future.map(drop)), is_isolated: true })
    }
}

#[inline(never)]
fn spawn_tracked(tracker: &TaskTracker, task: Task<()>) -> JoinHandle<()> {
    tracker.spawn(task)
}

/// `JoinSet::spawn`, compiled once for each type of result.
pub trait SpawnBoxedInSet<T> {
    /// Spawns the future as a member of the set. Its panic is fatal.
    fn spawn_boxed(&mut self, future: impl Future<Output = T> + Send + 'static) -> AbortHandle;

    /// The same for a task that serves one request or connection, or whose owner handles its panic.
    fn spawn_isolated(&mut self, future: impl Future<Output = T> + Send + 'static) -> AbortHandle;
}

impl<T: Send + 'static> SpawnBoxedInSet<T> for JoinSet<T> {
    fn spawn_boxed(&mut self, future: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.spawn(Task { future: future.boxed(), is_isolated: false })
    }

    fn spawn_isolated(&mut self, future: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.spawn(Task { future: future.boxed(), is_isolated: true })
    }
}

type AnyResult = Box<dyn Any + Send>;

/// `tokio::task::spawn_blocking`. The work starts at once, and goes on if the future is dropped.
pub fn spawn_blocking<T, F>(work: F) -> impl Future<Output = Result<T, JoinError>> + Send + Unpin + use<T, F>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let task = spawn_blocking_boxed(Box::new(|| Box::new(work())));
    task.map(|result| Ok(*result?.downcast().expect("the task returns what the work did")))
}

#[inline(never)]
fn spawn_blocking_boxed(work: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
    tokio::task::spawn_blocking(work)
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_tracker_waits_for_a_boxed_task() {
        let tracker = TaskTracker::new();
        let (sender, mut receiver) = oneshot::channel();
        tracker.spawn_boxed(async move { sender.send(7).expect("the receiver is alive") });
        tracker.close();
        tracker.wait().await;
        assert_eq!(receiver.try_recv(), Ok(7));
    }

    #[tokio::test]
    async fn blocking_work_returns_its_result_or_its_panic() {
        assert_eq!(spawn_blocking(|| "done").await.expect("it does not panic"), "done");
        let error = spawn_blocking::<(), _>(|| panic!("on purpose")).await.expect_err("it panics");
        assert!(error.is_panic());
    }

    #[tokio::test]
    async fn blocking_work_runs_without_being_awaited() {
        let (sender, receiver) = oneshot::channel();
        drop(spawn_blocking(move || sender.send(7)));
        assert_eq!(receiver.await, Ok(7));
    }

    #[tokio::test]
    async fn a_panic_is_fatal_unless_its_task_is_isolated() {
        async fn fail() {
            panic!("on purpose");
        }
        let tracker = TaskTracker::new();
        let mut set = JoinSet::new();

        tracker.spawn_isolated(fail()).await.expect_err("it panics");
        set.spawn_isolated(fail());
        set.spawn_boxed(std::future::pending()).abort();
        while set.join_next().await.is_some() {}
        assert_eq!(crate::fatal_panic().now_or_never(), None);

        tracker.spawn_boxed(fail()).await.expect_err("it panics");
        assert_eq!(crate::fatal_panic().now_or_never(), Some(()));

        set.spawn_boxed(fail());
        set.join_next().await.expect("a task").expect_err("it panics");
        assert_eq!(crate::fatal_panic().now_or_never(), Some(()));
    }
}
