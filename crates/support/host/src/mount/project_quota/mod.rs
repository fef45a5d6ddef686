//! Limits the size of a directory tree, with the project quotas of XFS and ext4.
//!
//! A directory's project ID is one of a few that are derived from its inode number and its time of creation. So it follows the
//! directory through renames, a copy gets another, and no record is needed. Above all, a file's owner can change its project ID:
//! an ID that is not derived from the directory is never trusted, or a user could have another's limit changed or removed.

mod calls;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use offload::PathExt;
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, StatxFlags};
use rustix::io::Errno;

use self::calls::{Attributes, Quota};
use crate::files::descriptor_path;

const XFS_MAGIC: u64 = 0x5846_5342;
const EXT4_MAGIC: u64 = 0xef53;

/// IDs are from here to twice this: far from those of administrators, Docker and upstream's kubelet, and positive as an `int`.
const FIRST_ID: u32 = 1 << 30;
/// How many IDs a directory can choose from.
const CANDIDATES: usize = 8;
/// The files in which an administrator names projects: `NAME:ID`, and `ID:PATH`.
const PROJECT_FILES: [&str; 2] = ["/etc/projid", "/etc/projects"];

/// Empty files use no blocks, but their inodes fill a disk too. Any other file takes at least twice this many KiB.
const KIBIBYTES_PER_INODE: u64 = 2;
const SPARE_INODES: u64 = 1024;
/// Each level holds two file descriptors.
const MAX_DEPTH: usize = 256;

const READ_DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Why a directory cannot be limited. The messages continue "cannot limit DIRECTORY: ".
#[derive(Debug, thiserror::Error)]
pub enum QuotaError {
    /// The file system has no project quotas.
    #[error("its file system, {kind} at {}, has no project quotas; use a directory on XFS or ext4", at.display())]
    Unsupported {
        /// The type of the file system.
        kind: String,
        /// Its mount point.
        at: PathBuf,
    },
    /// XFS could enforce them.
    #[error(
        "its file system, xfs at {}, does not enforce project quotas; unmount it and mount it with the option prjquota, or boot \
         with rootflags=prjquota if it is the root file system",
        .0.display()
    )]
    OffOnXfs(PathBuf),
    /// ext4 could enforce them.
    #[error(
        "its file system, ext4 at {}, does not enforce project quotas; unmount it, run `tune2fs -O project -Q prjquota DEVICE`, \
         and mount it with the option prjquota",
        .0.display()
    )]
    OffOnExt4(PathBuf),
    /// Projects do not nest, and the kernel renames nothing in a project's directory that has another ID.
    #[error("it is within project {0}, and projects cannot be nested; use a directory outside it")]
    Nested(u32),
    /// Only the machine's root may set quotas.
    #[error(
        "setting project quotas needs root outside any user namespace, which a rootless node does not have"
    )]
    NotPermitted,
    /// Others use all of its candidates.
    #[error("all {CANDIDATES} project IDs that it can get are in use")]
    NoFreeId,
    /// Any other failure.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Checks that directories which are created in `parent` can be limited. It need not exist yet. Changes nothing.
pub fn check(parent: &Path) -> Result<(), QuotaError> {
    offload::in_place(|| {
        let existing = parent.ancestors().find(|ancestor| ancestor.is_present()).unwrap_or(parent);
        let directory = open_on_enforcing_file_system(existing)?;
        check_outside_projects(&directory)
    })
}

/// Limits a directory and all that is in it to `bytes`. A limit that it has already is never lowered, so callers need not take
/// turns to raise it. This walks the tree unless the directory has its project already.
pub fn limit(path: &Path, bytes: u64) -> Result<(), QuotaError> {
    let kibibytes = bytes.div_ceil(1024).max(1);
    let set_limits = |directory: &OwnedFd, project| {
        Quota::set_limits(directory, project, kibibytes, kibibytes / KIBIBYTES_PER_INODE + SPARE_INODES)
    };

    offload::in_place(|| {
        let directory = open_on_enforcing_file_system(path)?;
        let attributes = Attributes::read(&directory)?;
        let candidates = candidate_ids(&directory)?;
        let has_own_id = candidates.contains(&attributes.project);
        if has_own_id && attributes.is_inherited() {
            if Quota::read(&directory, attributes.project)?.max_kibibytes < kibibytes {
                set_limits(&directory, attributes.project)?;
            }
            return Ok(());
        }

        if let Some(parent) = open_beside(&directory, c"..", READ_DIRECTORY)? {
            check_outside_projects(&parent)?;
        }
        let project =
            if has_own_id { attributes.project } else { free_id(&directory, &candidates, &named_ids()?)? };

        // The flag comes last, so that an interrupted attempt is repeated, with the same ID.
        attributes.with_project(project, false).write(&directory)?;
        assign_children(&directory, project, 0)?;
        set_limits(&directory, project)?;
        Ok(attributes.with_project(project, true).write(&directory)?)
    })
}

/// Whether [`limit`] has been applied to the directory, and is in force.
pub fn is_limited(path: &Path) -> io::Result<bool> {
    offload::in_place(|| {
        let directory = rustix::fs::open(path, READ_DIRECTORY, Mode::empty())?;
        match own_attributes(&directory)? {
            Some(attributes) if attributes.is_inherited() && calls::enforces_limits(&directory)? => {
                Ok(Quota::read(&directory, attributes.project)?.max_kibibytes > 0)
            }
            _ => Ok(false),
        }
    })
}

/// Removes the limit of a directory that is about to be removed, which frees its project ID. Any other path needs nothing.
pub fn release(path: &Path) -> io::Result<()> {
    offload::in_place(|| {
        let directory = match rustix::fs::open(path, READ_DIRECTORY | OFlags::NOFOLLOW, Mode::empty()) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(()),
            opened => opened?,
        };
        let Some(attributes) = own_attributes(&directory)? else { return Ok(()) };

        match Quota::set_limits(&directory, attributes.project, 0, 0) {
            // Quotas have been turned off since.
            Err(error)
                if matches!(
                    Errno::from_io_error(&error),
                    Some(Errno::NOSYS | Errno::SRCH | Errno::INVAL)
                ) =>
            {
                Ok(())
            }
            cleared => cleared,
        }
    })
}

fn magic_number(file: &OwnedFd) -> io::Result<u64> {
    Ok(rustix::fs::fstatfs(file)?.f_type as u64)
}

fn open_on_enforcing_file_system(path: &Path) -> Result<OwnedFd, QuotaError> {
    let directory = rustix::fs::open(path, READ_DIRECTORY, Mode::empty()).map_err(io::Error::from)?;
    let magic = magic_number(&directory)?;
    if !matches!(magic, XFS_MAGIC | EXT4_MAGIC) || !calls::enforces_limits(&directory)? {
        let mount = crate::mount::mount_containing(path)?;
        return Err(match mount.kind.as_str() {
            "xfs" => QuotaError::OffOnXfs(mount.at),
            "ext4" => QuotaError::OffOnExt4(mount.at),
            _ => QuotaError::Unsupported { kind: mount.kind, at: mount.at },
        });
    }

    // Reading a project's quota takes the same right as setting it.
    match Quota::read(&directory, 0) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(QuotaError::NotPermitted),
        read => Ok(read.map(|_| directory)?),
    }
}

fn check_outside_projects(parent: &OwnedFd) -> Result<(), QuotaError> {
    let attributes = Attributes::read(parent)?;
    if attributes.is_inherited() { Err(QuotaError::Nested(attributes.project)) } else { Ok(()) }
}

/// `None` unless the directory has one of its own IDs.
fn own_attributes(directory: &OwnedFd) -> io::Result<Option<Attributes>> {
    if !matches!(magic_number(directory)?, XFS_MAGIC | EXT4_MAGIC) {
        return Ok(None);
    }

    let attributes = Attributes::read(directory)?;
    Ok(candidate_ids(directory)?.contains(&attributes.project).then_some(attributes))
}

fn candidate_ids(directory: &OwnedFd) -> io::Result<[u32; CANDIDATES]> {
    let found = rustix::fs::statx(directory, "", AtFlags::EMPTY_PATH, StatxFlags::INO | StatxFlags::BTIME)?;
    Ok(derive_ids(found.stx_ino, found.stx_btime.tv_sec, found.stx_btime.tv_nsec))
}

/// Format 1. Existing directories are recognized by this, so it must not change.
fn derive_ids(inode: u64, created_seconds: i64, created_nanoseconds: u32) -> [u32; CANDIDATES] {
    let identity = format!("skiff-project-1 {inode} {created_seconds} {created_nanoseconds}");
    let digest = ring::digest::digest(&ring::digest::SHA256, identity.as_bytes());
    let (words, _) = digest.as_ref().as_chunks();
    std::array::from_fn(|index| FIRST_ID + u32::from_be_bytes(words[index]) % FIRST_ID)
}

/// The IDs that an administrator has named, who may not have used them yet.
fn named_ids() -> io::Result<BTreeSet<u32>> {
    let mut ids = BTreeSet::new();
    for file in PROJECT_FILES {
        match crate::files::read_lossy(file) {
            Ok(text) => ids.extend(ids_in(&text)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(io::Error::new(error.kind(), format!("{file}: {error}"))),
        }
    }
    Ok(ids)
}

fn ids_in(project_file: &str) -> impl Iterator<Item = u32> {
    project_file.split([':', '\n']).filter_map(|field| field.trim().parse().ok())
}

fn free_id(directory: &OwnedFd, candidates: &[u32], named: &BTreeSet<u32>) -> Result<u32, QuotaError> {
    // XFS gives every project the limits of project 0, unless it has its own.
    let default_limits = Quota::read(directory, 0)?.limits();
    for candidate in candidates.iter().filter(|candidate| !named.contains(candidate)) {
        let quota = Quota::read(directory, *candidate)?;
        let has_limits = quota.limits() != [0; 4] && quota.limits() != default_limits;
        if quota.used_inodes == 0 && quota.used_bytes == 0 && !has_limits {
            return Ok(*candidate);
        }
    }
    Err(QuotaError::NoFreeId)
}

/// Opens an entry of a directory without following a symlink; `None` if it is gone or on another mount.
fn open_beside(directory: &OwnedFd, name: &std::ffi::CStr, flags: OFlags) -> io::Result<Option<OwnedFd>> {
    match rustix::fs::openat2(directory, name, flags | OFlags::NOFOLLOW, Mode::empty(), ResolveFlags::NO_XDEV)
    {
        Err(Errno::NOENT | Errno::XDEV) => Ok(None),
        opened => Ok(Some(opened?)),
    }
}

/// Containers may change the tree meanwhile, so the walk uses file descriptors. Symlinks and special files keep their project:
/// the request needs an open file.
fn assign_children(directory: &OwnedFd, project: u32, depth: usize) -> io::Result<()> {
    if depth >= MAX_DEPTH {
        return Err(io::Error::other(format!("directories are nested more than {MAX_DEPTH} deep")));
    }

    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        if matches!(entry.file_name().to_bytes(), b"." | b"..") {
            continue;
        }
        let Some(found) = open_beside(directory, entry.file_name(), OFlags::PATH | OFlags::CLOEXEC)? else {
            continue;
        };
        let is_directory = match FileType::from_raw_mode(rustix::fs::fstat(&found)?.st_mode) {
            FileType::Directory => true,
            FileType::RegularFile => false,
            _ => continue,
        };

        // Without `NONBLOCK`, a lease on the file would hold this up.
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let child = rustix::fs::open(descriptor_path(&found), flags, Mode::empty())?;
        drop(found);

        let assigned = Attributes::read(&child)?.with_project(project, is_directory).write(&child);
        assigned
            .map_err(|error| io::Error::new(error.kind(), format!("{:?}: {error}", entry.file_name())))?;
        if is_directory {
            assign_children(&child, project, depth + 1)?;
        }
    }
    Ok(())
}
