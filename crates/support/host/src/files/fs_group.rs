//! Group ownership of a writable volume. Containers may change the tree meanwhile, so the walk uses file descriptors and
//! follows no symbolic link.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, Dir, FileType, Gid, Mode, OFlags};
use rustix::io::Errno;

use crate::files::{descriptor_path, set_mode};

const FILE_BITS: u32 = 0o660;
const DIRECTORY_BITS: u32 = 0o2770;
/// Each level holds two file descriptors.
const MAX_DEPTH: usize = 256;

/// Whether `root` itself has the group and the mode bits that [`apply`] sets.
#[must_use]
pub fn root_matches(root: &Path, group: u32) -> bool {
    offload::fs::metadata(root)
        .is_ok_and(|found| found.gid() == group && found.mode() & DIRECTORY_BITS == DIRECTORY_BITS)
}

/// Makes everything at and under `root` belong to `group`, readable and writable by it. The root changes last, so an
/// interrupted walk does not satisfy [`root_matches`].
///
/// # Errors
/// The first failure; the other files are still changed.
pub fn apply(root: &Path, group: u32) -> io::Result<()> {
    offload::in_place(|| {
        let root = rustix::fs::open(root, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        change_ownership(&root, Gid::from_raw(group), 0)
    })
}

fn change_ownership(file: &OwnedFd, group: Gid, depth: usize) -> io::Result<()> {
    let mode = rustix::fs::fstat(file)?.st_mode;
    let (bits, children) = match FileType::from_raw_mode(mode) {
        FileType::Directory => (Some(DIRECTORY_BITS), change_children(file, group, depth)),
        FileType::Symlink => (None, Ok(())),
        _ => (Some(FILE_BITS), Ok(())),
    };

    rustix::fs::chownat(file, "", None, Some(group), AtFlags::EMPTY_PATH | AtFlags::SYMLINK_NOFOLLOW)?;
    if let Some(bits) = bits {
        set_mode(&descriptor_path(file), (mode & 0o7777) | bits)?;
    }
    children
}

fn change_children(directory: &OwnedFd, group: Gid, depth: usize) -> io::Result<()> {
    if depth >= MAX_DEPTH {
        return Err(io::Error::other(format!("directories are nested more than {MAX_DEPTH} deep")));
    }

    let readable = rustix::fs::openat(directory, ".", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    let mut result = Ok(());
    for entry in Dir::new(readable)? {
        let entry = entry?;
        if matches!(entry.file_name().to_bytes(), b"." | b"..") {
            continue;
        }

        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let changed = match rustix::fs::openat(directory, entry.file_name(), flags, Mode::empty()) {
            Ok(child) => change_ownership(&child, group, depth + 1),
            Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        };
        result = result.and(changed);
    }
    result
}
