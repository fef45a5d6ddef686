//! Disk usage of a directory tree.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

/// Bytes and inodes used by a directory tree.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Bytes on the disk, in whole blocks.
    pub bytes: u64,
    /// Inodes.
    pub inodes: u64,
}

impl std::ops::Add for DiskUsage {
    type Output = DiskUsage;

    fn add(self, other: DiskUsage) -> DiskUsage {
        DiskUsage { bytes: self.bytes + other.bytes, inodes: self.inodes + other.inodes }
    }
}

impl std::iter::Sum for DiskUsage {
    fn sum<I: Iterator<Item = DiskUsage>>(all: I) -> DiskUsage {
        all.fold(DiskUsage::default(), std::ops::Add::add)
    }
}

/// The usage of `root` and everything below it; zero if it does not exist. Hard links count once, symlinks are not
/// followed, and mounts are skipped. A container that changes the tree meanwhile cannot lead the walk outside it.
pub fn taken(root: &Path) -> io::Result<DiskUsage> {
    offload::in_place(|| walk(root))
}

fn walk(root: &Path) -> io::Result<DiskUsage> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC | OFlags::NOFOLLOW;
    let base = match rustix::fs::open(root, flags, Mode::empty()) {
        Ok(base) => base,
        Err(Errno::NOENT) => return Ok(DiskUsage::default()),
        Err(error) => return Err(error.into()),
    };

    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let mut usage = DiskUsage { bytes: allocated_bytes(&rustix::fs::fstat(&base)?), inodes: 1 };
    let mut counted_hard_links = BTreeSet::new();
    let mut unvisited = vec![PathBuf::from(".")];
    while let Some(directory) = unvisited.pop() {
        let open = match rustix::fs::openat2(&base, &directory, flags, Mode::empty(), resolve) {
            Ok(open) => open,
            // It was removed or replaced, is a mount point, or its path is too long.
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV | Errno::NAMETOOLONG) => continue,
            Err(error) => return Err(error.into()),
        };

        for entry in Dir::read_from(&open)? {
            let entry = entry?;
            let name = entry.file_name();
            if matches!(name.to_bytes(), b"." | b"..") {
                continue;
            }
            let found = match rustix::fs::statat(&open, name, AtFlags::SYMLINK_NOFOLLOW) {
                Ok(found) => found,
                Err(Errno::NOENT) => continue,
                Err(error) => return Err(error.into()),
            };

            let is_directory = FileType::from_raw_mode(found.st_mode) == FileType::Directory;
            if !is_directory && found.st_nlink > 1 && !counted_hard_links.insert(found.st_ino) {
                continue;
            }
            usage = usage + DiskUsage { bytes: allocated_bytes(&found), inodes: 1 };
            if is_directory {
                unvisited.push(directory.join(OsStr::from_bytes(name.to_bytes())));
            }
        }
    }
    Ok(usage)
}

/// `st_blocks` counts 512 bytes, whatever the file system's block size.
fn allocated_bytes(found: &rustix::fs::Stat) -> u64 {
    u64::try_from(found.st_blocks).unwrap_or(0) * 512
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_counts_once_and_links_lead_nowhere() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let at = |name: &str| dir.path().join(name);
        let empty = taken(dir.path()).expect("readable");
        assert_eq!(empty.inodes, 1);
        std::fs::create_dir_all(at("a/b")).expect("made");
        std::fs::write(at("a/b/file"), vec![1; 100_000]).expect("written");
        std::fs::hard_link(at("a/b/file"), at("again")).expect("linked");
        std::os::unix::fs::symlink("/usr", at("a/usr")).expect("linked");
        let full = taken(dir.path()).expect("readable");
        assert_eq!(full.inodes, 5, "itself, two directories, a file with two names, a link");
        assert!((100_000..150_000).contains(&(full.bytes - empty.bytes)), "{full:?}");
        assert_eq!(taken(&at("gone")).expect("no error"), DiskUsage::default());
        assert!(taken(&at("a/usr")).is_err(), "a link is no directory");
    }
}
