//! Appends to the write-ahead log (WAL): segments, preallocation, rotation, and the fsync that makes a group durable.
//!
//! It does not interpret frames; `recovery` reads them back.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::cipher::Random;
use crate::disk::{Disk, DiskFile};
use crate::error::{StoreError, is_disk_full};
use crate::frame::{FileHeader, FileKind, FrameBuffer, SECTOR};
use crate::layout;
use crate::revision::Revision;
use crate::watermark::Watermark;

/// A full WAL segment.
#[derive(Debug)]
pub(crate) struct ClosedSegment {
    pub(crate) first: Revision,
    pub(crate) bytes: u64,
}

/// The WAL segment that frames are appended to.
pub(crate) struct ActiveSegment {
    pub(crate) name: String,
    pub(crate) first: Revision,
    pub(crate) salt: u32,
    pub(crate) file: Box<dyn DiskFile>,
    pub(crate) end: u64,
    /// The file is zeros from `end` to here.
    pub(crate) allocated: u64,
}

impl ActiveSegment {
    pub(crate) fn create(
        disk: &dyn Disk,
        random: &Random,
        first: Revision,
    ) -> Result<ActiveSegment, StoreError> {
        let name = layout::segment_name(first);
        let temporary = layout::temporary_name(&name);
        let doing = || format!("creating WAL segment {}", disk.describe(&name));
        let salt = random_salt(random)?;
        let header = FileHeader { kind: FileKind::Wal, salt, revision: first }.encode();

        // It gets its name only with a durable header, so a crash leaves no segment that recovery would take
        // for damaged.
        let mut file = disk.create(&temporary).map_err(|error| layout::write_error(doing(), error))?;
        file.write_all_at(header.as_ref(), 0).map_err(|error| layout::write_error(doing(), error))?;
        let file = layout::publish(disk, file, &name)?;

        let end = SECTOR as u64;
        Ok(ActiveSegment { name, first, salt, file, end, allocated: end })
    }
}

pub(crate) fn random_salt(random: &Random) -> Result<u32, StoreError> {
    let mut salt = [0; 4];
    random(&mut salt).map_err(|error| StoreError::io("generating a salt", error))?;
    Ok(u32::from_le_bytes(salt))
}

/// The open write-ahead log.
pub(crate) struct Wal {
    disk: Arc<dyn Disk>,
    random: Random,
    closed: VecDeque<ClosedSegment>,
    active: ActiveSegment,
    segment_bytes: u64,
    preallocate_bytes: u64,
    rotate_at: u64,
    watermark: Watermark,
}

impl Wal {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        random: Random,
        closed: VecDeque<ClosedSegment>,
        active: ActiveSegment,
        segment_bytes: u64,
        preallocate_bytes: u64,
    ) -> Wal {
        let rotate_at = segment_bytes;
        Wal {
            disk,
            random,
            closed,
            active,
            segment_bytes,
            preallocate_bytes,
            rotate_at,
            watermark: Watermark::default(),
        }
    }

    /// Durably records that the WAL reaches this revision, which must be synced.
    pub(crate) fn checkpoint(&mut self, revision: Revision) {
        self.watermark.checkpoint(&*self.disk, revision);
    }

    /// Writes and syncs one frame. After `DiskFull` nothing was written. After any other error the state is unknown,
    /// and nothing more may be written.
    pub(crate) fn append(
        &mut self,
        frame: &mut FrameBuffer,
        first: Revision,
        count: u32,
    ) -> Result<(), StoreError> {
        // A segment is named after its first revision, so one without a transaction cannot have a successor.
        if self.active.end >= self.rotate_at && self.active.first < first {
            self.rotate(first)?;
        }

        let bytes = frame.finish(self.active.salt, first, count);
        self.preallocate(bytes.len() as u64)?;
        let Wal { disk, active, .. } = self;
        match active.file.write_all_at(bytes, active.end) {
            Ok(()) => {}
            Err(error) if is_disk_full(&error) => return Err(self.erase_failed_frame()),
            Err(error) => {
                return Err(StoreError::stopped(format!(
                    "writing {} failed: {error}",
                    disk.describe(&active.name)
                )));
            }
        }
        layout::sync(&**disk, &mut *active.file, &active.name)?;

        let begins_segment = active.end == SECTOR as u64;
        active.end += bytes.len() as u64;
        let last = first + u64::from(count) - 1;
        if begins_segment {
            self.checkpoint(last);
        }
        self.watermark.advance(last);
        Ok(())
    }

    /// Preallocates zeros for the frame. On most file systems, overwriting them cannot run out of space and needs no
    /// journal commit.
    fn preallocate(&mut self, length: u64) -> Result<(), StoreError> {
        let needed = self.active.end + length;
        if needed <= self.active.allocated {
            return Ok(());
        }

        let ample = needed.max(self.active.allocated + self.preallocate_bytes);
        match self.extend(ample) {
            Err(StoreError::DiskFull(_)) => self.extend(needed),
            done => done,
        }
    }

    fn extend(&mut self, until: u64) -> Result<(), StoreError> {
        let zeros = vec![0; 64 << 10];
        let Wal { disk, active, .. } = self;
        let mut at = active.allocated;
        while at < until {
            let length = zeros.len().min(usize::try_from(until - at).unwrap_or(usize::MAX));
            active.file.write_all_at(&zeros[..length], at).map_err(|error| {
                let doing = format!("extending {}", disk.describe(&active.name));
                if is_disk_full(&error) {
                    StoreError::DiskFull(doing)
                } else {
                    StoreError::stopped(format!("{doing} failed: {error}"))
                }
            })?;
            at += length as u64;
        }

        active.allocated = until;
        Ok(())
    }

    /// Erases a frame that ran out of space despite preallocation (on a copy-on-write file system). Its commit was
    /// reported as failed, so recovery must not find it.
    fn erase_failed_frame(&mut self) -> StoreError {
        let Wal { disk, active, .. } = self;
        let path = disk.describe(&active.name);
        if let Err(error) = active.file.write_all_at(&[0; SECTOR], active.end) {
            return StoreError::stopped(format!("{path} is full and cannot be restored: {error}"));
        }
        match layout::sync(&**disk, &mut *active.file, &active.name) {
            Ok(()) => StoreError::DiskFull(format!("writing {path}")),
            Err(error) => error,
        }
    }

    /// Starts a new segment. Without space or a file descriptor for it, stays in the current one for a while.
    fn rotate(&mut self, first: Revision) -> Result<(), StoreError> {
        let active = match ActiveSegment::create(&*self.disk, &self.random, first) {
            Ok(active) => active,
            Err(stopped @ StoreError::Stopped(_)) => return Err(stopped),
            Err(error) => {
                tracing::warn!(%error, "failed to rotate the WAL; continuing in the current segment");
                self.rotate_at = self.active.end + self.preallocate_bytes.max(self.segment_bytes / 4);
                return Ok(());
            }
        };
        self.switch_to(active);
        Ok(())
    }

    fn switch_to(&mut self, active: ActiveSegment) {
        let mut old = std::mem::replace(&mut self.active, active);
        self.rotate_at = self.segment_bytes;

        // Not synced: whether the zeros at the end are there or not after a crash makes no difference.
        if let Err(error) = old.file.set_len(old.end) {
            tracing::debug!(%error, segment = old.name, "failed to release preallocated WAL space");
        }
        self.closed.push_back(ClosedSegment { first: old.first, bytes: old.end });
    }

    /// Closes the active segment, so that a snapshot of the revision before `next` makes the whole WAL obsolete.
    pub(crate) fn close_segment(&mut self, next: Revision) -> Result<(), StoreError> {
        if self.active.first < next {
            let active = ActiveSegment::create(&*self.disk, &self.random, next)?;
            self.switch_to(active);
        }
        Ok(())
    }

    /// The bytes of all segments.
    pub(crate) fn bytes(&self) -> u64 {
        self.closed.iter().map(|segment| segment.bytes).sum::<u64>() + self.active.end
    }

    /// The WAL bytes that a snapshot at this revision would make obsolete.
    pub(crate) fn reclaimable_bytes(&self, revision: Revision) -> u64 {
        self.closed.iter().take(self.count_obsolete(revision)).map(|segment| segment.bytes).sum()
    }

    /// The newest revision that ends a segment and has at least `bytes` of the WAL after it.
    pub(crate) fn revision_followed_by(&self, bytes: u64) -> Option<Revision> {
        let mut following = self.active.end;
        let mut next = self.active.first;
        for segment in self.closed.iter().rev() {
            if following >= bytes {
                return Some(next - 1);
            }
            following += segment.bytes;
            next = segment.first;
        }
        None
    }

    /// Removes the segments that hold nothing newer than a durable snapshot, and the older snapshot.
    pub(crate) fn reclaim(
        &mut self,
        revision: Revision,
        old_snapshot: Option<Revision>,
    ) -> Result<(), StoreError> {
        let obsolete = self.closed.drain(..self.count_obsolete(revision));
        let mut names: Vec<String> = obsolete.map(|segment| layout::segment_name(segment.first)).collect();
        if let Some(old) = old_snapshot
            && old != revision
        {
            names.push(layout::snapshot_name(old));
        }
        layout::remove(&*self.disk, &names)
    }

    /// How many closed segments end at or before this revision.
    fn count_obsolete(&self, revision: Revision) -> usize {
        let ends = self.closed.iter().skip(1).map(|segment| segment.first).chain([self.active.first]);
        ends.take_while(|next| *next <= revision + 1).count().min(self.closed.len())
    }
}
