//! The layout of a node's files, and how paths below upstream's kubelet root map to it.

use std::path::{Path, PathBuf};

use host::mount::Mounts;
use host::mount::known_mounts::KnownMounts;
use offload::PathExt;
use pod_rules::local_path::PRIVATE_DIRECTORY;
use small_code::StableSort;

use crate::files;

/// The directories that a node's configuration chooses, from which all others follow.
#[derive(Debug, Clone)]
pub struct Paths {
    /// The data directory with its symlinks resolved.
    pub data_dir: PathBuf,
    /// The data directory as it was given.
    pub configured_data_dir: PathBuf,
    /// `podLogsDir`.
    pub pod_logs_dir: Option<PathBuf>,
    /// The directory of local-path volumes, if it is not the default.
    pub storage_dir: Option<PathBuf>,
}

impl Paths {
    /// The default layout of a data directory that has no symlink in its path.
    pub fn under(data_dir: &Path) -> Self {
        let data_dir = data_dir.to_owned();
        Self { configured_data_dir: data_dir.clone(), data_dir, pod_logs_dir: None, storage_dir: None }
    }

    /// The node's part of the data directory.
    pub fn agent_dir(&self) -> PathBuf {
        agent_dir_in(&self.data_dir)
    }

    /// Has a directory for each pod.
    pub fn pods_dir(&self) -> PathBuf {
        self.agent_dir().join("pods")
    }

    /// Has a directory for each pod's logs.
    pub fn logs_dir(&self) -> PathBuf {
        self.pod_logs_dir.clone().unwrap_or_else(|| self.own_logs_dir())
    }

    /// The log directory without `pod_logs_dir`. Pods that started before that was set still have their logs here.
    pub fn own_logs_dir(&self) -> PathBuf {
        self.agent_dir().join("pod-logs")
    }

    /// Has a symlink to each container's log; `None` if the logs are in the data directory.
    pub fn links_dir(&self) -> Option<PathBuf> {
        self.pod_logs_dir.as_deref().map(links_beside)
    }

    /// The directories of local-path volumes, which outlive pods.
    pub fn storage_dir(&self) -> PathBuf {
        let default = self.default_storage_dir();
        match &self.storage_dir {
            Some(chosen) if chosen.ends_with(PRIVATE_DIRECTORY) => chosen.clone(),
            Some(chosen) if *chosen != default => chosen.join(PRIVATE_DIRECTORY),
            _ => default,
        }
    }

    fn default_storage_dir(&self) -> PathBuf {
        self.configured_data_dir.join("storage")
    }

    /// Has a symlink to each storage directory that was ever configured.
    pub fn storage_links(&self) -> PathBuf {
        self.agent_dir().join("storage-directories")
    }

    /// Has a symlink to each local-path volume that this node created in a StorageClass's `nodePath`, named as its
    /// directory is.
    pub fn node_path_links(&self) -> PathBuf {
        self.agent_dir().join("node-path-volumes")
    }

    /// Has a numbered symlink to each other base directory with deleted volumes, or with volumes of a `pathPattern`.
    pub fn base_links(&self) -> PathBuf {
        self.agent_dir().join("volume-bases")
    }

    /// Has a record of the directories of each volume that is a path of this node.
    pub fn volume_inventories(&self) -> PathBuf {
        self.agent_dir().join("volume-inventories")
    }

    /// Whether a directory is that of a local-path volume in a `nodePath`.
    pub fn is_node_path_volume(&self, path: &std::path::Path) -> bool {
        let link = path.file_name().map(|name| self.node_path_links().join(name));
        link.is_some_and(|link| offload::fs::read_link(link).is_ok_and(|target| target == path))
    }

    /// The current storage directory and all earlier ones, whose volumes stay where they are.
    pub fn all_storage_dirs(&self) -> Vec<PathBuf> {
        let links = offload::fs::read_dir(self.storage_links()).into_iter().flatten().flatten();
        let mut all: Vec<PathBuf> =
            links.filter_map(|link| offload::fs::read_link(link.path()).ok()).collect();
        all.extend([self.storage_dir(), self.default_storage_dir()]);
        // Stored data: 0.5 put volumes directly into the configured directory.
        all.extend(self.storage_dir.clone());
        all.stable_sort();
        all.dedup();
        all
    }

    /// The mount points on which volumes have been.
    pub fn known_mounts(&self) -> KnownMounts {
        KnownMounts::new(self.agent_dir().join("known-mounts"))
    }

    /// The mount points that matter only as long as one pod exists.
    pub fn known_mounts_of_pod(&self, uid: &str) -> KnownMounts {
        KnownMounts::new(self.pod_dir(uid).join("known-mounts"))
    }

    /// The record of who may use the images of containerd or an external runtime.
    pub fn pulled_images(&self) -> PathBuf {
        self.agent_dir().join("pulled-images.json")
    }

    /// The archives that the node imports.
    pub fn images_dir(&self) -> PathBuf {
        self.agent_dir().join("images")
    }

    /// The data directory of the `host-local` IPAM plugin.
    pub fn ipam_dir(&self) -> PathBuf {
        self.agent_dir().join("cni/addresses")
    }

    /// A pod's volumes and other files.
    pub fn pod_dir(&self, uid: &str) -> PathBuf {
        self.pods_dir().join(uid)
    }

    /// The file of a `Localhost` seccomp profile. Add-ons install profiles below upstream's root.
    pub fn seccomp_profile(&self, name: &str) -> PathBuf {
        let own = self.agent_dir().join("seccomp").join(name);
        if own.is_present() { own } else { Path::new(UPSTREAM_ROOT).join("seccomp").join(name) }
    }

    /// Removes the symlinks to container logs that are gone.
    pub fn remove_dead_links(&self) {
        if let Some(links) = self.links_dir()
            && let Err(error) = files::remove_dead_links(&links)
        {
            tracing::warn!(%error, directory = %links.display(), "failed to remove dangling container log links");
        }
    }
}

/// The node's part of a data directory.
pub fn agent_dir_in(data_dir: &Path) -> PathBuf {
    data_dir.join("agent")
}

/// The directory of the built-in runtime.
pub fn builtin_runtime_dir_in(data_dir: &Path) -> PathBuf {
    data_dir.join("agent/runtime")
}

/// The directory with the CNI configuration of Skiff's pod network.
pub fn cni_config_dir_in(data_dir: &Path) -> PathBuf {
    data_dir.join("agent/cni/net.d")
}

/// The directory with a symlink to each CNI plugin, for containerd.
pub fn cni_links_dir_in(data_dir: &Path) -> PathBuf {
    data_dir.join("agent/cni/bin")
}

/// The directory of container log links for a pod log directory.
#[must_use]
pub fn links_beside(pod_logs: &Path) -> PathBuf {
    pod_logs.with_file_name("containers")
}

/// Upstream's default `podLogsDir`.
pub const POD_LOGS: &str = "/var/log/pods";
/// Upstream's default `--root-dir`, which the manifests of drivers and plugins assume.
pub const UPSTREAM_ROOT: &str = "/var/lib/kubelet";
/// The directories below it that CSI and DRA drivers use. Skiff keeps them in the agent directory.
pub const PLUGIN_DIRS: [&str; 3] = ["plugins", PLUGIN_REGISTRY_DIR, "pods"];
/// Where plugins put the sockets by which they register.
pub const PLUGIN_REGISTRY_DIR: &str = "plugins_registry";

/// Maps a driver's path below upstream's root to Skiff's; `None` for other paths.
pub fn resolve_plugin_path(data_dir: &Path, path: &Path) -> Option<PathBuf> {
    let below = path.strip_prefix(UPSTREAM_ROOT).ok()?;
    // Some drivers mount the whole root. If that is ours, it has mounts of these directories or symlinks to them.
    let is_foreign_root =
        below.as_os_str().is_empty() && !is_upstream_root(data_dir) && !has_upstream_root(data_dir);
    let is_in_plugin_dir = PLUGIN_DIRS.iter().any(|directory| below.starts_with(directory));
    if is_foreign_root || is_in_plugin_dir { Some(agent_dir_in(data_dir).join(below)) } else { None }
}

/// Whether this node's directories are in upstream's root, for programs on the host too.
pub fn has_upstream_root(data_dir: &Path) -> bool {
    host::mount::bind_mounts::is_same_file(
        &agent_dir_in(data_dir).join("pods"),
        &Path::new(UPSTREAM_ROOT).join("pods"),
    )
}

/// Whether the data directory is upstream's root itself.
pub fn is_upstream_root(data_dir: &Path) -> bool {
    host::files::paths::resolve(Path::new(UPSTREAM_ROOT)).is_ok_and(|root| root == data_dir)
}

/// In the data directory: the sockets of device plugins.
pub const DEVICE_PLUGINS_DIR: &str = "device-plugins";
/// In the data directory: the socket of the PodResources API.
pub const POD_RESOURCES_DIR: &str = "pod-resources";

/// Maps a path in a plugin directory below upstream's root to Skiff's. Other paths are unchanged.
pub fn resolve_kubelet_path(data_dir: &Path, path: &Path) -> PathBuf {
    if let Ok(below) = path.strip_prefix(UPSTREAM_ROOT)
        && (below.starts_with(DEVICE_PLUGINS_DIR) || below.starts_with(POD_RESOURCES_DIR))
    {
        return data_dir.join(below);
    }
    resolve_plugin_path(data_dir, path).unwrap_or_else(|| path.to_owned())
}

/// Removes a directory tree after unmounting everything in it, so that no volume's data is deleted.
pub fn unmount_and_remove(mounts: &dyn Mounts, directory: &Path) -> std::io::Result<()> {
    host::mount::unmount_under(mounts, directory)?;
    host::files::remove::remove_tree(directory)
}

/// A path without `.`, `..`, and leading, repeated or trailing slashes. Links are not followed.
pub fn clean_path(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            name => parts.push(name),
        }
    }
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upstream_plugin_directories_map_to_the_data_directory() {
        let cases = [
            ("/data", "/var/lib/kubelet/plugins/a/csi.sock", Some("/data/agent/plugins/a/csi.sock")),
            ("/data", "/var/lib/kubelet/plugins_registry/", Some("/data/agent/plugins_registry")),
            ("/data", "/var/lib/kubelet/pods", Some("/data/agent/pods")),
            ("/data", "/var/lib/kubelet", Some("/data/agent")),
            ("/data", "/var/lib/kubelet/config.yaml", None),
            ("/data", "/var/lib", None),
            (UPSTREAM_ROOT, "/var/lib/kubelet", None),
            (UPSTREAM_ROOT, "/var/lib/kubelet/pods", Some("/var/lib/kubelet/agent/pods")),
        ];
        for (data_dir, path, expected) in cases {
            let found = resolve_plugin_path(Path::new(data_dir), Path::new(path));
            assert_eq!(found.as_deref(), expected.map(Path::new), "{path}");
        }
    }
}
