//! The console's tasks, and their signal that open pages should be rendered again.

use futures::future::BoxFuture;
use small_code::SpawnBoxed;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

#[derive(Clone)]
pub struct Background {
    tasks: TaskTracker,
    shutdown: CancellationToken,
    changes: watch::Sender<()>,
}

impl Background {
    pub fn new(shutdown: CancellationToken) -> Background {
        Background { tasks: TaskTracker::new(), shutdown, changes: watch::Sender::new(()) }
    }

    /// Runs a task until it ends or the console stops. Its panic does not stop the console.
    pub fn spawn(&self, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
        self.tasks.spawn_isolated(self.shutdown.clone().run_until_cancelled_owned(task))
    }

    pub fn notify(&self) {
        self.changes.send_replace(());
    }

    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }
}
