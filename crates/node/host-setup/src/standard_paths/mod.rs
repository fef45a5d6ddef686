//! Gives the node's directories the paths that they have with upstream's kubelet and containerd, where add-ons look for them
//! (ADR 32). They are bind mounts: the files stay in the data directory.
//!
//! Only one node of a machine can have these paths. For the others, `node_files::paths` maps the hostPath volumes of pods.

pub mod cni;
pub mod marker;

use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use host::mount::bind_mounts::{is_mount_point, is_same_file, mirror, remove_mirror};
use node_files::files;
use node_files::paths::{
    DEVICE_PLUGINS_DIR, PLUGIN_DIRS, POD_RESOURCES_DIR, UPSTREAM_ROOT, agent_dir_in, cni_config_dir_in,
    has_upstream_root, is_upstream_root,
};
use offload::PathExt;
use offload::fs::File;

use crate::cni_config::{self, STANDARD_CONFIG_DIR};

/// Files of another kubelet, which it has even without pods.
const OTHER_KUBELET_FILES: [&str; 5] =
    ["config.yaml", "cpu_manager_state", "kubeadm-flags.env", "memory_manager_state", "pki/kubelet.key"];
/// In the agent's directory: a symlink to each directory that was created outside the data directory, in that order.
const CREATED_DIRS: &str = "mount-points";

/// Mounts the node's directories at the standard paths, as far as those are free. The node also works without them.
///
/// `add_on_directories` go into upstream's root too. `has_own_cni_directory` says that the runtime reads its CNI configuration
/// from the data directory.
pub fn install(data_dir: &Path, add_on_directories: &[PathBuf], has_own_cni_directory: bool) {
    if let Err(error) = install_kubelet_root(data_dir, add_on_directories) {
        tracing::warn!(
            %error,
            "this node does not use {UPSTREAM_ROOT}; hostPath volumes below it are mapped to the data directory"
        );
    }
    if let Err(error) = sync_cni_directory(data_dir, has_own_cni_directory) {
        tracing::warn!(%error, "failed to update {STANDARD_CONFIG_DIR}");
    }
}

/// The directories of a data directory that belong in upstream's root. `pods` is last, since it shows that all are there.
fn kubelet_directories(data_dir: &Path) -> Vec<PathBuf> {
    let sockets = [DEVICE_PLUGINS_DIR, POD_RESOURCES_DIR].map(|name| data_dir.join(name));
    let others = PLUGIN_DIRS.map(|name| agent_dir_in(data_dir).join(name));
    sockets.into_iter().chain(others).collect()
}

fn in_upstream_root(directory: &Path) -> PathBuf {
    Path::new(UPSTREAM_ROOT).join(directory.file_name().unwrap_or_default())
}

fn install_kubelet_root(data_dir: &Path, add_on_directories: &[PathBuf]) -> Result<()> {
    let directories = kubelet_directories(data_dir);
    for directory in &directories {
        host::files::create_dir_if_missing(directory, 0o750)?;
    }
    if is_upstream_root(data_dir) {
        return link_plugin_directories(data_dir);
    }

    let root = Path::new(UPSTREAM_ROOT);
    create_mount_point(data_dir, root, 0o750)?;
    // Two nodes that start together must not get half of the directories each.
    let lock = File::open(root)?;
    ensure!(lock.try_lock().is_ok(), "another process has locked it");

    if !has_upstream_root(data_dir) {
        for file in OTHER_KUBELET_FILES.map(|name| root.join(name)) {
            // A pod's hostPath volume may have created a directory or an empty file of that name.
            let has_contents = file.stat().is_ok_and(|found| found.is_file() && found.len() > 0);
            ensure!(!has_contents, "{file:?} belongs to another kubelet");
        }
    }
    for directory in &directories {
        check_free(directory, &in_upstream_root(directory))?;
    }

    // CSI drivers mount the whole root with bidirectional propagation.
    host::mount::make_shared(root)?;
    for directory in &directories {
        mount_at(data_dir, directory, &in_upstream_root(directory))?;
    }

    for directory in add_on_directories {
        let at = in_upstream_root(directory);
        if let Err(error) = check_free(directory, &at).and_then(|()| mount_at(data_dir, directory, &at)) {
            tracing::warn!(%error, ?directory, "failed to mount an add-on's directory in {UPSTREAM_ROOT}");
        }
    }
    Ok(())
}

/// A data directory that is upstream's root needs no mounts.
fn link_plugin_directories(data_dir: &Path) -> Result<()> {
    for name in PLUGIN_DIRS {
        let link = data_dir.join(name);
        if !link.is_present() {
            offload::fs::symlink(Path::new("agent").join(name), link)?;
        }
    }
    Ok(())
}

fn sync_cni_directory(data_dir: &Path, has_own_cni_directory: bool) -> Result<()> {
    let own = cni_config_dir_in(data_dir);
    let standard = Path::new(STANDARD_CONFIG_DIR);
    if !has_own_cni_directory {
        return Ok(unmount_from(&own, standard)?);
    }
    // The runtime of the machine's other kubelet would put its pods into this node's network.
    if !has_upstream_root(data_dir) {
        return Ok(());
    }

    host::files::create_dir_if_missing(&own, 0o755)?;
    match check_free(&own, standard) {
        Ok(()) => mount_at(data_dir, &own, standard),
        // Usual beside Podman. A pod that mounts the directory gets a Warning.
        Err(reason) => {
            tracing::info!(%reason, "this node does not use {STANDARD_CONFIG_DIR}");
            Ok(())
        }
    }
}

/// Fails if mounting `directory` at `at` would hide somebody's files.
fn check_free(directory: &Path, at: &Path) -> Result<()> {
    if is_same_file(directory, at) || !at.is_present() || is_deleted(at) {
        return Ok(());
    }
    ensure!(!at.is_link(), "{at:?} is a symlink to another directory");
    ensure!(!is_mount_point(at)?, "another directory is mounted at {at:?}");

    for entry in offload::fs::read_dir(at)? {
        let entry = entry?;
        // A plugin that runs on the host may start before the node.
        let is_plugin_socket = entry.file_type()?.is_socket() && entry.file_name() != "kubelet.sock";
        ensure!(is_plugin_socket, "{:?} belongs to another program", entry.path());
    }
    Ok(())
}

/// Whether this is the mount of a directory that no longer exists, as after a data directory was moved or removed by hand.
fn is_deleted(at: &Path) -> bool {
    at.stat().is_ok_and(|metadata| metadata.nlink() == 0)
}

fn mount_at(data_dir: &Path, directory: &Path, at: &Path) -> Result<()> {
    if is_same_file(directory, at) {
        return Ok(());
    }
    if is_deleted(at) {
        remove_mirror(at)?;
    }

    create_mount_point(data_dir, at, 0o755)?;
    host::mount::make_shared(directory)?;
    Ok(mirror(directory, at)?)
}

fn unmount_from(directory: &Path, at: &Path) -> io::Result<()> {
    if is_deleted(at) {
        return remove_mirror(at);
    }
    // Through a user's symlink, `at` may be the directory itself, on a disk of its own. A container with nested bidirectional
    // volumes leaves several mounts on top of each other.
    while is_same_file(directory, at) && is_mount_point(at)? && at.real_path()? != directory.real_path()? {
        remove_mirror(at)?;
    }
    Ok(())
}

/// Creates a directory and its parents, and records those that were missing for [`remove`].
fn create_mount_point(data_dir: &Path, directory: &Path, mode: u32) -> io::Result<()> {
    if directory.is_present() {
        return Ok(());
    }
    if let Some(parent) = directory.parent() {
        create_mount_point(data_dir, parent, 0o755)?;
    }
    host::files::create_dir(directory, mode)?;

    let records = agent_dir_in(data_dir).join(CREATED_DIRS);
    let links = files::list(&records)?;
    if links.iter().any(|link| link.link_target().is_ok_and(|target| target == directory)) {
        return Ok(());
    }
    offload::fs::create_dir_all(&records)?;
    offload::fs::symlink(directory, records.join(format!("{:03}", links.len())))
}

/// Unmounts the standard paths that lead into this data directory.
pub fn release(data_dir: &Path) -> io::Result<()> {
    let add_on_candidates = files::list(&agent_dir_in(data_dir))?;
    for directory in kubelet_directories(data_dir).iter().chain(&add_on_candidates) {
        unmount_from(directory, &in_upstream_root(directory))?;
    }
    unmount_from(&cni_config_dir_in(data_dir), Path::new(STANDARD_CONFIG_DIR))
}

/// Unmounts the CNI directory, and leaves there the files that other programs wrote to it, such as Podman's package.
pub fn return_cni_files(data_dir: &Path) -> io::Result<()> {
    let own = cni_config_dir_in(data_dir);
    let standard = Path::new(STANDARD_CONFIG_DIR);
    unmount_from(&own, standard)?;

    // The mount may have been gone already, after `skiff stop` or a reboot. What it leaves is an empty directory.
    if !standard.is_directory() || !files::list(standard)?.is_empty() {
        return Ok(());
    }

    for file in files::list(&own)? {
        let copy = standard.join(file.file_name().unwrap_or_default());
        if file.is_regular_file() && !file.ends_with(cni_config::FILE) {
            offload::fs::copy(file, copy)?;
        }
    }
    Ok(())
}

/// Removes the mount points and CNI wrappers that this node created, unless they are in use by now. Call it after [`release`].
pub fn remove(data_dir: &Path) -> io::Result<()> {
    let has_other_node = Path::new(STANDARD_CONFIG_DIR).join(cni_config::FILE).is_present();
    if !has_other_node {
        cni::remove_wrappers()?;
    }

    for link in files::list(&agent_dir_in(data_dir).join(CREATED_DIRS))?.iter().rev() {
        match offload::fs::remove_dir(link.link_target()?) {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty | ErrorKind::ResourceBusy
                ) => {}
            removed => removed?,
        }
    }
    Ok(())
}
