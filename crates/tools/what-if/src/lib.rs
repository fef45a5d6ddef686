//! `skiff what-if`: makes a change on a copy of a cluster, and reports what follows.
//!
//! `prepare` cuts a copy off from everything outside it. A `trial` loads it into a `sandbox`, where the real API server,
//! scheduler and controllers run with hollow nodes on virtual time. It lets the copy settle, performs the `actions`, and lets it
//! settle again. `effects` compares the two states. `trials` repeats that with other seeds, and `forecast` merges the results.

#[macro_use]
extern crate printing;

mod actions;
mod change;
pub mod command;
mod effects;
mod finding;
mod forecast;
mod output;
mod pods;
mod prepare;
mod progress;
mod sandbox;
mod start_times;
mod state;
#[cfg(test)]
mod tests;
mod trial;
mod trials;

pub use actions::drain::is_evicted_by_drain;
pub use change::{Change, Target};
pub use finding::{Category, Finding, Subject};
pub use forecast::{Forecast, Verdict};
pub use prepare::{AddedNodes, Options, PreparedCluster};
pub use progress::Progress;
pub use trials::{forecast, read_cluster};
