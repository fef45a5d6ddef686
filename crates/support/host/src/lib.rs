//! Skiff's interface to Linux: processes, mounts, cgroups, networking, files and machine information.
//!
//! This is the only crate that may use `unsafe` or start a process. It makes no decisions and knows no Kubernetes
//! object. Whatever callers need to fake is behind a trait.

pub mod cgroup;
pub mod containers;
pub mod files;
pub mod memory;
pub mod mount;
pub mod network;
pub mod notify;
pub mod process;
pub mod system;
