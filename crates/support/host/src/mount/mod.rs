//! Mounting and unmounting, behind a trait so that volume code runs in tests without privileges.
//!
//! This part also owns bind mounts and project quotas. It knows no volume.

pub mod bind_mounts;
pub mod known_mounts;
pub mod project_quota;

use std::ffi::{CString, OsString};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use offload::PathExt;
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};

use crate::containers::overlay::mount_overlay;

/// Mounts on this node.
pub trait Mounts: Send + Sync {
    /// Mounts a tmpfs, of at most `size` bytes if given.
    fn tmpfs(&self, at: &Path, size: Option<u64>) -> io::Result<()>;

    /// Mounts a hugetlbfs of at most `size` bytes. Fails if the kernel has no pages of `page_size` bytes.
    fn hugetlbfs(&self, at: &Path, page_size: u64, size: u64) -> io::Result<()>;

    /// Bind-mounts `source` at `at`.
    fn bind(&self, source: &Path, at: &Path) -> io::Result<()>;

    /// Like [`Mounts::bind`], but later mounts below one path do not appear below the other.
    fn bind_private(&self, source: &Path, at: &Path) -> io::Result<()> {
        self.bind(source, at)
    }

    /// Mounts a read-only overlay of directories, topmost first.
    fn layers(&self, layers: &[PathBuf], at: &Path) -> io::Result<()>;

    /// Unmounts `at`, even while in use.
    fn unmount(&self, at: &Path) -> io::Result<()>;

    /// The mount points at or under `directory`, innermost last. They start with `directory` as given, even if its
    /// parents are symlinks.
    fn under(&self, directory: &Path) -> io::Result<Vec<PathBuf>>;
}

/// The real mounts of this process's mount namespace.
#[derive(Debug, Clone, Copy, Default)]
pub struct LinuxMounts;

impl Mounts for LinuxMounts {
    fn tmpfs(&self, at: &Path, size: Option<u64>) -> io::Result<()> {
        let mut options = String::from("mode=0777");
        if let Some(size) = size {
            options.push_str(&format!(",size={size}"));
        }
        let options = CString::new(options).map_err(io::Error::other)?;

        let flags = MountFlags::NOSUID | MountFlags::NODEV;
        offload::in_place(|| rustix::mount::mount("tmpfs", at, "tmpfs", flags, options.as_c_str()))
            .map_err(io::Error::from)
    }

    fn hugetlbfs(&self, at: &Path, page_size: u64, size: u64) -> io::Result<()> {
        let options = CString::new(format!("pagesize={page_size},size={size}")).map_err(io::Error::other)?;
        let flags = MountFlags::NOSUID | MountFlags::NODEV;
        offload::in_place(|| rustix::mount::mount("nodev", at, "hugetlbfs", flags, options.as_c_str()))
            .map_err(io::Error::from)
    }

    fn bind(&self, source: &Path, at: &Path) -> io::Result<()> {
        offload::in_place(|| rustix::mount::mount_bind(source, at)).map_err(io::Error::from)
    }

    fn bind_private(&self, source: &Path, at: &Path) -> io::Result<()> {
        crate::mount::bind_mounts::bind_private(source, at)
    }

    fn layers(&self, layers: &[PathBuf], at: &Path) -> io::Result<()> {
        let flags = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
        let [only] = layers else { return mount_overlay(layers, at, flags, &[]) };

        self.bind(only, at)?;
        // A bind mount takes flags only on remount.
        if let Err(error) =
            offload::in_place(|| rustix::mount::mount_remount(at, MountFlags::BIND | flags, ""))
        {
            // Fail closed: do not leave a writable mount.
            self.unmount(at)?;
            return Err(error.into());
        }
        Ok(())
    }

    fn unmount(&self, at: &Path) -> io::Result<()> {
        let flags = UnmountFlags::DETACH | UnmountFlags::NOFOLLOW;
        offload::in_place(|| rustix::mount::unmount(at, flags)).map_err(io::Error::from)
    }

    fn under(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        let resolved = crate::files::paths::resolve_parent(directory)?;
        let mut mount_points = Vec::new();
        for mount in table()? {
            if let Ok(relative) = mount.at.strip_prefix(&resolved) {
                mount_points.push(directory.iter().chain(relative).collect());
            }
        }
        Ok(mount_points)
    }
}

/// Gives all mounts of this mount namespace shared propagation, as systemd does at boot.
pub fn make_all_shared() -> io::Result<()> {
    let flags = MountPropagationFlags::SHARED | MountPropagationFlags::REC;
    offload::in_place(|| rustix::mount::mount_change("/", flags)).map_err(io::Error::from)
}

/// Gives the mount that contains `path` shared propagation, unless it has that already.
pub fn make_shared(path: &Path) -> io::Result<()> {
    let mount = mount_containing(path)?;
    offload::in_place(|| rustix::mount::mount_change(mount.at, MountPropagationFlags::SHARED))
        .map_err(io::Error::from)
}

/// Unmounts everything at and under `directory`, so that it can be removed. Returns the first error.
pub fn unmount_under(mounts: &dyn Mounts, directory: &Path) -> io::Result<()> {
    let mut found = mounts.under(directory)?;
    while let Some(at) = found.pop() {
        // With mount propagation, one call may have unmounted several of them.
        if let Err(error) = mounts.unmount(&at)
            && mounts.under(&at)?.contains(&at)
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Bind-mounts `relative` under `root` at `mount_point`, replacing any mount there, as for a subPath. Symlinks, even ones
/// created concurrently, cannot lead outside `root`. Missing directories are created.
pub fn bind_beneath(mounts: &dyn Mounts, root: &Path, relative: &Path, mount_point: &Path) -> io::Result<()> {
    let target = crate::files::open_beneath(root, relative)?;

    // Trying is cheaper than reading the mount table, which grows with every subPath. These errors mean that nothing is mounted.
    if let Err(error) = mounts.unmount(mount_point)
        && !matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::NotFound)
    {
        return Err(error);
    }

    crate::files::create_mount_point(&target, mount_point)?;
    mounts.bind(&crate::files::descriptor_path(&target), mount_point)
}

/// One line of the mount table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// Mount point.
    pub at: PathBuf,
    /// The file system's `MAJOR:MINOR`. Unlike `st_dev`, it is the same for all subvolumes of a btrfs.
    pub device: String,
    /// File system type.
    pub kind: String,
    /// Options of the file system itself.
    pub options: Vec<String>,
    /// Mounts propagate to and from its peers.
    pub is_shared: bool,
    /// Mounts propagate to it from its master.
    pub is_slave: bool,
}

/// The mount table of this process.
pub fn table() -> io::Result<Vec<Mount>> {
    let table = offload::fs::read("/proc/self/mountinfo")?;
    Ok(table.split(|byte| *byte == b'\n').filter_map(parse_line).collect())
}

/// The type of the file system that contains `path`.
pub fn filesystem_of(path: &Path) -> io::Result<String> {
    mount_containing(path).map(|mount| mount.kind)
}

/// The mount that contains `path`.
pub fn mount_containing(path: &Path) -> io::Result<Mount> {
    let path = path.real_path()?;
    let containing = table()?.into_iter().filter(|mount| path.starts_with(&mount.at));
    // Of several mounts on one mount point, the last is visible, and `max_by_key` returns the last of equals.
    let innermost = containing.max_by_key(|mount| mount.at.as_os_str().len());
    innermost.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))
}

fn parse_line(line: &[u8]) -> Option<Mount> {
    // The mount point keeps its bytes, or it could not be unmounted.
    let at = line.split(|byte| *byte == b' ').nth(4)?;

    let line = String::from_utf8_lossy(line);
    let (left, right) = line.split_once(" - ")?;
    let mut right = right.split(' ');
    let kind = right.next()?.to_owned();
    let options = right.nth(1).unwrap_or_default().split(',').map(str::to_owned).collect();

    let device = left.split(' ').nth(2)?.to_owned();
    let has_tag = |tag: &str| left.split(' ').skip(6).any(|field| field.starts_with(tag));
    let is_shared = has_tag("shared:");
    let is_slave = has_tag("master:");
    Some(Mount { at: PathBuf::from(unescape(at)), device, kind, options, is_shared, is_slave })
}

/// The table writes blanks and backslashes as three octal digits.
fn unescape(text: &[u8]) -> OsString {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((first, tail)) = rest.split_first() {
        if *first == b'\\'
            && let Some(byte) = tail.get(..3).and_then(parse_octal)
        {
            bytes.push(byte);
            rest = &tail[3..];
        } else {
            bytes.push(*first);
            rest = tail;
        }
    }
    OsString::from_vec(bytes)
}

fn parse_octal(digits: &[u8]) -> Option<u8> {
    u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_the_table_are_understood() {
        let line = b"36 35 98:0 / /mnt/with\\040blank\xe9 rw,noatime master:1 - cgroup cgroup rw,cpu,cpuacct";
        let mount = parse_line(line).expect("a well-formed line");
        assert_eq!(mount.at.as_os_str().as_encoded_bytes(), b"/mnt/with blank\xe9");
        assert_eq!(mount.kind, "cgroup");
        assert_eq!(mount.options, ["rw", "cpu", "cpuacct"]);
    }

    #[test]
    fn the_file_system_of_proc_is_proc() {
        assert_eq!(filesystem_of(Path::new("/proc/self")).expect("proc is mounted"), "proc");
    }
}
