//! The `RESERVE` file: disk space that is held back, and released for deletions and compaction when the disk is full.
//!
//! Its contents mean nothing. A failure to keep it is logged and fails no write.

use std::io;

use crate::cipher::Random;
use crate::disk::{Disk, DiskFile};

const NAME: &str = "RESERVE";
/// Larger than the window in which file systems compress.
const BLOCK_BYTES: usize = 128 << 10;

/// The reserve.
#[derive(Default)]
pub(crate) struct Reserve {
    file: Option<Box<dyn DiskFile>>,
    held: u64,
}

impl Reserve {
    /// The reserve that an earlier process left, if any.
    pub(crate) fn open(disk: &dyn Disk) -> Reserve {
        let Ok(file) = disk.open(NAME) else { return Reserve::default() };
        Reserve { held: file.len().unwrap_or(0), file: Some(file) }
    }

    /// Its size in bytes.
    pub(crate) fn held(&self) -> u64 {
        self.held
    }

    /// Grows it to this size. Returns whether that succeeded.
    pub(crate) fn fill(&mut self, disk: &dyn Disk, random: &Random, size: u64) -> bool {
        if let Err(error) = self.write(disk, random, size) {
            tracing::warn!(%error, "failed to reserve disk space for deletions");
            return false;
        }
        true
    }

    fn write(&mut self, disk: &dyn Disk, random: &Random, size: u64) -> io::Result<()> {
        let file = match self.file.take() {
            Some(file) => file,
            None => disk.create(NAME)?,
        };
        let file = self.file.insert(file);

        // Zeros would take no space on a compressing file system.
        let mut block = vec![0; BLOCK_BYTES];
        while self.held < size {
            let length = usize::try_from(size - self.held).unwrap_or(usize::MAX).min(BLOCK_BYTES);
            random(&mut block[..length])?;
            file.write_all_at(&block[..length], self.held)?;
            self.held += length as u64;
        }
        file.sync()
    }

    /// Releases up to this many bytes. Returns whether it released any.
    pub(crate) fn release(&mut self, bytes: u64) -> bool {
        let Some(file) = &mut self.file else { return false };
        if self.held == 0 || bytes == 0 {
            return false;
        }

        let left = self.held.saturating_sub(bytes);
        match file.set_len(left).and_then(|()| file.sync()) {
            Ok(()) => self.held = left,
            Err(error) => tracing::warn!(%error, "failed to release reserved disk space"),
        }
        self.held == left
    }
}
