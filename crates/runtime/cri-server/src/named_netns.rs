//! Mounts each sandbox's network namespace a second time, where containerd and CRI-O have it. The daemons of Multus, Istio and Cilium
//! mount that directory, and enter pods through the path that their CNI plugin was given.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use offload::fs::File;

use crate::records::NETWORK_NAMESPACE;
use crate::rootfs;

const DIRECTORY: &str = "/var/run/netns";
/// The file system type of a mounted namespace.
const NSFS_MAGIC: rustix::fs::FsWord = 0x6e73_6673;

/// Creates the directory, from which new namespaces must propagate into running containers.
pub fn prepare_directory() {
    let directory = Path::new(DIRECTORY);
    let created = host::files::create_dir_if_missing(directory, 0o755);
    if let Err(error) = created.and_then(|()| host::mount::make_shared(directory)) {
        tracing::warn!(%error, "failed to prepare {DIRECTORY}; add-ons will not find the networks of pods there");
    }
}

pub fn is_mounted(path: &Path) -> bool {
    offload::in_place(|| rustix::fs::statfs(path)).is_ok_and(|found| found.f_type == NSFS_MAGIC)
}

/// containerd's form, `cni-` and a UUID. It is the start of the sandbox's ID, so it needs no record.
fn named_path(id: &str) -> PathBuf {
    let groups = [0..8, 8..12, 12..16, 16..20, 20..32].map(|range| id.get(range).unwrap_or(id));
    Path::new(DIRECTORY).join(format!("cni-{}", groups.join("-")))
}

/// The path for CNI plugins: the named one, or else that in the sandbox's directory.
pub fn path(id: &str, sandbox_dir: &Path) -> PathBuf {
    let named = named_path(id);
    if is_mounted(&named) { named } else { sandbox_dir.join(NETWORK_NAMESPACE) }
}

/// Gives the namespace its name. The pod itself works without one.
pub fn add(id: &str, sandbox_dir: &Path) {
    let named = named_path(id);
    if !is_mounted(&named)
        && let Err(error) = bind(&sandbox_dir.join(NETWORK_NAMESPACE), &named)
    {
        tracing::warn!(id, %error, "failed to mount a sandbox's network namespace in {DIRECTORY}");
    }
}

/// Mounts a namespace of any kind on a file, which is created if it is missing.
pub fn bind(namespace: &Path, at: &Path) -> io::Result<()> {
    File::create(at)?;
    Ok(offload::in_place(|| rustix::mount::mount_bind(namespace, at))?)
}

/// Removing the file also releases the copies of its mount that containers have.
pub fn remove(id: &str) -> Result<()> {
    let named = named_path(id);
    rootfs::unmount(&named)?;
    match offload::fs::remove_file(&named) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ReadOnlyFilesystem) => Ok(()),
        removed => removed.with_context(|| format!("failed to remove {}", named.display())),
    }
}
