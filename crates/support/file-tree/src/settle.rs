//! When an unchanged ctime proves that an entry is unchanged.
//!
//! Timestamps advance in ticks, so a second write in the same tick leaves no trace. A write through `mmap` sets them
//! only when it dirties a clean page. So a ctime is proof only if its tick is over and the file was written back since.

use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::fs::{FileType, OFlags, SeekFrom};
use rustix::io::Errno;

use crate::blocks::BLOCK;
use crate::error::{Action, Error, Result};
use crate::open::{Status, Time, pause, reopen};
use crate::walk::Entry;

/// More than two ticks of the slowest kernel.
const TICK: Duration = Duration::from_millis(25);
const TMPFS_MAGIC: u32 = 0x0102_1994;

/// A moment whose tick is over: any later change gets a later ctime.
#[derive(Clone, Copy)]
pub(crate) struct Cutoff {
    pub time: Time,
    /// tmpfs never writes pages back, so nothing reveals a write through `mmap`.
    pub hides_mapped_writes: bool,
    /// How much older than `time` a file of several blocks must be.
    margin_seconds: i64,
}

impl Cutoff {
    /// Takes the time and waits for the next tick. Files must be written back after this, and before they are read.
    #[expect(clippy::disallowed_methods, reason = "it is compared with the kernel's timestamps")]
    pub fn wait(root: BorrowedFd) -> Result<Cutoff> {
        let inspected = rustix::fs::fstatfs(root).and_then(|system| Ok((system, Status::at(root, b"")?)));
        let (system, status) = inspected.action("inspect").map_err(|error| error.at(b""))?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();

        // ext4 with small inodes stores whole seconds.
        let has_whole_seconds = status.ctime.1 == 0;
        pause(if has_whole_seconds { TICK + Duration::from_secs(1) } else { TICK });
        Ok(Cutoff {
            time: (now.as_secs() as i64, now.subsec_nanos()),
            hides_mapped_writes: system.f_type as u32 == TMPFS_MAGIC,
            margin_seconds: 0,
        })
    }

    /// For a tree whose files nobody maps.
    pub fn without_mapped_writes(self) -> Cutoff {
        Cutoff { hides_mapped_writes: false, ..self }
    }

    /// A write sets the ctime when it starts. Seeking data waits for a buffered write, but not for one with `O_DIRECT`, so
    /// a database's file that changed just before the cutoff should be compared once more.
    pub fn with_margin_for_direct_writes(self) -> Cutoff {
        Cutoff { margin_seconds: 1, ..self }
    }

    /// Whether the next change of this entry will change its stamp.
    pub fn is_settled(&self, status: &Status) -> bool {
        if status.kind() != FileType::RegularFile {
            return status.ctime <= self.time;
        }
        let margin = if status.size > BLOCK { self.margin_seconds } else { 0 };
        status.ctime <= (self.time.0 - margin, self.time.1) && !self.hides_mapped_writes
    }
}

/// Waits for a buffered write that has begun. It has set the ctime at its start, and on ext4 and btrfs a read would overtake it.
pub(crate) fn await_write(entry: &Entry) -> Result<()> {
    if entry.status.kind() != FileType::RegularFile || entry.status.size <= BLOCK {
        return Ok(());
    }
    let Some(handle) = entry.handle()? else { return Ok(()) };

    let file = match reopen(handle.as_fd(), OFlags::RDONLY) {
        // A reader waits until the lease is given up.
        Err(Error::Leased { .. }) => return Ok(()),
        opened => opened?,
    };
    // Unlike a read, this takes the inode's lock.
    match rustix::fs::seek(&file, SeekFrom::Data(0)) {
        Ok(_) | Err(Errno::NXIO) => Ok(()),
        Err(error) => Err(error).action("find the holes of"),
    }
}

pub(crate) fn write_back(root: BorrowedFd) -> Result<()> {
    rustix::fs::syncfs(root).action("sync").map_err(|error| error.at(b""))
}
