//! The built-in OCI runtime: a short-lived, single-threaded run of Skiff's binary that starts one process from a bundle,
//! with runc's command line. It runs the specs that `cri-server` writes, and is not meant for others.
//!
//! libcontainer sets up namespaces, AppArmor and capabilities, and libcgroups the limits on cgroup v2.
//! Their builders differ from runc in ways that weaken isolation, so this crate calls the steps itself, and mounts
//! the root file system. ADR 40 has the list.

#[macro_use]
extern crate printing;

pub mod cgroup;
mod command;
mod copy_up;
mod detached_root;
mod devices;
pub mod executable;
mod hooks;
mod launch;
pub mod mount_attributes;
mod mount_points;
mod mounts;
pub mod namespaces;
mod process;
mod rootfs;
mod seccomp;
mod sysctls;
mod terminal;

pub use command::{SUBCOMMAND, run_if_launcher};

/// The spec in a bundle.
pub const SPEC_FILE: &str = "config.json";
/// Identifies the container's first process, in the bundle.
pub const INIT_FILE: &str = "init";
/// The compiled seccomp profile in a bundle, as the kernel takes it.
pub const SECCOMP_FILE: &str = "seccomp.bpf";
