//! Disk space that is set aside for starting a process on a full disk. The file's contents mean nothing, and it may be deleted.

use std::io;
use std::path::{Path, PathBuf};

use offload::PathExt;
use offload::fs::File;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

/// The name of the file.
pub const FILE: &str = "start-reserve";
/// A reserve takes at most one part in this many of the free space.
const FREE_SPACE_PARTS: u64 = 8;

/// The reserve in one directory. Its failures are only logged, because no start depends on having one.
#[derive(Clone, Debug)]
pub struct DiskReserve {
    directory: PathBuf,
    bytes: u64,
}

impl DiskReserve {
    /// A reserve of at most `bytes`, which should be twice what a start needs. Creates nothing.
    pub fn new(directory: &Path, bytes: u64) -> Self {
        Self { directory: directory.to_owned(), bytes }
    }

    /// Grows the reserve as far as the disk can spare the space.
    pub fn fill(&self) {
        if let Err(error) = self.try_fill() {
            tracing::warn!(%error, directory = %self.directory.display(), "failed to reserve disk space");
        }
    }

    /// If the disk is full, frees half of the reserve. Whatever has filled the disk may take that too, so the other half is kept
    /// for later starts.
    pub fn release_if_needed(&self) {
        if let Err(error) = self.try_release() {
            tracing::warn!(%error, directory = %self.directory.display(), "failed to release reserved disk space");
        }
    }

    fn held_bytes(&self) -> io::Result<u64> {
        match self.directory.join(FILE).stat() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            found => Ok(found?.len()),
        }
    }

    fn open(&self) -> io::Result<File> {
        File::options().create(true).truncate(false).write(true).mode(0o600).open(self.directory.join(FILE))
    }

    fn try_fill(&self) -> io::Result<()> {
        let available = crate::system::disk(&self.directory)?.available;
        let wanted = self.bytes.min(available / FREE_SPACE_PARTS);
        if wanted <= self.held_bytes()? {
            return Ok(());
        }

        let file = self.open()?;
        match offload::in_place(|| rustix::fs::fallocate(file, FallocateFlags::empty(), 0, wanted)) {
            // Such a file system cannot set space aside, and a warning at every attempt would not help.
            Err(Errno::OPNOTSUPP) => Ok(()),
            outcome => Ok(outcome?),
        }
    }

    fn try_release(&self) -> io::Result<()> {
        let half = self.held_bytes()? / 2;
        if half == 0 || crate::system::disk(&self.directory)?.available >= half {
            return Ok(());
        }

        let file = self.open()?;
        file.set_len(half)?;
        // A journalling file system reuses the blocks only after its next commit.
        file.sync_all()?;
        tracing::warn!(directory = %self.directory.display(), bytes = half, "the disk is full; released reserved space");
        Ok(())
    }
}
