//! The one supervisor of the container runtime, etcd, a server's agent and the DNS daemon (docs/adr/0048).
//!
//! These processes outlive whoever started them. Each is described by [`Supervised`]. A [`Supervisor`] adopts it if its settings are
//! current, replaces it if they are not or if it hangs, restarts it with a backoff, and says in [`Reports`] when it keeps failing.
//! [`keep_component_running`] does the last two for a component within a process.

mod component;
mod failure;
mod inspect;
mod reports;
mod supervised;
mod supervisor;
#[cfg(test)]
mod tests;
mod watchdog;

pub use component::keep_component_running;
pub use failure::{Failure, FailureKind};
pub use inspect::{Environment, find_by_stdin, shares_network};
pub use reports::{FailingProcesses, Reports};
pub use supervised::{Supervised, stop};
pub use supervisor::{State, Supervisor};
