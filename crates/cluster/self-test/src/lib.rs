//! A node tries what its pods will need: it starts a container, writes packet rules, and sends packets from a pod's network.
//!
//! `containers`, `traffic` and `peers` are the checks. They use `sandboxes` and `probes`, and give a `report`. `runner` repeats them,
//! and publishes failures as `conditions`. Only a real attempt that fails counts as a failure; `preflight` then looks for its cause.

mod between_tests;
mod conditions;
mod containers;
mod node;
mod peers;
mod probes;
pub mod report;
mod runner;
mod sandboxes;
mod traffic;

pub use node::TestedNode;
pub use runner::run;
