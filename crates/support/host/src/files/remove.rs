//! Recursive removal that never crosses a mount point. `clippy.toml` bans every other way to remove a directory tree.
//!
//! Mounts are compared by mount ID, because a bind mount of the same file system has the same device number. The walk
//! uses file descriptors and follows no symlink, so a container that changes the tree meanwhile cannot redirect it.

use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, Mode, OFlags, StatxFlags};
use rustix::io::Errno;

const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Removes `path` and everything below it. A missing path is not an error; a symlink is removed, not followed.
///
/// # Errors
/// [`io::ErrorKind::ResourceBusy`] if `path` or anything below it is a mount point, whose contents are left untouched.
/// Errors name the directory in which removal stopped.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    offload::in_place(|| walk_and_remove(path))
}

fn walk_and_remove(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("refusing to remove {path:?}")));
    };
    let directory = match rustix::fs::open(parent, DIRECTORY, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(()),
        opened => opened?,
    };

    let mut walk = Walk {
        mount: mount_id(&directory)?,
        directory,
        path: parent.to_owned(),
        subdirectories: Vec::new(),
        ancestors: Vec::new(),
    };
    walk.remove(&CString::new(name.as_bytes())?)
        .map_err(|error| io::Error::new(error.kind(), format!("in {:?}: {error}", walk.path)))
}

/// A depth-first walk with one open directory, so that neither the stack nor descriptors limit the depth.
struct Walk {
    mount: u64,
    directory: OwnedFd,
    /// Path of `directory`, for error messages only.
    path: PathBuf,
    /// Subdirectories of `directory` that are still to be removed.
    subdirectories: Vec<CString>,
    ancestors: Vec<Ancestor>,
}

/// A directory that the walk returns to when `child` is empty.
struct Ancestor {
    inode: u64,
    child: CString,
    subdirectories: Vec<CString>,
}

impl Walk {
    fn remove(&mut self, root: &CStr) -> io::Result<()> {
        self.unlink_or_queue(root)?;
        loop {
            if let Some(child) = self.subdirectories.pop() {
                self.descend(child)?;
            } else if let Some(parent) = self.ancestors.pop() {
                self.ascend(parent)?;
            } else {
                return Ok(());
            }
        }
    }

    fn unlink_or_queue(&mut self, name: &CStr) -> io::Result<()> {
        match rustix::fs::unlinkat(&self.directory, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(Errno::ISDIR) => self.subdirectories.push(name.to_owned()),
            Err(Errno::BUSY) => return Err(mount_point_error(name)),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn descend(&mut self, child: CString) -> io::Result<()> {
        let opened =
            match rustix::fs::openat(&self.directory, &child, DIRECTORY | OFlags::NOFOLLOW, Mode::empty()) {
                Err(Errno::NOENT) => return Ok(()),
                opened => opened?,
            };
        if mount_id(&opened)? != self.mount {
            return Err(mount_point_error(&child));
        }

        let inode = rustix::fs::fstat(&self.directory)?.st_ino;
        self.path.push(OsStr::from_bytes(child.to_bytes()));
        self.ancestors.push(Ancestor {
            inode,
            child,
            subdirectories: std::mem::take(&mut self.subdirectories),
        });
        self.directory = opened;

        for entry in Dir::read_from(&self.directory)? {
            let entry = entry?;
            if !matches!(entry.file_name().to_bytes(), b"." | b"..") {
                self.unlink_or_queue(entry.file_name())?;
            }
        }
        Ok(())
    }

    fn ascend(&mut self, parent: Ancestor) -> io::Result<()> {
        let opened = rustix::fs::openat(&self.directory, c"..", DIRECTORY, Mode::empty())?;
        if mount_id(&opened)? != self.mount || rustix::fs::fstat(&opened)?.st_ino != parent.inode {
            return Err(io::Error::other("the directory was moved during its removal"));
        }

        self.path.pop();
        self.directory = opened;
        self.subdirectories = parent.subdirectories;
        match rustix::fs::unlinkat(&self.directory, &parent.child, AtFlags::REMOVEDIR) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

fn mount_point_error(name: &CStr) -> io::Error {
    io::Error::new(io::ErrorKind::ResourceBusy, format!("{name:?} is a mount point; unmount it first"))
}

pub(crate) fn mount_id(file: &OwnedFd) -> io::Result<u64> {
    let status = rustix::fs::statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)?;
    if StatxFlags::from_bits_retain(status.stx_mask).contains(StatxFlags::MNT_ID) {
        return Ok(status.stx_mnt_id);
    }

    // Before Linux 5.8 only procfs has it.
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok());
    id.ok_or_else(|| io::Error::other("the kernel reports no mount ID"))
}

// Tests with real mounts are in the kubelet's `tests/it/cleanup.rs`, which has a mount namespace.
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlinks_are_removed_and_not_followed() {
        let temp = tempfile::tempdir().unwrap();
        let at = |name: &str| temp.path().join(name);
        for directory in ["tree/a/b", "tree/c", "outside"] {
            std::fs::create_dir_all(at(directory)).unwrap();
            std::fs::write(at(directory).join("file"), "data").unwrap();
        }
        for link in ["tree/a/link", "link"] {
            std::os::unix::fs::symlink(at("outside"), at(link)).unwrap();
        }
        for path in ["tree", "link/", "missing", "missing/child"] {
            remove_tree(&at(path)).unwrap();
            assert!(at(path).symlink_metadata().is_err(), "{path}");
        }
        assert_eq!(remove_tree(&at("outside/..")).unwrap_err().kind(), io::ErrorKind::InvalidInput);
        assert!(at("outside/file").exists());
    }

    #[test]
    fn a_tree_deeper_than_any_path_is_removed() {
        let temp = tempfile::tempdir().unwrap();
        let mut directory = rustix::fs::open(temp.path(), DIRECTORY, Mode::empty()).unwrap();
        for _ in 0..5000 {
            rustix::fs::mkdirat(&directory, c"d", Mode::RWXU).unwrap();
            directory = rustix::fs::openat(&directory, c"d", DIRECTORY, Mode::empty()).unwrap();
        }
        drop(directory);
        remove_tree(&temp.path().join("d")).unwrap();
        assert!(!temp.path().join("d").exists());
    }
}
