//! Whether and where a tree has changed.

use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Timespec, Timestamps, UTIME_OMIT};

use crate::error::{Action, Error, Limit};
use crate::hash::Hash;
use crate::open::open_root;
use crate::settle::{Cutoff, write_back};
use crate::walk::{Entry, Step, Survey, walk};

/// The state of a tree at one time. An entry that changed while it was taken never counts as unchanged. Neither does a
/// regular file on tmpfs, where writes through `mmap` leave no trace.
pub struct Baseline {
    /// Of the settled entries, sorted.
    stamps: Vec<Hash>,
    entries: usize,
    survey: Survey,
}

impl Baseline {
    /// Syncs the file system and records every entry.
    pub fn take(root: &Path) -> Result<Baseline, Error> {
        let root = open_root(root)?;
        let cutoff = Cutoff::wait(root.as_fd())?;
        write_back(root.as_fd())?;

        let mut stamps = Vec::new();
        let mut entries = 0;
        let survey = walk(root.as_fd(), &mut |step| {
            if let Step::Enter(entry, _) | Step::File(entry) = step {
                entries += 1;
                if cutoff.is_settled(entry.status) {
                    stamps.push(entry.status.stamp(entry.path));
                }
            }
            Limit::Entries.check(entries)
        })?;

        stamps.sort_unstable();
        stamps.shrink_to_fit();
        Ok(Baseline { stamps, entries, survey })
    }

    /// What the tree held when the baseline was taken.
    pub fn survey(&self) -> &Survey {
        &self.survey
    }

    /// Whether nothing was written, added or removed since.
    pub fn is_unchanged(&self, root: &Path) -> Result<bool, Error> {
        let mut entries = 0;
        let walked = walk(open_root(root)?.as_fd(), &mut |step| match step {
            Step::Enter(entry, _) | Step::File(entry) if self.contains(entry) => {
                entries += 1;
                Ok(())
            }
            Step::Leave(..) => Ok(()),
            _ => Err(Error::Stopped),
        });

        match walked {
            Err(Error::Stopped) => Ok(false),
            walked => walked.map(|_| entries == self.entries),
        }
    }

    /// Gives each changed regular file a new ctime, so that a program that compares ctimes reads it again, even if its
    /// last writes went through `mmap`. The writers must be frozen.
    pub fn touch_changed(&self, root: &Path) -> Result<(), Error> {
        let root = open_root(root)?;
        // Within the tick of a file's last change, its ctime would stay the same.
        Cutoff::wait(root.as_fd())?;

        walk(root.as_fd(), &mut |step| match step {
            Step::File(entry) if entry.status.kind() == FileType::RegularFile && !self.contains(entry) => {
                touch(entry)
            }
            _ => Ok(()),
        })?;
        Ok(())
    }

    fn contains(&self, entry: &Entry) -> bool {
        self.stamps.binary_search(&entry.status.stamp(entry.path)).is_ok()
    }
}

/// Sets the atime to what it is. An empty `chown` would drop setuid bits and capabilities.
fn touch(entry: &Entry) -> Result<(), Error> {
    let Some(handle) = entry.handle()? else { return Ok(()) };
    let times = Timestamps {
        last_access: Timespec { tv_sec: entry.status.atime.0, tv_nsec: entry.status.atime.1.into() },
        last_modification: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
    };
    rustix::fs::utimensat(handle, c"", &times, AtFlags::EMPTY_PATH).action("touch")
}

/// Walks the tree once, without syncing it.
pub fn survey(root: &Path) -> Result<Survey, Error> {
    walk(open_root(root)?.as_fd(), &mut |_| Ok(()))
}

/// Whether some regular file has changed since that time, although its mtime is earlier.
pub fn has_backdated_changes(root: &Path, since_unix_seconds: i64) -> Result<bool, Error> {
    let mut found = false;
    walk(open_root(root)?.as_fd(), &mut |step| {
        if let Step::File(Entry { status, .. }) = step {
            found |= status.kind() == FileType::RegularFile
                && status.ctime.0 >= since_unix_seconds
                && status.mtime.0 < since_unix_seconds;
        }
        Ok(())
    })?;
    Ok(found)
}
