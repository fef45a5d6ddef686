//! Removal of the data directory, which may be a symlink, a mount point, or have the user's own mounts below it.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use host::mount::{LinuxMounts, Mounts, unmount_under};

/// Everything that Skiff creates at the top of a data directory.
const OWN_ENTRIES: [&str; 6] =
    ["agent", "cpu_manager_state", "device-plugins", "pod-resources", "server", "storage"];
/// Mounts below these belong to pods and their runtime. Any other mount is the user's.
const OWN_MOUNT_PARENTS: [&str; 6] = [
    "agent/pods",
    "agent/plugins",
    "agent/containerd/root",
    "agent/containerd/state",
    "agent/runtime/containers",
    "agent/runtime/sandboxes",
];

/// A data directory, resolved once.
pub struct DataDir {
    configured: PathBuf,
    resolved: PathBuf,
}

impl DataDir {
    pub fn resolve(path: &Path) -> Result<Self> {
        let configured: PathBuf = path.components().collect();
        let resolved =
            host::paths::resolve(&configured).with_context(|| format!("--data-dir {}", path.display()))?;
        Ok(Self { configured, resolved })
    }

    pub fn unmount_own(&self) -> Result<()> {
        for parent in OWN_MOUNT_PARENTS {
            let parent = host::paths::resolve(&self.resolved.join(parent)).context(parent)?;
            for mount in mounts_under(&parent)?.iter().rev().filter(|mount| **mount != parent) {
                unmount(mount)?;
            }
        }
        Ok(())
    }

    /// Removes the directory. A symlink's target or a mounted disk may be shared, so only Skiff's own entries go there.
    pub fn remove(&self) -> Result<()> {
        let is_mount_point = mounts_under(&self.resolved)?.contains(&self.resolved);
        if !is_mount_point && !self.configured.is_symlink() {
            return detach_and_remove(&self.resolved);
        }
        for entry in OWN_ENTRIES {
            detach_and_remove(&self.resolved.join(entry))?;
        }
        println!("kept the directory {} and any files in it that are not Skiff's", self.resolved.display());
        if self.configured.is_symlink() {
            remove_tree(&self.configured)?;
        }
        Ok(())
    }
}

fn detach_and_remove(directory: &Path) -> Result<()> {
    for mount in mounts_under(directory)?.iter().rev() {
        unmount(mount)?;
        println!("unmounted {mount:?}; its files are kept");
    }
    remove_tree(directory)
}

fn mounts_under(directory: &Path) -> Result<Vec<PathBuf>> {
    LinuxMounts.under(directory).context("cannot read the mount table")
}

fn unmount(mount: &Path) -> Result<()> {
    unmount_under(&LinuxMounts, mount).with_context(|| format!("cannot unmount {mount:?}"))
}

/// Removes a directory tree without crossing a mount point.
pub fn remove_tree(directory: &Path) -> Result<()> {
    host::remove::remove_tree(directory).with_context(|| format!("cannot remove {}", directory.display()))
}
