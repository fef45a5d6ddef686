//! Copies of mounts that are attached nowhere.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use anyhow::{Context, Result};
use host::mount::bind_mounts::{Change, change_mount};
use rustix::fs::CWD;
use rustix::mount::{MoveMountFlags, OpenTreeFlags};

/// A recursive bind mount of `path`. Unless it is attached, it is unmounted when it is closed.
pub fn clone_tree(path: &Path) -> Result<OwnedFd> {
    let flags =
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
    rustix::mount::open_tree(CWD, path, flags).with_context(|| format!("failed to bind-mount {path:?}"))
}

/// Mounts a tree at `path`.
pub fn attach(tree: &OwnedFd, path: &Path) -> Result<()> {
    rustix::mount::move_mount(tree, "", CWD, path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
        .with_context(|| format!("failed to mount {path:?}"))
}

/// Makes the files of a tree's top mount appear with the same owners inside `user_namespace` as they have on disk.
pub fn map_ids(tree: &OwnedFd, user_namespace: &impl AsFd) -> Result<()> {
    change_mount(tree, Change::MapIds(user_namespace.as_fd()))
        .context("the file system does not support ID-mapped mounts, which `hostUsers: false` needs")
}
