//! Taking files out of a private tree for a while.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{Timespec, Timestamps, UTIME_OMIT};

use crate::error::{Action, Error, Limit, Result};
use crate::hash::{Hash, hash};
use crate::open::{DIRECTORY, Status, open_beneath, open_empty_root};
use crate::walk::{Step, walk};

/// Files that are in another directory, where they are numbered.
pub struct Hidden {
    root: OwnedFd,
    place: OwnedFd,
    paths: Vec<Vec<u8>>,
}

impl Hidden {
    /// Moves the files whose paths have these hashes into the empty directory `place`.
    pub(crate) fn take(root: BorrowedFd, wanted: &BTreeSet<Hash>, place: &Path) -> Result<Hidden> {
        let mut paths = Vec::new();
        let mut path_bytes = 0;
        walk(root, &mut |step| {
            if let Step::File(entry) = step
                && wanted.contains(&hash(&[entry.path]))
            {
                path_bytes += entry.path.len();
                paths.push(entry.path.to_vec());
            }
            Limit::Hidden.check(path_bytes)
        })?;

        let hidden =
            Hidden { root: root.try_clone_to_owned().action("open")?, place: open_empty_root(place)?, paths };
        hidden.rename_each(|directory, name, number| {
            rustix::fs::renameat(directory, name, &hidden.place, number)
        })?;
        Ok(hidden)
    }

    /// Leaves the tree as it was, but for ctimes.
    pub fn put_back(self) -> Result<(), Error> {
        self.rename_each(|directory, name, number| rustix::fs::renameat(&self.place, number, directory, name))
    }

    /// `rename` gets a file's directory, its name and its number. The directory keeps its mtime.
    fn rename_each(&self, rename: impl Fn(BorrowedFd, &[u8], &str) -> rustix::io::Result<()>) -> Result<()> {
        for (number, path) in self.paths.iter().enumerate() {
            let mut parts = path.rsplitn(2, |byte| *byte == b'/');
            let (name, parent) = (parts.next().unwrap_or_default(), parts.next().unwrap_or(b"."));

            let renamed = open_beneath(self.root.as_fd(), parent, DIRECTORY).and_then(|directory| {
                let mtime = Status::at(directory.as_fd(), b"")?.mtime;
                rename(directory.as_fd(), name, &number.to_string())?;
                let times = Timestamps {
                    last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
                    last_modification: Timespec { tv_sec: mtime.0, tv_nsec: mtime.1.into() },
                };
                rustix::fs::futimens(directory, &times)
            });
            renamed.action("rename").map_err(|error| error.at(path))?;
        }
        Ok(())
    }
}
