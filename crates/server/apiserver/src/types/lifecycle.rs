//! The state of a server between start and stop: readiness, the shutdown signal, and the tasks that `stop` waits for.

use std::sync::atomic::{AtomicBool, Ordering};

use small_code::SpawnBoxed;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Shared by every part that spawns tasks or ends at shutdown.
#[derive(Default)]
pub struct Lifecycle {
    /// The tasks that the server waits for when it stops.
    pub tasks: TaskTracker,
    /// Cancelled when the server stops.
    pub shutdown: CancellationToken,
    ready: AtomicBool,
}

impl Lifecycle {
    /// Whether the server has started and is not stopping.
    pub fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Acquire)
    }

    pub fn set_ready(&self, ready: bool) {
        self.ready.store(ready, Ordering::Release);
    }

    /// Runs `task` until it finishes or the server stops.
    pub fn spawn_until_shutdown(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn_boxed(self.shutdown.clone().run_until_cancelled_owned(task));
    }
}
