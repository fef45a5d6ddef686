//! Recovery at start: loads the newest snapshot and replays the WAL after it.
//!
//! A torn tail (the frame that was being written at a power loss) is truncated. Any other damage is an error that names
//! the file and offset; nothing is repaired or skipped.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::cipher::Cipher;
use crate::disk::{Disk, DiskFile};
use crate::error::StoreError;
use crate::frame::{self, FileHeader, FileKind, FrameBuffer, Read, SECTOR};
use crate::index::Index;
use crate::options::Options;
use crate::record::Reader;
use crate::retention::Retention;
use crate::revision::{FIRST_REVISION, Revision};
use crate::snapshot::{self, decode_error};
use crate::wal::{ActiveSegment, ClosedSegment, Wal};
use crate::{layout, watermark};

/// A report of what was recovered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovery {
    /// The newest revision found.
    pub revision: Revision,
    /// The revision of the snapshot that was loaded.
    pub snapshot: Option<Revision>,
    /// The number of transactions replayed from the WAL.
    pub replayed: u64,
    /// An incomplete write that was truncated from the WAL. It was never acknowledged.
    pub torn: Option<TornTail>,
}

/// Where a torn tail was truncated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The file.
    pub file: String,
    /// Its new length.
    pub offset: u64,
    /// Why the truncated frame was invalid.
    pub what: String,
}

/// The parts of a recovered store.
pub(crate) struct Recovered {
    pub(crate) index: Index,
    pub(crate) wal: Wal,
    pub(crate) report: Recovery,
    pub(crate) snapshot_bytes: u64,
}

/// A store that was read and has passed all checks.
struct CheckedStore {
    index: Index,
    report: Recovery,
    snapshot_bytes: u64,
    closed: VecDeque<ClosedSegment>,
    last: Option<(Revision, Segment)>,
    /// Files that a crash left behind.
    leftovers: Vec<String>,
}

/// Whether the store would open. Writes nothing.
pub(crate) fn check(disk: &dyn Disk, cipher: &Cipher, used_before: bool) -> Result<(), StoreError> {
    read_and_check(disk, cipher, &Retention::default(), used_before).map(drop)
}

fn read_and_check(
    disk: &dyn Disk,
    cipher: &Cipher,
    retention: &Retention,
    used_before: bool,
) -> Result<CheckedStore, StoreError> {
    let mut listing = layout::list(disk)?;
    let snapshot = listing.snapshots.pop();
    let (mut index, snapshot_bytes) = match snapshot {
        Some(revision) => snapshot::load(disk, cipher, revision)?,
        None => (Index::new(FIRST_REVISION), 0),
    };

    let obsolete = split_obsolete(&mut listing.segments, index.revision());
    let segments = listing.segments;
    check_beginning(disk, &segments, snapshot, index.revision())?;
    let watermark = watermark::read(disk)?;
    // Starting empty would look to every client as if all objects had been deleted.
    if segments.is_empty() && (used_before || watermark.is_some()) {
        return Err(StoreError::Emptied(disk.describe("")));
    }

    let mut replay = Replay { disk, cipher, index: &mut index, next: 0, replayed: 0, torn: None };
    let mut closed = VecDeque::new();
    let mut last = None;
    for (position, first) in segments.iter().enumerate() {
        let segment = replay.replay_segment(*first, segments.get(position + 1).copied())?;
        // The WAL can be as large as the snapshot.
        replay.index.trim(retention, Revision::MAX);
        if position + 1 < segments.len() {
            closed.push_back(ClosedSegment { first: *first, bytes: segment.bytes.len() as u64 });
        } else {
            last = Some((*first, segment));
        }
    }
    if let Some((first, segment)) = &last {
        replay.check_end(*first, segment, watermark)?;
    }

    let Replay { replayed, torn, .. } = replay;
    let mut leftovers = listing.temporary;
    leftovers.extend(obsolete.into_iter().map(layout::segment_name));
    leftovers.extend(listing.snapshots.into_iter().map(layout::snapshot_name));
    let report = Recovery { revision: index.revision(), snapshot, replayed, torn };
    Ok(CheckedStore { index, report, snapshot_bytes, closed, last, leftovers })
}

/// Reads the store, makes it durable, and prepares the WAL for the next revision. Writes nothing until all checks have
/// passed. `used_before` says that the directory is known to have held a store.
pub(crate) fn recover(
    disk: &Arc<dyn Disk>,
    cipher: &Cipher,
    options: &Options,
    used_before: bool,
) -> Result<Recovered, StoreError> {
    let CheckedStore { index, report, snapshot_bytes, closed, last, leftovers } =
        read_and_check(&**disk, cipher, &options.retention, used_before)?;
    if let Some(TornTail { file, offset, what }) = &report.torn {
        tracing::warn!(file, offset, what, "truncating an incomplete write at the end of the WAL");
    }

    let active = match last {
        Some((first, segment)) => {
            activate_last_segment(&**disk, layout::segment_name(first), first, segment)?
        }
        None => ActiveSegment::create(&**disk, cipher.random(), FIRST_REVISION + 1)?,
    };
    layout::remove(&**disk, &leftovers)?;
    layout::sync_directory(&**disk)?;

    let random = cipher.random().clone();
    let mut wal =
        Wal::new(Arc::clone(disk), random, closed, active, options.segment_bytes, options.preallocate_bytes);
    write_end_marker(&mut wal, index.revision())?;
    Ok(Recovered { index, wal, report, snapshot_bytes })
}

/// Writes an empty frame as an end marker, so that damage to the previous frame is not mistaken for a torn tail. Best
/// effort: a full disk does not prevent opening or closing.
pub(crate) fn write_end_marker(wal: &mut Wal, revision: Revision) -> Result<(), StoreError> {
    match wal.append(&mut FrameBuffer::new(), revision + 1, 0) {
        Err(error @ StoreError::DiskFull(_)) => {
            tracing::warn!(%error, "failed to write the WAL's end marker: the disk is full");
        }
        done => done?,
    }

    wal.checkpoint(revision);
    Ok(())
}

/// Separates the segments that the snapshot covers, which a crash left behind.
pub(crate) fn split_obsolete(segments: &mut Vec<Revision>, snapshot: Revision) -> Vec<Revision> {
    let needed = segments.iter().rposition(|first| *first <= snapshot + 1).unwrap_or(0);
    segments.drain(..needed).collect()
}

/// The WAL must continue the snapshot without a gap.
pub(crate) fn check_beginning(
    disk: &dyn Disk,
    segments: &[Revision],
    snapshot: Option<Revision>,
    state: Revision,
) -> Result<(), StoreError> {
    match (segments.first(), snapshot) {
        (Some(first), _) if *first > state + 1 => {
            let what = format!(
                "the WAL begins at revision {first} and does not continue revision {state}: a snapshot or an earlier segment is missing"
            );
            Err(StoreError::corrupt(disk.describe(&layout::segment_name(*first)), 0, what))
        }
        (None, Some(revision)) => {
            let file = disk.describe(&layout::snapshot_name(revision));
            Err(StoreError::corrupt(file, 0, "the WAL that belongs to this snapshot is missing"))
        }
        _ => Ok(()),
    }
}

/// Truncates the last segment after its last frame and makes it durable before clients see it: after a process crash it
/// may be only in the page cache.
fn activate_last_segment(
    disk: &dyn Disk,
    name: String,
    first: Revision,
    segment: Segment,
) -> Result<ActiveSegment, StoreError> {
    let Segment { mut file, salt, bytes, maybe_unsynced } = segment;
    let end = bytes.len() as u64;
    if maybe_unsynced {
        match rewrite(disk, &name, &bytes) {
            Ok(file) => return Ok(ActiveSegment { name, first, salt, file, end, allocated: end }),
            Err(error @ StoreError::DiskFull(_)) => {
                tracing::warn!(%error, "failed to rewrite the last WAL segment; syncing it in place")
            }
            Err(error) => return Err(error),
        }
    }

    let path = disk.describe(&name);
    file.set_len(end).map_err(|error| StoreError::io(format!("truncating {path}"), error))?;
    layout::sync(disk, &mut *file, &name)?;
    Ok(ActiveSegment { name, first, salt, file, end, allocated: end })
}

/// Rewrites a file. Syncing it is not enough after an earlier fsync failure: the kernel still serves the unwritten
/// pages, and the next fsync succeeds without writing them.
fn rewrite(disk: &dyn Disk, name: &str, bytes: &[u8]) -> Result<Box<dyn DiskFile>, StoreError> {
    let temporary = layout::temporary_name(name);
    let doing = || format!("writing {}", disk.describe(&temporary));
    let mut file = disk.create(&temporary).map_err(|error| layout::write_error(doing(), error))?;
    if let Err(error) = file.write_all_at(bytes, 0) {
        let error = layout::write_error(doing(), error);
        layout::remove(disk, &[temporary])?;
        return Err(error);
    }
    layout::publish(disk, file, name)
}

/// A replayed WAL segment.
struct Segment {
    file: Box<dyn DiskFile>,
    salt: u32,
    /// The contents up to the last frame that is not an end marker.
    bytes: Vec<u8>,
    /// No later frame, not even a partial one, proves that the last transactions were synced.
    maybe_unsynced: bool,
}

struct Replay<'a> {
    disk: &'a dyn Disk,
    cipher: &'a Cipher,
    index: &'a mut Index,
    next: Revision,
    replayed: u64,
    torn: Option<TornTail>,
}

impl Replay<'_> {
    /// Applies a segment. `successor` is where the next one begins; the last segment has none and may be torn.
    fn replay_segment(
        &mut self,
        first: Revision,
        successor: Option<Revision>,
    ) -> Result<Segment, StoreError> {
        let name = layout::segment_name(first);
        let path = self.disk.describe(&name);
        let unreadable = |error| StoreError::io(format!("reading {path}"), error);
        let file = self.disk.open(&name).map_err(unreadable)?;
        let mut bytes = layout::read_all(&*file).map_err(unreadable)?;
        let header = FileHeader::decode(&bytes, FileKind::Wal, first)
            .map_err(|what| StoreError::corrupt(&path, 0, what))?;

        self.next = first;
        let mut at = SECTOR;
        let mut maybe_unsynced = false;
        let mut end = SECTOR;
        loop {
            match frame::read(&bytes, at, header.salt) {
                Read::Frame(frame) => {
                    self.replay_frame(&frame).map_err(|error| error.locate(&path, at))?;
                    maybe_unsynced = frame.count > 0;
                    // An end marker proves that everything before it was synced, but may itself not be.
                    end = if maybe_unsynced { frame.next } else { at };
                    at = frame.next;
                }
                Read::End => {
                    let what = "records are missing, here or in a segment that followed";
                    self.check_complete(successor, &path, at, what)?;
                    break;
                }
                Read::Bad(what) if successor.is_some() => {
                    // Garbage after the last expected frame is from a failed write. Earlier, it is corruption.
                    self.check_complete(successor, &path, at, what)?;
                    break;
                }
                Read::Bad(what) => {
                    self.accept_torn_tail(&bytes, at, header.salt, &path, what)?;
                    maybe_unsynced = false;
                    end = at;
                    break;
                }
            }
        }

        bytes.truncate(end);
        Ok(Segment { file, salt: header.salt, bytes, maybe_unsynced })
    }

    /// Checks that the WAL, whose last segment this is, reaches the snapshot and the watermark.
    fn check_end(
        &self,
        first: Revision,
        last: &Segment,
        watermark: Option<Revision>,
    ) -> Result<(), StoreError> {
        let found = self.next.saturating_sub(1);
        let file = self.disk.describe(&layout::segment_name(first));
        if found < self.index.revision() {
            let what = format!("the WAL ends at revision {found}, before its snapshot");
            return Err(StoreError::corrupt(file, last.bytes.len() as u64, what));
        }

        if let Some(expected) = watermark
            && found < expected
        {
            return Err(match &self.torn {
                Some(TornTail { offset, what, .. }) => {
                    let what = format!(
                        "{what}, so acknowledged writes after revision {found} up to {expected} are lost"
                    );
                    StoreError::corrupt(file, *offset, what)
                }
                None => StoreError::Shortened { directory: self.disk.describe(""), found, expected },
            });
        }

        if watermark.is_none() && last.maybe_unsynced {
            tracing::warn!(
                file,
                revision = found,
                "the store has no watermark and its WAL does not end with a clean shutdown; unless the server crashed, later writes are lost"
            );
        }
        Ok(())
    }

    fn check_complete(
        &self,
        successor: Option<Revision>,
        path: &str,
        at: usize,
        what: &str,
    ) -> Result<(), StoreError> {
        match successor {
            Some(successor) if successor != self.next => {
                let what = format!("{what} (revision {} of {})", self.next, successor - 1);
                Err(StoreError::corrupt(path, at as u64, what))
            }
            _ => Ok(()),
        }
    }

    /// Each frame is synced before the next is written, so only the last one can be torn.
    fn accept_torn_tail(
        &mut self,
        bytes: &[u8],
        at: usize,
        salt: u32,
        path: &str,
        what: &str,
    ) -> Result<(), StoreError> {
        if let Some(valid) = frame::find(bytes, at + SECTOR, salt) {
            let what = format!("{what}, and a valid record follows at offset {valid}");
            return Err(StoreError::corrupt(path, at as u64, what));
        }

        self.torn = Some(TornTail { file: path.to_owned(), offset: at as u64, what: what.to_owned() });
        Ok(())
    }

    fn replay_frame(&mut self, frame: &frame::Frame<'_>) -> Result<(), DecodeFailure> {
        if frame.first != self.next {
            let what = format!("found revision {} instead of {}", frame.first, self.next);
            return Err(DecodeFailure::Order(what));
        }

        let mut entries = Reader::new(frame.payload, self.cipher);
        for _ in 0..frame.count {
            let ops = entries.read_txn().map_err(DecodeFailure::Decode)?;
            // The first segment may begin before the snapshot.
            if self.next > self.index.revision() {
                self.index.apply(ops);
                self.replayed += 1;
            }
            self.next += 1;
        }
        entries.finish().map_err(DecodeFailure::Decode)
    }
}

enum DecodeFailure {
    Order(String),
    Decode(crate::record::DecodeError),
}

impl DecodeFailure {
    fn locate(self, path: &str, at: usize) -> StoreError {
        match self {
            DecodeFailure::Order(what) => StoreError::corrupt(path, at as u64, what),
            DecodeFailure::Decode(error) => decode_error(error, path, at as u64),
        }
    }
}
