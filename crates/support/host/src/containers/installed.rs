//! The OCI runtimes that become RuntimeClass handlers by being installed.

use std::path::{Path, PathBuf};

use crate::system::access::find_program;

/// The handler, and the RuntimeClass, of NVIDIA's runtime.
pub const NVIDIA: &str = "nvidia";

/// Each is the handler of its own name.
const GENERAL_RUNTIMES: [&str; 3] = ["crun", "runc", "runsc"];
/// The handlers and their programs, under the names that k3s gives them.
const NVIDIA_RUNTIMES: [(&str, &str); 3] = [
    (NVIDIA, "nvidia-container-runtime"),
    ("nvidia-cdi", "nvidia-container-runtime.cdi"),
    ("nvidia-experimental", "nvidia-container-runtime-experimental"),
];
/// Where NVIDIA's GPU Operator puts its copy of the toolkit, which takes precedence over the host's.
const OPERATOR_DIRECTORY: &str = "/usr/local/nvidia/toolkit";

/// An installed OCI runtime.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstalledRuntime {
    /// The name by which a RuntimeClass selects it.
    pub handler: &'static str,
    /// Its executable.
    pub program: PathBuf,
}

/// The runtimes of NVIDIA's Container Toolkit.
#[must_use]
pub fn nvidia_runtimes() -> Vec<InstalledRuntime> {
    let mut found = Vec::new();
    for (handler, name) in NVIDIA_RUNTIMES {
        let program = find_program(Path::new(OPERATOR_DIRECTORY).join(name)).or_else(|| find_program(name));
        found.extend(program.map(|program| InstalledRuntime { handler, program }));
    }
    found
}

/// NVIDIA's runtimes, and the general ones in `PATH`.
#[must_use]
pub fn all_runtimes() -> Vec<InstalledRuntime> {
    let mut found = nvidia_runtimes();
    for handler in GENERAL_RUNTIMES {
        found.extend(find_program(handler).map(|program| InstalledRuntime { handler, program }));
    }
    found
}
