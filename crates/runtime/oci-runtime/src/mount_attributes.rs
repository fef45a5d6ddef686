//! Copies of mounts that are attached nowhere, and their attributes.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

use anyhow::{Context, Result};
use libcontainer::syscall::linux::{AT_EMPTY_PATH, AT_RECURSIVE, MountAttr};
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
pub fn map_ids(tree: &OwnedFd, user_namespace: &impl AsRawFd) -> Result<()> {
    let userns_fd = user_namespace.as_raw_fd() as u64;
    set_attributes(
        tree,
        &MountAttr { userns_fd, ..adding(MountAttrFlags::MOUNT_ATTR_IDMAP) },
        Extent::TopMount,
    )
    .context("the file system does not support ID-mapped mounts, which `hostUsers: false` needs")
}

/// Adds attributes to the mount whose root is `mount`.
pub(crate) fn restrict(mount: impl AsFd, flags: MountAttrFlags) -> Result<()> {
    set_attributes(mount, &adding(flags), Extent::TopMount)
}

/// Mounts a tree on an open file or directory.
pub(crate) fn attach_to(tree: &OwnedFd, mount_point: impl AsFd) -> Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(rustix::mount::move_mount(tree, "", mount_point, "", flags)?)
}

/// Which mounts of a tree a change applies to.
#[derive(Clone, Copy)]
pub(crate) enum Extent {
    TopMount,
    WholeTree,
}

pub(crate) fn adding(flags: MountAttrFlags) -> MountAttr {
    MountAttr { attr_set: flags.bits().into(), attr_clr: 0, propagation: 0, userns_fd: 0 }
}

pub(crate) fn set_attributes(mount: impl AsFd, attributes: &MountAttr, extent: Extent) -> Result<()> {
    let flags = match extent {
        Extent::TopMount => AT_EMPTY_PATH,
        Extent::WholeTree => AT_EMPTY_PATH | AT_RECURSIVE,
    };
    Ok(create_syscall().mount_setattr(
        mount.as_fd(),
        Path::new(""),
        flags,
        attributes,
        size_of::<MountAttr>(),
    )?)
}
