//! The container runtime that Skiff runs on a node, built in or containerd: choosing, configuring, starting and supervising it.
//!
//! It knows no pod and no API object. The kubelet uses the runtime through the CRI, like any other.

pub mod archive;
pub mod builtin;
pub mod choice;
pub mod config;
pub mod containerd;
pub mod daemon;
pub mod lookup;
pub mod process;
mod runtime;
pub mod settings;
pub mod supervision;

pub use runtime::ManagedRuntime;
