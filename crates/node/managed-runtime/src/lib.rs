//! The container runtime that Skiff runs on a node, built in or containerd: choosing, configuring, starting and supervising it.
//!
//! It knows no pod and no API object. The kubelet uses the runtime through the CRI, like any other.

pub mod settings;
pub mod process;
pub mod lookup;
pub mod config;
pub mod choice;
pub mod archive;
pub mod daemon;
pub mod containerd;
pub mod builtin;
pub mod supervision;
mod runtime;


pub use runtime::ManagedRuntime;
