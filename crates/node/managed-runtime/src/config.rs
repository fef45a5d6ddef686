//! What a node's configuration says about its container runtime.

use std::path::{Path, PathBuf};

use host::cgroup::Driver;
use host_setup::standard_paths::cni::{CniDirectories, render_wrapper};
use node_files::paths::{cni_config_dir_in, cni_links_dir_in};

use super::settings::{BuiltinSettings, ManagedSettings, RuntimeKind};
use crate::containerd::additions::ContainerdAdditions;

/// Which runtime a node uses, and how Skiff runs it.
#[derive(Debug, Clone)]
pub struct RuntimeConfig {
    /// The data directory, with its symlinks resolved once the node has started.
    pub data_dir: PathBuf,
    /// The data directory as it was given. Runtimes record this name.
    pub configured_data_dir: PathBuf,
    /// The socket of an external runtime. Without it Skiff runs `runtime_kind`.
    pub runtime_endpoint: Option<PathBuf>,
    /// The runtime that Skiff runs.
    pub runtime_kind: RuntimeKind,
    /// The settings of the built-in runtime.
    pub builtin: BuiltinSettings,
    /// The settings of whichever runtime Skiff runs.
    pub managed: ManagedSettings,
    /// Registry settings and drop-ins for containerd.
    pub containerd_additions: ContainerdAdditions,
    /// The directory of CNI plugins.
    pub cni_plugins: PathBuf,
    /// Another pod network installs its CNI configuration and plugins in the standard directories.
    pub external_cni: bool,
    /// The node mounts its directories at upstream's paths.
    pub standard_paths: bool,
    /// The cgroup driver of containers.
    pub cgroup_driver: Driver,
    /// The parent cgroup of all pods, under each cgroup driver.
    pub pod_cgroups: Vec<String>,
}

impl RuntimeConfig {
    /// The defaults, with which containers can be stopped and removed.
    pub fn under(data_dir: &Path) -> Self {
        Self {
            data_dir: data_dir.to_owned(),
            configured_data_dir: data_dir.to_owned(),
            runtime_endpoint: None,
            runtime_kind: RuntimeKind::Containerd,
            builtin: BuiltinSettings::default(),
            managed: ManagedSettings::default(),
            containerd_additions: ContainerdAdditions::default(),
            cni_plugins: host::system::distribution::cni_plugins_dir(),
            external_cni: false,
            standard_paths: false,
            cgroup_driver: Driver::default(),
            pod_cgroups: Vec::new(),
        }
    }

    /// The runtime that Skiff runs; `None` with an external one.
    pub fn managed_runtime(&self) -> Option<RuntimeKind> {
        self.runtime_endpoint.is_none().then_some(self.runtime_kind)
    }

    /// The runtime that Skiff runs, if that is on Skiff's pod network.
    fn runtime_on_own_network(&self) -> Option<RuntimeKind> {
        if self.external_cni { None } else { self.managed_runtime() }
    }

    /// The directory of plugins for Skiff's containerd on Skiff's pod network.
    pub fn cni_links_directory(&self) -> Option<PathBuf> {
        let is_needed = self.standard_paths && self.runtime_on_own_network() == Some(RuntimeKind::Containerd);
        is_needed.then(|| cni_links_dir_in(&self.configured_data_dir))
    }

    /// Where the runtime finds its CNI configuration and plugins.
    pub fn cni_directories(&self) -> CniDirectories {
        let runtime = self.runtime_on_own_network();
        let needs_wrapper = runtime == Some(RuntimeKind::Builtin);
        CniDirectories {
            packaged_plugins: self.cni_plugins.clone(),
            config: runtime.map(|_| cni_config_dir_in(&self.data_dir)),
            links: self.cni_links_directory(),
            wrapper: needs_wrapper.then(|| render_wrapper(&self.builtin.program, &self.data_dir)),
        }
    }
}
