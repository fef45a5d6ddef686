//! Copies of mounts that are attached nowhere, and their attributes.

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

use anyhow::{Context, Result};
use libcontainer::syscall::linux::{AT_EMPTY_PATH, MountAttr};
use libcontainer::syscall::syscall::create_syscall;
use rustix::fs::CWD;
use rustix::mount::{MountAttrFlags, MoveMountFlags, OpenTreeFlags};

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
pub fn map_ids(tree: &OwnedFd, user_namespace: &File) -> Result<()> {
    set_attributes(tree, MountAttrFlags::MOUNT_ATTR_IDMAP, user_namespace.as_raw_fd() as u64)
        .context("the file system does not support ID-mapped mounts, which `hostUsers: false` needs")
}

/// Adds attributes to the mount whose root is `mount`.
pub(crate) fn restrict(mount: impl AsFd, flags: MountAttrFlags) -> Result<()> {
    set_attributes(mount, flags, 0)
}

fn set_attributes(mount: impl AsFd, flags: MountAttrFlags, userns_fd: u64) -> Result<()> {
    let attributes = MountAttr { attr_set: flags.bits().into(), attr_clr: 0, propagation: 0, userns_fd };
    let size = size_of::<MountAttr>();
    Ok(create_syscall().mount_setattr(mount.as_fd(), Path::new(""), AT_EMPTY_PATH, &attributes, size)?)
}
