//! Tells people of the problems that `why` finds: `--notify-url`, `--heartbeat-url` and `skiff notify`.
//!
//! One server runs the [`notifier`]. It examines a namespace when `changes` and `schedule` say so, and `findings` joins the results
//! by root cause. Every server runs a [`watchdog`] of its own store, since none can lead without one.
//!
//! Both keep `incidents`, which decide what is sent and when, in a `journal`. The `outbox` sends them as a `message` to the
//! `receiver`. A text passes through `redaction` before it is stored.

#[macro_use]
extern crate printing;

mod changes;
mod findings;
mod incidents;
mod journal;
mod message;
pub mod notifier;
pub mod options;
mod outbox;
mod receiver;
mod redaction;
mod schedule;
pub mod test_message;
pub mod watchdog;

use std::sync::Arc;
use std::time::Duration;

/// The validated settings of a server.
#[derive(Clone)]
pub struct Config {
    receiver: Option<Arc<receiver::Receiver>>,
    heartbeat: Option<Arc<receiver::Endpoint>>,
    /// For how long a problem must last. All other periods follow from it.
    delay: Duration,
    /// What messages call the cluster.
    cluster: String,
    server: String,
}

impl Config {
    /// The time between two looks at something that is changing.
    fn interval(&self) -> Duration {
        (self.delay / 4).min(Duration::from_secs(30))
    }
}
