//! Copying a tree with reflinks, in passes.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::apply::Applier;
use crate::change::{Change, Sink};
use crate::error::{Action, Error};
use crate::open::{open_empty_root, open_root};
use crate::scan::{Contents, Index, scan};
use crate::settle::{Cutoff, write_back};

/// Whether the directory's file system has reflinks. The directory stays unchanged.
pub fn can_clone(directory: &Path) -> Result<bool, Error> {
    let directory = open_root(directory)?;
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let create = || rustix::fs::openat(&directory, c".", flags, Mode::RUSR | Mode::WUSR);

    match create().and_then(|source| rustix::fs::ioctl_ficlone(create()?, source)) {
        Ok(()) => Ok(true),
        Err(Errno::NOTSUP | Errno::NOTTY | Errno::NOSYS | Errno::INVAL | Errno::XDEV) => Ok(false),
        Err(error) => Err(error).action("try a reflink in").map_err(|error| error.at(b"")),
    }
}

/// Keeps a private copy of a tree that may be in use, on the same file system.
pub struct Cloner {
    source: OwnedFd,
    target: OwnedFd,
    index: Index,
}

impl Cloner {
    /// Opens both directories. `target` must be empty, and outside `source`.
    pub fn new(source: &Path, target: &Path) -> Result<Cloner, Error> {
        Ok(Cloner { source: open_root(source)?, target: open_empty_root(target)?, index: Index::default() })
    }

    /// Clones what has changed since the previous pass, or everything if that one failed. The copy is not synced.
    pub fn pass(&mut self, stop: &dyn Fn() -> bool) -> Result<(), Error> {
        let previous = std::mem::take(&mut self.index);
        let cutoff = Cutoff::wait(self.source.as_fd())?;
        // Cloning a file writes it back, which is all that the cutoff needs. For a whole tree, one call is faster.
        if previous.passes == 0 {
            write_back(self.source.as_fd())?;
        }

        let mut target_index = Index::default();
        let mut sink = Target { applier: Applier::new(self.target.as_fd(), &mut target_index), stop };
        self.index = scan(self.source.as_fd(), previous, cutoff, Contents::Reflink, &mut sink)?.index;
        Ok(())
    }
}

struct Target<'a> {
    applier: Applier<'a>,
    stop: &'a dyn Fn() -> bool,
}

impl Sink for Target<'_> {
    fn push(&mut self, change: Change) -> Result<(), Error> {
        self.applier.apply(change)
    }

    fn check_alive(&mut self) -> Result<(), Error> {
        if (self.stop)() { Err(Error::Stopped) } else { Ok(()) }
    }
}
