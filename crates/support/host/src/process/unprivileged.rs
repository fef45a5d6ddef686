//! Runs a program as a user without rights, whose files are below directories that only root may enter.
//!
//! The program gets its directories as open descriptors, and reaches them through `/proc/self/fd`. So no mode of a parent changes.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use offload::PathExt;
use offload::fs::File;
use rustix::io::fcntl_dupfd_cloexec;

/// The descriptor after standard error.
const FIRST_DESCRIPTOR: RawFd = 3;

/// A user and group of the same ID, without further groups, and the directories that its program is given.
#[derive(Debug, Clone)]
pub struct User {
    id: u32,
    directories: Vec<Arc<File>>,
}

impl User {
    /// A user that is given no directory yet.
    #[must_use]
    pub fn new(id: u32) -> Self {
        Self { id, directories: Vec::new() }
    }

    /// Passes a directory on, and returns the path by which the program reaches it. That depends only on the order of the calls.
    pub fn pass(&mut self, directory: &Path) -> io::Result<PathBuf> {
        let descriptor = self.next_descriptor();
        self.directories.push(Arc::new(File::open(directory)?));
        Ok(format!("/proc/self/fd/{descriptor}").into())
    }

    fn next_descriptor(&self) -> RawFd {
        FIRST_DESCRIPTOR.saturating_add(self.directories.len().try_into().unwrap_or(RawFd::MAX))
    }

    /// Makes `command` run as this user. The result must be kept until the command has started.
    #[expect(unsafe_code, reason = "std passes on no descriptors but the standard ones")]
    pub(crate) fn apply(&self, command: &mut tokio::process::Command) -> io::Result<Vec<OwnedFd>> {
        let mut placeholders = Vec::new();
        let mut sources = Vec::new();
        for directory in &self.directories {
            // Otherwise the pipe on which the child reports a failed start could get a number that is overwritten below.
            placeholders.push(fcntl_dupfd_cloexec(directory, FIRST_DESCRIPTOR)?);
            sources.push(fcntl_dupfd_cloexec(directory, self.next_descriptor())?);
        }

        let renumber = move || {
            for (target, source) in (FIRST_DESCRIPTOR..).zip(&sources) {
                // SAFETY: the child executes its program next, so nothing uses the descriptor that this replaces.
                if unsafe { libc::dup2(source.as_raw_fd(), target) } < 0 {
                    return Err(io::Error::last_os_error());
                }
            }
            Ok(())
        };
        // SAFETY: dup2 is async-signal-safe, and the closure allocates nothing.
        unsafe { command.uid(self.id).gid(self.id).pre_exec(renumber) };
        Ok(placeholders)
    }
}

/// Makes a tree the property of the user and group `id`. None of that user's processes may be running.
pub fn give_tree(root: &Path, id: u32) -> io::Result<()> {
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let found = path.lstat()?;
        if found.is_dir() {
            for entry in offload::fs::read_dir(&path)? {
                pending.push(entry?.path());
            }
        }

        // The user may have linked to another's file.
        let is_own = found.is_dir() || (found.is_file() && found.nlink() == 1);
        if is_own && (found.uid(), found.gid()) != (id, id) {
            offload::fs::chown(&path, Some(id), Some(id))?;
        }
    }
    Ok(())
}
