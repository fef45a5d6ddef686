//! The kubelet: the API above, a container runtime below.
//!
//! Everything that is promised about a pod is a pure function of its spec, what the runtime says, probe results and
//! the time (`lifecycle`). A worker a pod feeds that function and does what it says. State is rebuilt from the runtime
//! at start, so that a restart of the kubelet touches no container.

mod act;
mod admission;
pub mod archive;
mod bandwidth;
mod certificates;
mod changes;
pub mod collectors;
mod commands;
pub mod config;
pub mod containerd;
pub mod credentials;
pub mod csi;
pub mod devices;
pub mod dra;
mod hooks;
pub mod image_gc;
mod images;
mod isolation;
mod kubelet;
mod ledger;
pub mod lifecycle;
mod local_path;
mod metrics;
pub mod network;
pub mod network_gate;
mod node;
mod objects;
pub mod options;
mod own_runtime;
mod pods;
pub mod podspec;
pub mod pressure;
mod probes;
mod progress;
mod pulled;
mod rotate;
pub mod runtime;
mod server;
mod shared;
pub mod shutdown;
mod snapshots;
mod start_guard;
mod statics;
mod stats;
mod stop_signal;
mod termination_message;
mod tokens;
mod user_namespaces;
mod volumes;
mod worker;

#[cfg(test)]
#[path = "../tests/it/api.rs"]
#[expect(dead_code, reason = "shared with the integration tests, which use the rest")]
mod fake_api;

pub use config::Config;
pub use kubelet::{Error, run};
pub use server::ServerError;
