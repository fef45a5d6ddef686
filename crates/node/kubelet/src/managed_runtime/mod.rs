//! The container runtime that Skiff runs on a node, whichever of the two it is.

pub mod choice;
pub(crate) mod manager;
pub mod process;

use std::path::{Path, PathBuf};

use host::cgroup::Driver;
use host::process::Identity;
use offload::PathExt;

use crate::builtin_runtime::{self, BuiltinRuntime};
use crate::config::{Config, RuntimeKind};
use crate::containerd::{Containerd, Layout};
use crate::network;
use crate::runtime_daemon::{DaemonError, RuntimeDaemon};
use crate::standard_paths::cni::{self, CniDirectories};

/// A configured runtime, which may not be running.
#[derive(Debug, Clone)]
pub enum ManagedRuntime {
    /// `skiff runtime`.
    Builtin(BuiltinRuntime),
    /// Skiff's own containerd.
    Containerd(Containerd),
}

/// The daemon of a runtime under a data directory.
pub fn daemon_of(kind: RuntimeKind, data_dir: &Path) -> RuntimeDaemon {
    match kind {
        RuntimeKind::Builtin => builtin_runtime::daemon_under(data_dir),
        RuntimeKind::Containerd => Layout::under(data_dir).daemon(),
    }
}

/// The CRI socket that a kubelet uses.
pub fn runtime_socket(config: &Config) -> PathBuf {
    match &config.runtime_endpoint {
        Some(external) => external.clone(),
        None => daemon_of(config.runtime_kind, &config.configured_data_dir).socket,
    }
}

/// Whether this is a process that a runtime keeps for a pod: a shim of containerd, or a monitor of the built-in runtime.
pub fn is_pod_process(kind: RuntimeKind, data_dir: &Path, process: &Identity) -> bool {
    let daemon = daemon_of(kind, data_dir);
    let arguments = process.arguments();
    let Some(program) = arguments.first() else { return false };

    match kind {
        RuntimeKind::Builtin => {
            let resolved = daemon.directory.real_path().ok();
            resolved.iter().chain([&daemon.directory]).any(|root| Path::new(program).starts_with(root))
        }
        RuntimeKind::Containerd => {
            program.contains("containerd-shim")
                && arguments.iter().any(|argument| Path::new(argument) == daemon.socket)
        }
    }
}

fn configure_containerd(config: &Config) -> Result<Containerd, DaemonError> {
    let plugins = match cni::links_directory(config) {
        Some(links) => {
            // Stopping a pod needs the plugins too.
            CniDirectories::of(config).update_links().map_err(DaemonError::file(&links))?;
            links
        }
        None => config.cni_plugins.clone(),
    };

    let containerd =
        Containerd::new(&config.configured_data_dir, config.managed.containerd.clone(), plugins)?
            .with_additions(config.containerd_additions.clone())
            .with_settings(config.managed.clone())
            .with_cgroup_driver(config.cgroup_driver);
    Ok(if config.external_cni { containerd.with_external_cni() } else { containerd })
}

impl ManagedRuntime {
    /// The runtime of a kubelet; `None` if it uses an external one.
    pub(crate) fn configure(config: &Config) -> Result<Option<Self>, DaemonError> {
        match config.managed_runtime() {
            None => Ok(None),
            Some(RuntimeKind::Builtin) => Ok(Some(Self::Builtin(BuiltinRuntime::new(config)?))),
            Some(RuntimeKind::Containerd) => Ok(Some(Self::Containerd(configure_containerd(config)?))),
        }
    }

    /// The runtime that a node last ran, as it was configured then; `None` if it has run none.
    pub fn as_last_started(data_dir: &Path) -> Result<Option<Self>, DaemonError> {
        let layout = Layout::under(data_dir);
        match choice::RuntimeChoice::read(data_dir)?.runtime {
            Some(RuntimeKind::Builtin) => Ok(BuiltinRuntime::as_last_started(data_dir)?.map(Self::Builtin)),
            Some(RuntimeKind::Containerd) if layout.config_file().is_present() => {
                let defaults = Config::new("", data_dir);
                let containerd =
                    Containerd::new(data_dir, defaults.managed.containerd, defaults.cni_plugins)?
                        .with_cgroup_driver(layout.cgroup_driver())
                        .with_existing_configuration();
                Ok(Some(Self::Containerd(containerd)))
            }
            _ => Ok(None),
        }
    }

    /// Its daemon.
    pub fn daemon(&self) -> RuntimeDaemon {
        match self {
            Self::Builtin(builtin) => builtin.daemon.clone(),
            Self::Containerd(containerd) => containerd.layout().daemon(),
        }
    }

    /// The cgroup driver of its containers.
    pub fn cgroup_driver(&self) -> Driver {
        match self {
            Self::Builtin(builtin) => builtin.cgroup_driver(),
            Self::Containerd(containerd) => containerd.layout().cgroup_driver(),
        }
    }

    /// Whether its pods are in another pod network than Skiff's, or an add-on has extended that.
    pub fn runs_other_cni_plugins(&self) -> bool {
        match self {
            Self::Builtin(builtin) => {
                builtin.has_external_cni() || builtin.cni_config_dir().is_some_and(network::is_extended)
            }
            Self::Containerd(containerd) => {
                let layout = containerd.layout();
                layout.has_external_cni() || network::is_extended(&layout.cni_config)
            }
        }
    }
}
