//! A depth-first walk in the order of names, which is the same on every file system.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use rustix::fs::{FileType, OFlags};
use rustix::io::Errno;

use crate::error::{Action, Limit, Result};
use crate::hash::Hasher;
use crate::open::{DIRECTORY, Status, list, names, open_beneath, push_name};

const MAX_REPORTED_MOUNTS: usize = 8;

/// What one walk found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Survey {
    /// Allocated bytes. Hard links count once.
    pub bytes: u64,
    /// Whether some regular file has fewer bytes allocated than its size.
    pub has_holes: bool,
    /// A hex digest of every entry's path, inode number and ctime. It is the same after a reboot.
    pub fingerprint: String,
    /// The first eight mount points, relative to the root. Each counts as an empty directory.
    pub mounts: Vec<PathBuf>,
}

pub(crate) struct Entry<'a> {
    parent: BorrowedFd<'a>,
    pub name: &'a [u8],
    pub path: &'a [u8],
    pub status: &'a Status,
}

impl Entry<'_> {
    /// An `O_PATH` descriptor, or `None` if the name no longer belongs to this inode.
    pub fn handle(&self) -> Result<Option<OwnedFd>> {
        self.open(OFlags::PATH)
    }

    /// Empty unless it is a symlink.
    pub fn link_target(&self, handle: BorrowedFd) -> Result<Vec<u8>> {
        if self.status.kind() != FileType::Symlink {
            return Ok(Vec::new());
        }
        Ok(rustix::fs::readlinkat(handle, c"", Vec::new()).action("read")?.into_bytes())
    }

    fn open(&self, flags: OFlags) -> Result<Option<OwnedFd>> {
        let opened = match open_beneath(self.parent, self.name, flags) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => return Ok(None),
            opened => opened.action("open")?,
        };

        // A new inode of another type can have the old one's number.
        let now = Status::of(opened.as_fd())?;
        let is_same = now.identity == self.status.identity && now.kind() == self.status.kind();
        Ok(is_same.then_some(opened))
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Step<'a> {
    /// A directory, with its names.
    Enter(&'a Entry<'a>, &'a [u8]),
    /// The directory again, after its entries. A mount point has no descriptor.
    Leave(&'a Entry<'a>, Option<BorrowedFd<'a>>),
    /// Anything but a directory.
    File(&'a Entry<'a>),
    /// A listed name that vanished.
    Gone(&'a [u8]),
}

pub(crate) fn walk(root: BorrowedFd, visit: &mut dyn FnMut(Step) -> Result<()>) -> Result<Survey> {
    walk_part(root, &|_| None, visit)
}

/// `choose` may return a listing of some of a directory's names. Only those are then visited.
pub(crate) fn walk_part(
    root: BorrowedFd,
    choose: &dyn Fn(&Entry) -> Option<Vec<u8>>,
    visit: &mut dyn FnMut(Step) -> Result<()>,
) -> Result<Survey> {
    let status = Status::of(root).map_err(|error| error.at(b""))?;
    let mut walk = Walk {
        choose,
        visit,
        mount: status.mount,
        depth: 0,
        held_names: 0,
        survey: Survey::default(),
        fingerprint: Hasher::new(),
        counted_links: BTreeSet::new(),
    };

    let entry = Entry { parent: root, name: b"", path: b"", status: &status };
    walk.directory(&entry, Some(root)).map_err(|error| error.at(b""))?;
    Ok(Survey { fingerprint: walk.fingerprint.finish_hex(), ..walk.survey })
}

struct Walk<'a> {
    choose: &'a dyn Fn(&Entry) -> Option<Vec<u8>>,
    visit: &'a mut dyn FnMut(Step) -> Result<()>,
    mount: u64,
    depth: usize,
    held_names: usize,
    survey: Survey,
    fingerprint: Hasher,
    counted_links: BTreeSet<(u64, u64)>,
}

impl Walk<'_> {
    fn directory(&mut self, entry: &Entry, opened: Option<BorrowedFd>) -> Result<()> {
        Limit::Depth.check(self.depth)?;
        self.count(entry)?;
        let Some(directory) = opened else {
            (self.visit)(Step::Enter(entry, b""))?;
            return (self.visit)(Step::Leave(entry, None));
        };

        let listing = (self.choose)(entry).map_or_else(|| list(directory, self.held_names), Ok)?;
        (self.visit)(Step::Enter(entry, &listing))?;

        self.depth += 1;
        self.held_names += listing.len();
        let mut path = entry.path.to_vec();
        for name in names(&listing) {
            path.truncate(entry.path.len());
            push_name(&mut path, name);
            self.child(directory, name, &path).map_err(|error| error.at(&path))?;
        }
        self.held_names -= listing.len();
        self.depth -= 1;

        (self.visit)(Step::Leave(entry, opened))
    }

    fn child(&mut self, parent: BorrowedFd, name: &[u8], path: &[u8]) -> Result<()> {
        Limit::Path.check(path.len())?;
        let status = match Status::at(parent, name) {
            Ok(status) if status.mount == self.mount => status,
            Ok(_) => return self.mount_point(parent, name, path),
            Err(Errno::NOENT) => return (self.visit)(Step::Gone(name)),
            // FUSE refuses even root.
            Err(_) if matches!(open_beneath(parent, name, OFlags::PATH), Err(Errno::XDEV)) => {
                return self.mount_point(parent, name, path);
            }
            Err(error) => return Err(error).action("inspect"),
        };

        let entry = Entry { parent, name, path, status: &status };
        if status.kind() != FileType::Directory {
            self.count(&entry)?;
            return (self.visit)(Step::File(&entry));
        }
        match entry.open(DIRECTORY)? {
            Some(opened) => self.directory(&entry, Some(opened.as_fd())),
            None => (self.visit)(Step::Gone(name)),
        }
    }

    /// The covered entry cannot be inspected, and nothing of the mounted one may be revealed.
    fn mount_point(&mut self, parent: BorrowedFd, name: &[u8], path: &[u8]) -> Result<()> {
        if self.survey.mounts.len() < MAX_REPORTED_MOUNTS {
            self.survey.mounts.push(OsStr::from_bytes(path).into());
        }

        let status = Status { mode: FileType::Directory.as_raw_mode() | 0o755, ..Status::default() };
        self.directory(&Entry { parent, name, path, status: &status }, None)
    }

    fn count(&mut self, entry: &Entry) -> Result<()> {
        let status = entry.status;
        let numbers = [status.identity.1, status.ctime.0 as u64, status.ctime.1.into()];
        self.fingerprint.add(&[entry.path, numbers.map(u64::to_le_bytes).as_flattened()]);

        if !status.has_links() || self.counted_links.insert(status.identity) {
            self.survey.bytes = self.survey.bytes.saturating_add(status.allocated);
        }
        self.survey.has_holes |= status.kind() == FileType::RegularFile && status.allocated < status.size;
        Limit::Entries.check(self.counted_links.len())
    }
}
