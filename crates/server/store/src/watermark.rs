//! The `WATERMARK` file: a revision that the WAL is known to reach, kept outside the WAL so that a lost end is
//! detected.
//!
//! A revision is recorded only after the WAL was synced up to it. The watermark can therefore lag (after a power loss,
//! or after a version that ignores the file has used the store) but is never ahead.
//!
//! Format 1 has three sectors: a file header, then two slots that each hold an empty frame. The checkpoint slot is
//! synced on open, on segment rotation and on close. The live slot is overwritten after every commit without a sync.

use std::io;

use crate::disk::{Disk, DiskFile};
use crate::error::StoreError;
use crate::frame::{self, FileHeader, FileKind, FrameBuffer, Read, SECTOR};
use crate::layout;
use crate::revision::Revision;

/// The name of the file.
pub(crate) const NAME: &str = "WATERMARK";
const CHECKPOINT_SLOT: usize = SECTOR;
const LIVE_SLOT: usize = 2 * SECTOR;
const LENGTH: usize = 3 * SECTOR;

/// Reads the recorded revision; `None` if the store has no watermark.
pub(crate) fn read(disk: &dyn Disk) -> Result<Option<Revision>, StoreError> {
    let path = disk.describe(NAME);
    let unreadable = |error| StoreError::io(format!("reading {path}"), error);
    let corrupt = |what: &str| {
        let what = format!("{what} (if no other file is damaged, delete this one: it holds no objects)");
        StoreError::corrupt(&path, 0, what)
    };

    let file = match disk.open(NAME) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(unreadable)?,
    };
    if file.len().map_err(unreadable)? < LENGTH as u64 {
        return Err(corrupt("the file is truncated"));
    }

    let mut bytes = [0; LENGTH];
    file.read_exact_at(&mut bytes, 0).map_err(unreadable)?;
    FileHeader::decode(&bytes, FileKind::Watermark, 0).map_err(corrupt)?;

    let slots = [CHECKPOINT_SLOT, LIVE_SLOT].map(|offset| match frame::read(&bytes, offset, 0) {
        Read::Frame(frame) => Some(frame.first),
        // Torn by a power loss.
        Read::End | Read::Bad(_) => None,
    });
    Ok(slots.into_iter().flatten().max())
}

/// Writes the watermark. A failure is logged and fails no commit: the data is durable in the WAL.
#[derive(Default)]
pub(crate) struct Watermark {
    file: Option<Box<dyn DiskFile>>,
}

impl Watermark {
    /// Records a revision durably, and creates the file if needed.
    pub(crate) fn checkpoint(&mut self, disk: &dyn Disk, revision: Revision) {
        self.file = write_checkpoint(disk, revision).inspect_err(log_failure).ok();
    }

    /// Records a revision in the page cache, where it survives a crash of the process.
    pub(crate) fn advance(&mut self, revision: Revision) {
        if let Some(file) = &mut self.file
            && let Err(error) = write_slot(&mut **file, LIVE_SLOT, revision)
        {
            log_failure(&error);
            self.file = None;
        }
    }
}

fn write_checkpoint(disk: &dyn Disk, revision: Revision) -> io::Result<Box<dyn DiskFile>> {
    let mut file = open_or_create(disk)?;
    write_slot(&mut *file, CHECKPOINT_SLOT, revision)?;
    file.sync()?;
    Ok(file)
}

fn open_or_create(disk: &dyn Disk) -> io::Result<Box<dyn DiskFile>> {
    match disk.open(NAME) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        opened => return opened,
    }

    let mut bytes = FileHeader { kind: FileKind::Watermark, salt: 0, revision: 0 }.encode().as_ref().to_vec();
    bytes.resize(LENGTH, 0);

    let mut file = disk.create(&layout::temporary_name(NAME))?;
    file.write_all_at(&bytes, 0)?;
    layout::publish(disk, file, NAME).map_err(io::Error::other)
}

fn write_slot(file: &mut dyn DiskFile, offset: usize, revision: Revision) -> io::Result<()> {
    file.write_all_at(FrameBuffer::new().finish(0, revision, 0), offset as u64)
}

fn log_failure(error: &io::Error) {
    tracing::warn!(%error, "failed to write the store's watermark; retrying with the next WAL segment");
}
