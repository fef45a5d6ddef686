//! Reads and creates the files of an embedded store without opening it, for backups and restores.
//!
//! Reading takes no lock, so it works beside a running server of any version: files are only appended to or replaced, and
//! an open file outlives its name. Memory holds one WAL segment, and the keys that the WAL changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;

use crate::api::{Item, Op};
use crate::cipher::{Cipher, Encryption, system_random};
use crate::disk::{Disk, DiskFile};
use crate::error::StoreError;
use crate::frame::{self, FileHeader, FileKind, Read, SECTOR};
use crate::index::Page;
use crate::record::Reader;
use crate::revision::{FIRST_REVISION, Revision};
use crate::snapshot::{self, SnapshotFailure, decode_error};
use crate::wal::ActiveSegment;
use crate::{layout, recovery, watermark};

/// A running server may replace a file between the listing and its opening, or append while it is read.
const ATTEMPTS: usize = 5;

/// Receives the keys and values of a store.
pub type Visitor<'a> = &'a mut dyn FnMut(&str, &[u8]) -> Result<(), StoreError>;

struct OpenFile {
    /// The revision in its name.
    revision: Revision,
    path: String,
    file: Box<dyn DiskFile>,
}

impl OpenFile {
    fn open(disk: &dyn Disk, revision: Revision, name: &str) -> Result<OpenFile, StoreError> {
        let path = disk.describe(name);
        let file = disk.open(name).map_err(|error| StoreError::io(format!("reading {path}"), error))?;
        Ok(OpenFile { revision, path, file })
    }
}

/// The state of a store at one revision, read from its files.
pub struct StoreFiles {
    cipher: Cipher,
    snapshot: Option<OpenFile>,
    segments: Vec<OpenFile>,
    /// The last revision that changed each key since the snapshot.
    changed: BTreeMap<Arc<str>, Revision>,
    revision: Revision,
}

impl StoreFiles {
    /// Opens the files at a revision that includes every write acknowledged before this call. Writes nothing.
    pub fn open(disk: &dyn Disk, encryption: &Encryption) -> Result<StoreFiles, StoreError> {
        for _ in 1..ATTEMPTS {
            if let Ok(files) = StoreFiles::open_once(disk, encryption) {
                return Ok(files);
            }
        }
        StoreFiles::open_once(disk, encryption)
    }

    fn open_once(disk: &dyn Disk, encryption: &Encryption) -> Result<StoreFiles, StoreError> {
        let expected = watermark::read(disk)?;
        let mut listing = layout::list(disk)?;
        let snapshot = listing.snapshots.pop();
        let base = snapshot.unwrap_or(FIRST_REVISION);
        recovery::split_obsolete(&mut listing.segments, base);
        recovery::check_beginning(disk, &listing.segments, snapshot, base)?;

        let mut files = StoreFiles {
            cipher: Cipher::new(encryption, system_random())?,
            snapshot: None,
            segments: Vec::new(),
            changed: BTreeMap::new(),
            revision: base,
        };
        if let Some(revision) = snapshot {
            files.snapshot = Some(OpenFile::open(disk, revision, &layout::snapshot_name(revision))?);
        }
        for first in listing.segments {
            files.segments.push(OpenFile::open(disk, first, &layout::segment_name(first))?);
        }

        let mut changed = BTreeMap::new();
        let found = files.replay(Revision::MAX, &mut |revision, op| {
            if revision > base {
                changed.insert(op.key().clone(), revision);
            }
            Ok(())
        })?;
        let found = found.ok_or_else(|| StoreError::Emptied(disk.describe("")))?;

        let expected = expected.unwrap_or(base).max(base);
        if found < expected {
            return Err(StoreError::Shortened { directory: disk.describe(""), found, expected });
        }

        files.changed = changed;
        files.revision = found;
        Ok(files)
    }

    /// The revision of the state.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Passes each key with its value to `visit`, once and in no particular order.
    pub fn for_each(mut self, visit: Visitor<'_>) -> Result<(), StoreError> {
        if let Some(OpenFile { revision, path, file }) = self.snapshot.take() {
            snapshot::scan(file, &path, &self.cipher, revision, &mut |item| {
                if self.changed.contains_key(&item.key) { Ok(()) } else { visit(&item.key, &item.value) }
            })?;
        }

        let found = self.replay(self.revision, &mut |revision, op| match op {
            Op::Put(key, value) if self.changed.get(&key) == Some(&revision) => visit(&key, &value),
            _ => Ok(()),
        })?;
        if found.is_none_or(|found| found < self.revision) {
            return Err(StoreError::Disk("the WAL was truncated while it was read".to_owned()));
        }
        Ok(())
    }

    /// Passes on the WAL's changes up to the frame that has revision `until`. Returns the last revision.
    fn replay(
        &self,
        until: Revision,
        visit: &mut dyn FnMut(Revision, Op) -> Result<(), StoreError>,
    ) -> Result<Option<Revision>, StoreError> {
        let Some(mut next) = self.segments.first().map(|segment| segment.revision) else { return Ok(None) };

        for OpenFile { revision: first, path, file } in &self.segments {
            if *first != next && next <= until {
                let what = format!("the previous segment ends before revision {next}");
                return Err(StoreError::corrupt(path, 0, what));
            }

            let unreadable = |error| StoreError::io(format!("reading {path}"), error);
            let bytes = layout::read_all(&**file).map_err(unreadable)?;
            let header = FileHeader::decode(&bytes, FileKind::Wal, *first);
            let salt = header.map_err(|what| StoreError::corrupt(path, 0, what))?.salt;

            let mut offset = SECTOR;
            while next <= until {
                let frame = match frame::read(&bytes, offset, salt) {
                    Read::Frame(frame) if frame.first == next => frame,
                    _ if frame::find(&bytes, offset, salt).is_none() => break,
                    _ => {
                        return Err(StoreError::corrupt(
                            path,
                            offset as u64,
                            "a record is damaged or missing",
                        ));
                    }
                };

                let mut entries = Reader::new(frame.payload, &self.cipher);
                for _ in 0..frame.count {
                    let ops = entries.read_txn().map_err(|error| decode_error(error, path, offset as u64))?;
                    for op in ops {
                        visit(next, op)?;
                    }
                    next += 1;
                }
                offset = frame.next;
            }
        }
        Ok(Some(next - 1))
    }
}

/// Writes a store that holds these entries, all written at `revision`, and has no earlier history. The caller must keep
/// servers away. Files of lower revisions are superseded.
pub fn create(
    disk: &dyn Disk,
    encryption: &Encryption,
    revision: Revision,
    entries: &mut dyn Iterator<Item = Result<(Arc<str>, Bytes), StoreError>>,
) -> Result<(), StoreError> {
    let cipher = Cipher::new(encryption, system_random())?;
    let written = snapshot::write(disk, &cipher, revision, &AtomicBool::new(false), &mut |_| {
        let Some((key, value)) = entries.next().transpose()? else { return Ok(Page::default()) };
        let next = Some(key.clone());
        Ok(Page { items: vec![Item { key, value, mod_revision: revision }], visited: 1, next })
    });

    match written {
        Ok(_) => ActiveSegment::create(disk, cipher.random(), revision + 1).map(drop),
        Err(SnapshotFailure::Error(error)) => Err(error),
        Err(SnapshotFailure::Cancelled) => Err(StoreError::stopped("it was cancelled")),
    }
}

/// The highest revision that the names of a store's files or its watermark show, even if the store is damaged.
pub fn highest_revision(disk: &dyn Disk) -> Result<Revision, StoreError> {
    let listing = layout::list(disk)?;
    let recorded = watermark::read(disk).ok().flatten();
    Ok(listing.segments.into_iter().chain(listing.snapshots).chain(recorded).max().unwrap_or(0))
}
