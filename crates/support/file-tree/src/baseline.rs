//! Whether and where a tree has changed.

use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{AtFlags, FileType, Timespec, Timestamps, UTIME_OMIT};

use crate::error::{Action, Error, Limit};
use crate::hash::Hash;
use crate::manifest::{Comparison, END_OF_TIME, Likeness, Manifest, UNSETTLED, look};
use crate::open::open_root;
use crate::settle::{Cutoff, await_write, write_back};
use crate::walk::{Entry, Step, Survey, walk};

/// A tree in which something has changed this recently is probably still changing.
const BUSY_SECONDS: i64 = 2;

/// The state of a tree at one time. An entry that changed while it was taken never counts as unchanged. Neither does a
/// regular file on tmpfs, where writes through `mmap` leave no trace.
pub struct Baseline {
    cutoff: Cutoff,
    /// Of the settled entries, sorted.
    stamps: Vec<Hash>,
    manifest: Arc<Manifest>,
    survey: Survey,
    forecast: Forecast,
}

/// What a backup of a tree has to do, given the latest snapshot.
#[derive(Debug, Clone, Copy, Default)]
pub struct Forecast {
    /// How the files relate to that snapshot.
    pub comparison: Comparison,
    /// All entries, with directories.
    pub entries: u64,
    /// The space that [`Method::Copy`](crate::Method) takes, without inodes.
    pub copy_bytes: u64,
    /// The holes in the files that the snapshot lacks.
    pub hole_bytes: u64,
    /// Whether something has just changed.
    pub is_busy: bool,
    /// Whether the tree is on tmpfs.
    pub is_in_memory: bool,
}

/// What a snapshot that was taken of a changing tree is good for.
pub struct Remainder {
    /// Has the files that were certainly read as they are now.
    pub manifest: Manifest,
    /// Whether a directory may have been renamed meanwhile, and back.
    pub may_have_renames: bool,
}

impl Baseline {
    /// Syncs the file system and records every entry. `saved` is that of the latest snapshot.
    pub fn take(root: &Path, saved: &Manifest) -> Result<Baseline, Error> {
        let root = open_root(root)?;
        let cutoff = Cutoff::wait(root.as_fd())?;
        write_back(root.as_fd())?;
        Baseline::record(root.as_fd(), cutoff, saved)
    }

    /// Records every entry again, without waiting or syncing. What has changed since this one never counts as unchanged.
    pub fn retake(&self, root: &Path) -> Result<Baseline, Error> {
        Baseline::record(open_root(root)?.as_fd(), self.cutoff, &self.manifest)
    }

    fn record(root: BorrowedFd, cutoff: Cutoff, saved: &Manifest) -> Result<Baseline, Error> {
        let (mut stamps, mut files) = (Vec::new(), Vec::new());
        let mut forecast = Forecast { is_in_memory: cutoff.hides_mapped_writes, ..Forecast::default() };
        let survey = walk(root, &mut |step| {
            let (Step::Enter(entry, _) | Step::File(entry)) = step else { return Ok(()) };
            let (status, stamp) = (entry.status, entry.status.stamp(entry.path));
            let is_settled = cutoff.is_settled(status);
            if is_settled {
                stamps.push(stamp);
            }

            let mut is_saved = false;
            if let Some(look) = look(entry) {
                files.push([look, if is_settled { stamp } else { UNSETTLED }]);
                let likeness = saved.compare(entry, look, stamp);
                forecast.comparison.add(likeness);
                is_saved = likeness == Likeness::Saved;
            }
            if !is_saved || status.has_links() {
                forecast.copy_bytes = forecast.copy_bytes.saturating_add(status.allocated);
            }
            if !is_saved && is_settled {
                await_write(entry)?;
            }
            if !is_saved {
                let holes = status.size.saturating_sub(status.allocated);
                forecast.hole_bytes = forecast.hole_bytes.saturating_add(holes);
            }
            forecast.is_busy |= status.ctime > (cutoff.time.0 - BUSY_SECONDS, cutoff.time.1);
            forecast.entries += 1;
            Limit::Entries.check(forecast.entries as usize)
        })?;

        stamps.sort_unstable();
        stamps.shrink_to_fit();
        // A program that reads through a bind mount finds the files that a mount covers.
        let incomplete_until = (!survey.mounts.is_empty()).then_some(END_OF_TIME);
        let manifest = Arc::new(Manifest::of_tree(files, incomplete_until));
        Ok(Baseline { cutoff, stamps, manifest, survey, forecast })
    }

    /// What the tree held when the baseline was taken.
    pub fn survey(&self) -> &Survey {
        &self.survey
    }

    /// What a backup had to do then.
    pub fn forecast(&self) -> Forecast {
        self.forecast
    }

    /// That of a snapshot during which the tree was as recorded.
    pub fn manifest(&self) -> Arc<Manifest> {
        self.manifest.clone()
    }

    /// For a snapshot that was taken between the baseline and now.
    pub fn remainder(&self, root: &Path) -> Result<Remainder, Error> {
        let root = open_root(root)?;
        let end = Cutoff::wait(root.as_fd())?.time;

        let mut files = Vec::new();
        let mut may_have_renames = false;
        // For each ancestor: whether it has changed, and whether its path may have led elsewhere for a while.
        let mut ancestors: Vec<(bool, bool)> = Vec::new();
        let survey = walk(root.as_fd(), &mut |step| {
            let (has_parent_changed, is_doubtful) = ancestors.last().copied().unwrap_or_default();
            match step {
                Step::Enter(entry, _) => {
                    // A rename changes both the directory and its parent.
                    let has_changed = !self.contains(entry);
                    may_have_renames |= has_changed && has_parent_changed;
                    ancestors.push((has_changed, is_doubtful || (has_changed && has_parent_changed)));
                }
                Step::Leave(..) => drop(ancestors.pop()),
                Step::File(entry) if !is_doubtful && self.contains(entry) => {
                    files.extend(look(entry).map(|look| [look, entry.status.stamp(entry.path)]));
                }
                Step::File(_) | Step::Gone(_) => {}
            }
            Ok(())
        })?;

        let until = if survey.mounts.is_empty() { end } else { END_OF_TIME };
        Ok(Remainder { manifest: Manifest::of_tree(files, Some(until)), may_have_renames })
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
            walked => walked.map(|_| entries == self.forecast.entries),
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
