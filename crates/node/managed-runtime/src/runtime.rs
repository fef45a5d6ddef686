//! The container runtime that Skiff runs on a node, whichever of the two it is.

use std::path::Path;

use host::cgroup::Driver;
use host_setup::cni_config;
use offload::PathExt;

use crate::builtin::BuiltinRuntime;
use crate::config::RuntimeConfig;
use crate::containerd::{Containerd, Layout};
use crate::daemon::{DaemonError, RuntimeDaemon};
use crate::settings::RuntimeKind;

/// A configured runtime, which may not be running.
#[derive(Debug, Clone)]
pub enum ManagedRuntime {
    /// `skiff runtime`.
    Builtin(BuiltinRuntime),
    /// Skiff's own containerd.
    Containerd(Containerd),
}

fn configure_containerd(config: &RuntimeConfig) -> Result<Containerd, DaemonError> {
    let plugins = match config.cni_links_directory() {
        Some(links) => {
            // Stopping a pod needs the plugins too.
            config.cni_directories().update_links().map_err(DaemonError::file(&links))?;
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
    pub fn configure(config: &RuntimeConfig) -> Result<Option<Self>, DaemonError> {
        match config.managed_runtime() {
            None => Ok(None),
            Some(RuntimeKind::Builtin) => Ok(Some(Self::Builtin(BuiltinRuntime::new(config)?))),
            Some(RuntimeKind::Containerd) => Ok(Some(Self::Containerd(configure_containerd(config)?))),
        }
    }

    /// The runtime that a node last ran, as it was configured then; `None` if it has run none.
    pub fn as_last_started(data_dir: &Path) -> Result<Option<Self>, DaemonError> {
        let layout = Layout::under(data_dir);
        match crate::choice::RuntimeChoice::read(data_dir)?.runtime {
            Some(RuntimeKind::Builtin) => Ok(BuiltinRuntime::as_last_started(data_dir)?.map(Self::Builtin)),
            Some(RuntimeKind::Containerd) if layout.config_file().is_present() => {
                let defaults = RuntimeConfig::under(data_dir);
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
                builtin.has_external_cni() || builtin.cni_config_dir().is_some_and(cni_config::is_extended)
            }
            Self::Containerd(containerd) => {
                let layout = containerd.layout();
                layout.has_external_cni() || cni_config::is_extended(&layout.cni_config)
            }
        }
    }
}
