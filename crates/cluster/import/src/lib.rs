//! `skiff import`: moves any Kubernetes cluster into a new data directory.
//!
//! [`copy`] reads a cluster, also for `skiff what-if`, and `machine` reads the files of k3s and Skiff on this machine. `plan`
//! decides what is left out and what changes, `configuration` derives each machine's `config.yaml`, and `concerns` lists what
//! would be worse than today. These three are pure. `server_start` validates the settings, `report` prints the result, and `target` writes the data directory.
//! `k3s_uninstall` keeps k3s's scripts from deleting the volumes afterwards.

#[macro_use]
extern crate printing;

mod arguments;
pub mod command;
mod concerns;
mod configuration;
pub mod copy;
mod cron_zone;
mod files;
pub mod k3s_uninstall;
mod machine;
pub mod networks;
mod plan;
mod report;
pub mod server_start;
mod target;
#[cfg(test)]
mod tests;

pub use concerns::Concern;
pub use plan::{Plan, plan};
