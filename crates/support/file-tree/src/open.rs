//! Opening and inspecting entries without leaving the tree.

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{AtFlags, FileType, Mode, OFlags, RawDir, ResolveFlags, SeekFrom, StatxFlags};
use rustix::io::Errno;
use rustix::mount::OpenTreeFlags;

use crate::error::{Action, Error, Limit, Result};
use crate::hash::{Hash, hash};

pub(crate) const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY);

/// A lease's holder is told of the first attempt to open the file, and has a second to release it.
const LEASE_ATTEMPTS: u32 = 100;
const LEASE_INTERVAL: Duration = Duration::from_millis(10);

/// Seconds and nanoseconds since 1970.
pub(crate) type Time = (i64, u32);

/// The result of `statx`.
#[derive(Clone, Copy, Default)]
pub(crate) struct Status {
    pub mount: u64,
    /// Device and inode number. The subvolumes of one btrfs mount repeat inode numbers.
    pub identity: (u64, u64),
    pub links: u32,
    pub mode: u32,
    pub owner: u32,
    pub group: u32,
    pub device: u64,
    pub size: u64,
    pub allocated: u64,
    pub atime: Time,
    pub mtime: Time,
    pub ctime: Time,
}

impl Status {
    pub fn of(file: BorrowedFd) -> Result<Status> {
        Status::at(file, b"").action("inspect")
    }

    pub fn at(directory: BorrowedFd, name: &[u8]) -> Result<Status, Errno> {
        // The last two keep a mount point's server from blocking the call.
        let flags = AtFlags::EMPTY_PATH
            | AtFlags::SYMLINK_NOFOLLOW
            | AtFlags::NO_AUTOMOUNT
            | AtFlags::STATX_DONT_SYNC;
        let found = rustix::fs::statx(directory, name, flags, StatxFlags::BASIC_STATS | StatxFlags::MNT_ID)?;
        Ok(Status {
            mount: found.stx_mnt_id,
            identity: (rustix::fs::makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino),
            links: found.stx_nlink,
            mode: found.stx_mode.into(),
            owner: found.stx_uid,
            group: found.stx_gid,
            device: rustix::fs::makedev(found.stx_rdev_major, found.stx_rdev_minor),
            size: found.stx_size,
            allocated: found.stx_blocks.saturating_mul(512),
            atime: (found.stx_atime.tv_sec, found.stx_atime.tv_nsec),
            mtime: (found.stx_mtime.tv_sec, found.stx_mtime.tv_nsec),
            ctime: (found.stx_ctime.tv_sec, found.stx_ctime.tv_nsec),
        })
    }

    pub fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    pub fn has_links(&self) -> bool {
        self.kind() != FileType::Directory && self.links > 1
    }

    /// Identifies this version of the entry at `path`. A write sets the ctime first and the size last, so both count.
    pub fn stamp(&self, path: &[u8]) -> Hash {
        let numbers = [self.identity.1, self.ctime.0 as u64, self.ctime.1.into(), self.size];
        hash(&[path, numbers.map(u64::to_le_bytes).as_flattened()])
    }
}

pub(crate) fn open_root(root: &Path) -> Result<OwnedFd> {
    let opened = rustix::fs::open(root, DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
    opened.action("open").map_err(|error| error.at(b""))
}

/// A tree without what is mounted inside it, as a bind mount shows it: with the files that those mounts cover.
pub struct Uncovered(OwnedFd);

impl Uncovered {
    /// Creates a mount that is attached nowhere.
    pub fn new(root: &Path) -> Result<Uncovered, Error> {
        let flags =
            OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        let mount = rustix::mount::open_tree(open_root(root)?, c"", flags);
        mount.map(Uncovered).action("look below the mounts in").map_err(|error| error.at(b""))
    }

    /// Is valid in this process, until this is dropped.
    pub fn path(&self) -> PathBuf {
        format!("{}/.", proc_path(self.0.as_fd())).into()
    }
}

pub(crate) fn open_empty_root(root: &Path) -> Result<OwnedFd> {
    let root = open_root(root)?;
    let listing = list(root.as_fd(), 0).map_err(|error| error.at(b""))?;
    if listing.is_empty() { Ok(root) } else { Err(Error::NotEmpty) }
}

/// Crosses no symlink and no mount point. `flags` must rule out opening a device or a FIFO.
pub(crate) fn open_beneath(directory: BorrowedFd, path: &[u8], flags: OFlags) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let mode = if flags.contains(OFlags::CREATE) { Mode::RUSR | Mode::WUSR } else { Mode::empty() };
    rustix::fs::openat2(directory, path, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, mode, resolve)
}

/// Leads to exactly this inode, even if it is a symlink.
pub(crate) fn proc_path(file: BorrowedFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// Opens an `O_PATH` descriptor that is known to be a regular file. Its name may belong to a device by now.
pub(crate) fn reopen(handle: BorrowedFd, access: OFlags) -> Result<File> {
    let mut flags = access | OFlags::NONBLOCK | OFlags::NOATIME | OFlags::CLOEXEC;
    for _ in 0..LEASE_ATTEMPTS {
        match rustix::fs::open(proc_path(handle), flags, Mode::empty()) {
            Err(Errno::WOULDBLOCK) => pause(LEASE_INTERVAL),
            // In a user namespace, the file's owner may be unmapped.
            Err(Errno::PERM) if flags.contains(OFlags::NOATIME) => flags.remove(OFlags::NOATIME),
            opened => return opened.map(File::from).action("open"),
        }
    }
    Err(Error::Leased { path: PathBuf::new() })
}

#[expect(clippy::disallowed_methods, reason = "no event tells of a clock tick or of a released lease")]
pub(crate) fn pause(duration: Duration) {
    std::thread::sleep(duration);
}

/// A directory's names in ascending order, each ended by a zero byte. The caller already holds `held` bytes of names.
pub(crate) fn list(directory: BorrowedFd, held: usize) -> Result<Vec<u8>> {
    rustix::fs::seek(directory, SeekFrom::Start(0)).action("list")?;
    let mut buffer = Vec::with_capacity(32 << 10);
    let mut entries = RawDir::new(directory, buffer.spare_capacity_mut());
    let mut unsorted = Vec::new();
    let mut spans = Vec::new();
    while let Some(entry) = entries.next() {
        let entry = match entry {
            // The directory was removed.
            Err(Errno::NOENT) => break,
            entry => entry.action("list")?,
        };
        let name = entry.file_name().to_bytes_with_nul();
        if !matches!(name, b".\0" | b"..\0") {
            spans.push((unsorted.len() as u32, (unsorted.len() + name.len()) as u32));
            unsorted.extend_from_slice(name);
            Limit::Names.check(held + unsorted.len())?;
        }
    }

    let name_of = |span: &(u32, u32)| &unsorted[span.0 as usize..span.1 as usize];
    spans.sort_unstable_by(|left, right| name_of(left).cmp(name_of(right)));
    // A name that is removed and created again can be returned twice.
    spans.dedup_by(|left, right| name_of(left) == name_of(right));

    let mut listing = Vec::with_capacity(unsorted.len());
    for span in &spans {
        listing.extend_from_slice(name_of(span));
    }
    Ok(listing)
}

/// The names in a result of [`list`].
pub(crate) fn names(listing: &[u8]) -> impl Iterator<Item = &[u8]> {
    listing.split(|byte| *byte == 0).filter(|name| !name.is_empty())
}

/// Appends a name to a relative path. The root's path is empty.
pub(crate) fn push_name(path: &mut Vec<u8>, name: &[u8]) {
    if !path.is_empty() {
        path.push(b'/');
    }
    path.extend_from_slice(name);
}
