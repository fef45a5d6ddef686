//! Bind mounts that give a directory a second path, with control over which later mounts appear at both.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use offload::PathExt;
use rustix::fs::{CWD, Mode, OFlags};
use rustix::mount::{MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags};

use crate::files::remove::mount_id;

/// Whether both paths exist and lead to the same file.
#[must_use]
pub fn is_same_file(first: &Path, second: &Path) -> bool {
    let (Ok(first), Ok(second)) = (first.stat(), second.stat()) else { return false };
    (first.dev(), first.ino()) == (second.dev(), second.ino())
}

/// Whether something is mounted at `path`. Unlike the mount table, this leaves out mounts that others hide.
pub fn is_mount_point(path: &Path) -> io::Result<bool> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let file = offload::in_place(|| rustix::fs::open(path, flags | OFlags::NOFOLLOW, Mode::empty()))?;
    let parent = offload::in_place(|| rustix::fs::open(path.parent().unwrap_or(path), flags, Mode::empty()))?;
    offload::in_place(|| Ok(mount_id(&file)? != mount_id(&parent)?))
}

/// Bind-mounts `source` and the mounts in it at `at`. If `source` is on a shared mount, later mounts and unmounts below
/// either path propagate to the other.
pub fn mirror(source: &Path, at: &Path) -> io::Result<()> {
    Ok(offload::in_place(|| rustix::mount::mount_bind_recursive(source, at))?)
}

/// Undoes [`mirror`]. The source keeps its mounts.
pub fn remove_mirror(at: &Path) -> io::Result<()> {
    offload::in_place(|| {
        rustix::mount::mount_change(at, MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
    })?;
    Ok(offload::in_place(|| rustix::mount::unmount(at, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW))?)
}

/// Bind-mounts `source` at `at` without propagation between the two. Before Linux 5.12 it is an ordinary bind mount.
pub(crate) fn bind_private(source: &Path, at: &Path) -> io::Result<()> {
    // The propagation must be set before the mount is attached, since that may copy it to other places.
    match private_copy(source) {
        Ok(copy) => offload::in_place(|| {
            rustix::mount::move_mount(copy, "", CWD, at, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
        })?,
        Err(error) if error.kind() == io::ErrorKind::Unsupported => {
            offload::in_place(|| rustix::mount::mount_bind(source, at))?
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

fn private_copy(source: &Path) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let copy = offload::in_place(|| rustix::mount::open_tree(CWD, source, flags))?;
    change_mount(&copy, Change::Private)?;
    Ok(copy)
}

/// A change of one mount.
#[derive(Clone, Copy)]
pub enum Change<'a> {
    /// Nothing propagates to it or from it.
    Private,
    /// Nothing can be written through it.
    ReadOnly,
    /// Its files appear with the same owners inside this user namespace as they have on disk.
    MapIds(BorrowedFd<'a>),
}

/// Changes the mount whose root is `mount`. Needs Linux 5.12.
#[expect(unsafe_code, reason = "rustix has no mount_setattr")]
pub fn change_mount(mount: &OwnedFd, change: Change<'_>) -> io::Result<()> {
    let mut attributes = libc::mount_attr { attr_set: 0, attr_clr: 0, propagation: 0, userns_fd: 0 };
    match change {
        Change::Private => attributes.propagation = libc::MS_PRIVATE,
        Change::ReadOnly => attributes.attr_set = libc::MOUNT_ATTR_RDONLY,
        Change::MapIds(user_namespace) => {
            attributes.attr_set = libc::MOUNT_ATTR_IDMAP;
            attributes.userns_fd = user_namespace.as_raw_fd() as u64;
        }
    }

    // SAFETY: the kernel only reads the path and the attributes, which outlive the call and have the stated size.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attributes,
            size_of_val(&attributes),
        )
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
