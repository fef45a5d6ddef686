//! Keeps a long loop that never has to wait from stalling the process.
//!
//! A busy tokio thread looks at sockets and timers only every 61 polls, or after a task has yielded. Tokio's own budget ends a poll
//! after 128 steps however long they take, which is over a second if each unpacks a hundred pods. Clients' pings then time out.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::time::Duration;

use offload::Mutex;
use tokio::time::Instant;

const LENGTH: Duration = Duration::from_millis(5);

/// The time for which a task has run without letting others run. On virtual time it is never used up.
pub(crate) struct TimeSlice {
    began: Mutex<Instant>,
}

impl TimeSlice {
    pub(crate) fn new() -> Self {
        Self { began: Mutex::new(Instant::now()) }
    }

    /// Runs a task's loop, and begins a new slice whenever it has waited.
    pub(crate) async fn run(&self, work: impl Future<Output = ()>) {
        let mut work = pin!(work);
        poll_fn(|context| {
            *self.began.lock() = Instant::now();
            work.as_mut().poll(context)
        })
        .await;
    }

    /// The loop calls this after each step.
    pub(crate) async fn yield_if_used_up(&self) {
        let is_used_up = self.began.lock().elapsed() >= LENGTH;
        if is_used_up {
            tokio::task::yield_now().await;
        }
    }
}
