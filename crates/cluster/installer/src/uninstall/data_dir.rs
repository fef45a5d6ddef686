//! Removal of the data directory, which may be a symlink, a mount point, or have the user's own mounts below it.

use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, Result};
use data_dir::layout::RESTORE_MARKER;
use data_dir::ownership::{self, Claim, MAIN_DIRECTORIES};
use host::mount::{LinuxMounts, Mounts, unmount_under};
use offload::PathExt;
use pod_rules::path_pattern::OWNERS_DIRECTORY;
use small_code::StableSort;

use super::kept::{self, Kept};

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
        let resolved = host::files::paths::resolve(&configured)
            .with_context(|| format!("--data-dir {}", path.display()))?;
        Ok(Self { configured, resolved })
    }

    pub fn unmount_own(&self) -> Result<()> {
        if !ownership::is_skiffs(&self.resolved) {
            return Ok(());
        }

        for parent in OWN_MOUNT_PARENTS {
            let parent = host::files::paths::resolve(&self.resolved.join(parent)).context(parent)?;
            for mount in mounts_under(&parent)?.iter().rev().filter(|mount| **mount != parent) {
                unmount(mount)?;
            }
        }
        Ok(())
    }

    /// Removes Skiff's files except the kept ones, and then the directories that are empty.
    pub fn remove(&self, kept: &Kept) -> Result<()> {
        let directory = &self.resolved;
        if let Some((program, file)) = ownership::other_program(directory) {
            println!("kept all of {}: it holds the data of {program} ({file})", directory.display());
            return Ok(());
        }

        if ownership::is_skiffs(directory) {
            let kept = kept.paths(&self.resolved);
            self.remove_own_files(&kept)?;
            // The paths of volumes lead through the directory, and its record says that they are Skiff's.
            if kept.iter().any(|path| path.starts_with(directory)) {
                return Ok(());
            }

            remove_tree(&directory.join(ownership::RECORD))?;
            if self.configured.is_link() {
                remove_tree(&self.configured)?;
            } else {
                remove_if_empty(directory)?;
            }
        }

        if directory.is_present() {
            println!("kept the directory {} and any files in it that are not Skiff's", directory.display());
        }
        Ok(())
    }

    fn remove_own_files(&self, kept: &[PathBuf]) -> Result<()> {
        let directory = &self.resolved;
        // The record goes last, so that an interrupted removal can be repeated.
        if let Some(claim) = Claim::prepare(directory)? {
            claim.record(directory)?;
        }

        for name in MAIN_DIRECTORIES {
            detach_mounts(&directory.join(name), kept)?;
        }
        let mut files = ownership::own_files(directory)?;
        // Before their records, so that an interrupted removal still finds them.
        let storage = directory.join("storage");
        if files.contains(&Path::new("storage").join(OWNERS_DIRECTORY)) && !touches(&storage, kept) {
            remove_pattern_volumes(&storage)?;
        }

        files.stable_sort_by_key(|file| file == Path::new(RESTORE_MARKER));
        for file in files {
            remove_except(&directory.join(file), kept)?;
        }

        // In /var/lib/kubelet, these point into the agent's directory.
        for name in ["plugins", "plugins_registry", "pods"] {
            let link = directory.join(name);
            if link.link_target().is_ok_and(|target| target == Path::new("agent").join(name)) {
                remove_tree(&link)?;
            }
        }
        for path in MAIN_DIRECTORIES.map(|name| directory.join(name)) {
            // Through a symlink that stayed, the next installation would find half a cluster.
            if !path.is_link() {
                remove_if_empty(&path)?;
            } else if !kept.contains(&path) {
                remove_tree(&path)?;
            }
        }
        Ok(())
    }
}

/// Removes the volumes that a `pathPattern` has named, which only the kubelet's links tell from the user's files.
fn remove_pattern_volumes(storage: &Path) -> Result<()> {
    for record in kept::list(&storage.join(OWNERS_DIRECTORY))? {
        let target = record.link_target().unwrap_or_default();
        let Ok(relative) = target.strip_prefix("..") else { continue };
        let volume = storage.join(relative);

        let is_below_storage = relative.components().all(|part| matches!(part, Component::Normal(_)));
        let parents = Vec::from_iter(volume.ancestors().skip(1).take_while(|parent| *parent != storage));
        if volume == storage || !is_below_storage || parents.iter().any(|parent| parent.is_link()) {
            continue;
        }

        remove_tree(&volume)?;
        parents.into_iter().try_for_each(remove_if_empty)?;
    }
    Ok(())
}

/// Whether a path is a kept one, is below one, or leads to one.
fn touches(path: &Path, kept: &[PathBuf]) -> bool {
    kept.iter().any(|kept| path.starts_with(kept) || kept.starts_with(path))
}

fn remove_except(path: &Path, kept: &[PathBuf]) -> Result<()> {
    if !touches(path, kept) {
        detach_mounts(path, kept)?;
        return remove_tree(path);
    }

    if !path.is_link() && !kept.iter().any(|kept| path.starts_with(kept)) {
        for entry in kept::list(path)? {
            remove_except(&entry, kept)?;
        }
    }
    Ok(())
}

fn detach_mounts(directory: &Path, kept: &[PathBuf]) -> Result<()> {
    for mount in mounts_under(directory)?.iter().rev().filter(|mount| !touches(mount, kept)) {
        unmount(mount)?;
        println!("unmounted {mount:?}; its files are kept");
        remove_if_empty(mount)?;
    }
    Ok(())
}

/// Removes a directory unless it has entries or is a mount point.
pub fn remove_if_empty(directory: &Path) -> Result<()> {
    use std::io::ErrorKind::{DirectoryNotEmpty, NotADirectory, NotFound, ReadOnlyFilesystem, ResourceBusy};

    let Err(error) = offload::fs::remove_dir(directory) else { return Ok(()) };
    match error.kind() {
        DirectoryNotEmpty | NotADirectory | NotFound | ReadOnlyFilesystem | ResourceBusy => Ok(()),
        _ => Err(error).with_context(|| format!("cannot remove {}", directory.display())),
    }
}

fn mounts_under(directory: &Path) -> Result<Vec<PathBuf>> {
    LinuxMounts.under(directory).context("cannot read the mount table")
}

fn unmount(mount: &Path) -> Result<()> {
    unmount_under(&LinuxMounts, mount).with_context(|| format!("cannot unmount {mount:?}"))
}

/// Removes a directory tree without crossing a mount point.
pub fn remove_tree(directory: &Path) -> Result<()> {
    host::files::remove::remove_tree(directory)
        .with_context(|| format!("cannot remove {}", directory.display()))
}
