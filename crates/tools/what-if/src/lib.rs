//! `skiff what-if`: makes a change on a copy of a cluster, and reports what follows.
//!
//! `prepare` cuts a copy off from everything outside it. A `trial` loads it into a `sandbox`, where the real API server,
//! scheduler and controllers run with hollow nodes on virtual time. It lets the copy settle, performs the `actions`, and lets it
//! settle again. Webhooks and provisioners act there as the `precedents` in today's cluster show. `effects` compares the two
//! states, and `checks` runs `why` on both and tries a pod of each workload. `trials` repeats that with other seeds, and
//! `forecast` merges the results. `rehearsal` uses the same sandbox for `skiff import --dry-run`.

#[macro_use]
extern crate printing;

mod actions;
mod change;
mod checks;
pub mod command;
mod deploy;
mod effects;
mod finding;
mod forecast;
mod gitops;
mod images;
mod inspection;
mod objects;
mod output;
mod pods;
mod precedents;
mod prepare;
mod progress;
mod rehearsal;
mod release;
mod report;
mod requests;
mod sandbox;
mod start_times;
mod startup;
mod state;
#[cfg(test)]
mod tests;
mod trial;
mod trials;

pub use actions::drain::is_evicted_by_drain;
pub use change::{Change, Target};
pub use finding::{Category, Choice, Finding, Subject};
pub use forecast::{Forecast, Verdict};
pub use prepare::{AddedNodes, Options, PreparedCluster};
pub use progress::Progress;
pub use rehearsal::rehearse_import;
pub use trials::{forecast, read_cluster};
