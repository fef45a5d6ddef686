//! CNI plugins are in two places: the distribution's package has a directory of its own, and add-ons use `/opt/cni/bin`.

use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, ensure};
use api_machinery::shell::quote_for_script;
use host::mount::bind_mounts::is_same_file;
use node_files::files;
use node_files::paths::builtin_runtime_dir_in;
use offload::IoMutex;
use offload::PathExt;
use offload::fs::File;

use crate::cni_config::{STANDARD_CONFIG_DIR, STANDARD_PLUGINS_DIR};

/// The plugins that the configuration of Skiff's pod network names.
const POD_NETWORK_PLUGINS: [&str; 2] = ["bridge", "portmap"];
const WRAPPER_HEADER: &str =
    "#!/bin/sh\n# Written by Skiff. The reference plugin of this name can replace it.\n";

/// Where this node has its CNI configuration and plugins.
#[derive(Debug, Clone)]
pub struct CniDirectories {
    /// The directory of the distribution's package.
    pub packaged_plugins: PathBuf,
    /// The directory that the runtime reads; `None` with another pod network or an external runtime.
    pub config: Option<PathBuf>,
    /// For containerd, which before 2.1 takes only one directory of plugins: symlinks to those of both.
    pub links: Option<PathBuf>,
    /// For the built-in runtime on Skiff's pod network: a script that stands for a missing reference plugin.
    pub wrapper: Option<String>,
}

impl CniDirectories {
    /// Links the plugins that have been installed since the last call.
    pub fn update_links(&self) -> io::Result<()> {
        let Some(links) = &self.links else { return Ok(()) };
        offload::fs::create_dir_all(links)?;
        files::remove_dead_links(links)?;

        for directory in [&self.packaged_plugins, Path::new(STANDARD_PLUGINS_DIR)] {
            for plugin in files::list(directory)? {
                match offload::fs::symlink(&plugin, links.join(plugin.file_name().unwrap_or_default())) {
                    Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                    linked => linked?,
                }
            }
        }
        Ok(())
    }

    /// Prepares for a pod with this hostPath volume. The error says why the pod may not find there what it expects.
    pub fn prepare_host_path(&self, path: &Path) -> Result<()> {
        if is_same_or_parent(path, STANDARD_PLUGINS_DIR) {
            self.install_plugins().map_err(|error| {
                anyhow!("Failed to copy the node's CNI plugins to {STANDARD_PLUGINS_DIR}: {error}")
            })?;
        }

        if !is_same_or_parent(path, STANDARD_CONFIG_DIR) {
            return Ok(());
        }
        let Some(own) = &self.config else { return Ok(()) };
        ensure!(
            self.has_standard_config(),
            "This node reads its CNI configuration from {}, because {STANDARD_CONFIG_DIR} was not free at its start. Mount that \
             directory instead, or empty {STANDARD_CONFIG_DIR} and restart the node's agent",
            own.display()
        );
        Ok(())
    }

    /// Multus and flannel call the reference plugins, which kubeadm's packages install there. Symlinks would lead to nothing in a
    /// container.
    fn install_plugins(&self) -> io::Result<()> {
        static COPYING: IoMutex<()> = IoMutex::new(());
        let _one_pod_at_a_time = COPYING.lock();

        let directory = Path::new(STANDARD_PLUGINS_DIR);
        for plugin in files::list(&self.packaged_plugins)? {
            let copy = directory.join(plugin.file_name().unwrap_or_default());
            if plugin.is_regular_file() && is_replaceable(&copy)? {
                host::files::create_dir_if_missing(directory, 0o755)?;
                host::files::write_atomic(&copy, &offload::fs::read(plugin)?, 0o755)?;
            }
        }

        let Some(wrapper) = &self.wrapper else { return Ok(()) };
        if !self.has_standard_config() {
            return Ok(());
        }

        for plugin in POD_NETWORK_PLUGINS.map(|name| directory.join(name)) {
            if is_replaceable(&plugin)? {
                host::files::create_dir_if_missing(directory, 0o755)?;
                host::files::write_atomic(&plugin, wrapper.as_bytes(), 0o755)?;
            }
        }
        Ok(())
    }

    fn has_standard_config(&self) -> bool {
        self.config.as_ref().is_some_and(|own| is_same_file(own, Path::new(STANDARD_CONFIG_DIR)))
    }
}

fn is_same_or_parent(path: &Path, directory: &str) -> bool {
    let directory = Path::new(directory);
    path == directory || Some(path) == directory.parent()
}

/// The script by which `program` acts as a reference plugin, for the built-in runtime of `data_dir`.
pub fn render_wrapper(program: &Path, data_dir: &Path) -> String {
    let quote = |path: &Path| quote_for_script(&path.to_string_lossy());
    let root = quote(&builtin_runtime_dir_in(data_dir));
    format!("{WRAPPER_HEADER}exec {} cni-plugin {root}\n", quote(program))
}

/// Whether there is no such plugin, or only Skiff's wrapper.
fn is_replaceable(plugin: &Path) -> io::Result<bool> {
    if plugin.is_link() || plugin.is_directory() {
        return Ok(false);
    }
    let file = match File::open(plugin) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
        opened => opened?,
    };

    let mut start = Vec::new();
    file.take(WRAPPER_HEADER.len() as u64).read_to_end(&mut start)?;
    Ok(start == WRAPPER_HEADER.as_bytes())
}

/// Removes the wrappers, which would fail the pods of a later cluster on this machine.
pub(super) fn remove_wrappers() -> io::Result<()> {
    for plugin in POD_NETWORK_PLUGINS.map(|name| Path::new(STANDARD_PLUGINS_DIR).join(name)) {
        if plugin.is_present() && is_replaceable(&plugin)? {
            files::remove_file(&plugin)?;
        }
    }
    Ok(())
}
