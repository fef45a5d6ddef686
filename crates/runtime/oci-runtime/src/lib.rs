//! The runtime's side of the built-in OCI runtime. It creates a container's cgroup, and turns its spec into a plan, which the
//! launcher (`host`'s `monitor/launcher`) carries out. It takes the specs that `cri-server` writes, and is not meant for others.
//!
//! Every call blocks. Modules by layer, with imports pointing down:
//!
//! - entry points: `launcher`, and `command` for the rare work that needs a process of its own
//! - `plan`, which is pure, and `sysctls`
//! - means: `cgroup`, `seccomp`, `namespaces`, `empty_namespace`, `mount_trees`

#[macro_use]
extern crate printing;

pub mod cgroup;
mod command;
mod empty_namespace;
mod launcher;
pub mod mount_trees;
pub mod namespaces;
mod plan;
mod seccomp;
pub mod sysctls;

pub use command::{helper_command, run_if_helper};
pub use host::containers::plan::INIT_FILE;
pub use launcher::Launcher;

/// The spec in a bundle.
pub const SPEC_FILE: &str = "config.json";
/// The compiled seccomp profile in a bundle, as the kernel takes it.
pub const SECCOMP_FILE: &str = "seccomp.bpf";
