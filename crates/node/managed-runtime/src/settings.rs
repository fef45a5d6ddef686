//! The container runtimes that Skiff can run, and their settings.

use std::fmt;
use std::path::PathBuf;

use host::containers::installed::{self, InstalledRuntime};
use serde::{Deserialize, Serialize};

/// A container runtime that the kubelet starts and supervises.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RuntimeKind {
    /// The runtime in this binary
    Builtin,
    /// The installed containerd, with runc and the CNI plugins
    Containerd,
}

impl RuntimeKind {
    /// The name that the runtime reports.
    pub const fn cri_name(self) -> &'static str {
        match self {
            Self::Builtin => "skiff",
            Self::Containerd => "containerd",
        }
    }

    pub(crate) fn other(self) -> Self {
        match self {
            Self::Builtin => Self::Containerd,
            Self::Containerd => Self::Builtin,
        }
    }
}

/// As `--container-runtime` takes it.
impl fmt::Display for RuntimeKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Builtin => "builtin",
            Self::Containerd => "containerd",
        })
    }
}

/// An external OCI runtime that a RuntimeClass can name.
#[derive(Debug, Clone)]
pub struct RuntimeHandler {
    /// The RuntimeClass's `handler`.
    pub name: String,
    /// A name in `PATH`, or an absolute path.
    pub program: String,
}

/// What the kubelet passes on to `skiff runtime`.
#[derive(Debug, Clone, Default)]
pub struct BuiltinSettings {
    /// The `skiff` executable.
    pub program: PathBuf,
    /// The external OCI runtime of pods without a RuntimeClass.
    pub oci_runtime: Option<String>,
    /// The external OCI runtimes of RuntimeClasses.
    pub handlers: Vec<RuntimeHandler>,
    /// `registries.yaml`, if there is one.
    pub registries_file: Option<PathBuf>,
    /// A registry that has mirrors is never contacted itself.
    pub mirrors_only: bool,
}

/// The label of a Node that has found NVIDIA's runtime. Servers create the RuntimeClass when they see it.
pub const NVIDIA_RUNTIME_LABEL: &str = "skiff.dev/nvidia-runtime";

/// The programs and handlers of the runtimes that Skiff runs.
#[derive(Debug, Clone)]
pub struct ManagedSettings {
    /// The containerd executable.
    pub containerd: PathBuf,
    /// A container's devices belong to its user and group.
    pub nonroot_devices: bool,
    /// The installed OCI runtimes that become handlers without being configured.
    pub found: Vec<InstalledRuntime>,
    /// containerd's handler for pods without a RuntimeClass, if it is not runc.
    pub default_handler: Option<String>,
}

impl Default for ManagedSettings {
    fn default() -> Self {
        Self {
            containerd: "containerd".into(),
            nonroot_devices: false,
            found: Vec::new(),
            default_handler: None,
        }
    }
}

impl ManagedSettings {
    /// Whether NVIDIA's runtime is installed.
    pub fn has_nvidia_runtime(&self) -> bool {
        self.found.iter().any(|runtime| runtime.handler == installed::NVIDIA)
    }
}
