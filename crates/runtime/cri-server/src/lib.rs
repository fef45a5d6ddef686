//! `skiff runtime`: the built-in container runtime, as a CRI server.
//!
//! It can be killed at any moment. Each container belongs to a monitor process and each sandbox to mounts of its
//! namespaces or a pause process, and everything else is in a directory for each of them. Modules by layer, with imports pointing down:
//!
//! - assembly: `daemon`, `service`, `recovery`, `migrations`, `hand_over`, `cni_plugin`
//! - operations: `sandboxes`, `containers`, `lost_records`, `streams`, `stats`, `status`
//! - shared state: `runtime`, `state`
//! - means: `spec` (the CRI's configuration as an OCI spec), `rootfs`, `handlers` (OCI runtimes), `monitor`, `node`, `named_netns`,
//!   `shared`, `seccomp_programs`
//! - formats: `records`, `oci_log`, `signals`, `error`

mod cni_plugin;
mod containers;
mod daemon;
mod error;
mod hand_over;
mod handlers;
mod lost_records;
mod migrations;
mod monitor;
mod named_netns;
mod node;
mod oci_log;
pub mod options;
mod records;
mod recovery;
mod rootfs;
mod runtime;
mod sandboxes;
mod seccomp_programs;
mod service;
mod shared;
mod signals;
mod spec;
mod state;
mod stats;
mod status;
mod streams;

pub use cni_plugin::run_if_cni_plugin;
pub use oci_runtime::run_if_helper;
pub use options::run;
