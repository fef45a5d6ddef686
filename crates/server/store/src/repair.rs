//! Rebuilds a damaged embedded store from every record that is intact, and reports what the others held.
//!
//! Records hold whole values, so a write after a damaged one is still valid. Nothing is guessed: a damaged record is only
//! searched for the names of its keys.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::api::{Item, Op};
use crate::cipher::{Cipher, Encryption, system_random};
use crate::disk::{self, Disk, DiskLock};
use crate::error::StoreError;
use crate::frame::{self, FileHeader, FileKind, Frame, Read, SECTOR};
use crate::record::{self, DecodeError, Reader};
use crate::revision::{FIRST_REVISION, Revision};
use crate::snapshot::decode_error;
use crate::{files, layout, recovery, watermark};

/// What a repair loses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    /// A description of each damaged location.
    pub damage: Vec<String>,
    /// The transactions that cannot be read.
    pub revisions: Vec<RangeInclusive<Revision>>,
    /// The keys that damaged records name and no later record writes, with the revision of the older value that is kept.
    pub keys: BTreeMap<String, Option<Revision>>,
    /// Whether records are lost whose keys are unknown, so that `keys` is incomplete.
    pub has_unnamed: bool,
}

/// A damaged store, locked and read.
pub struct Repair {
    /// Why the store does not open.
    pub cause: StoreError,
    /// What the repair loses.
    pub loss: Loss,
    /// The last revision that the store is known to have reached.
    pub revision: Revision,
    /// The files that the repair replaces.
    pub files: Vec<String>,
    items: BTreeMap<Arc<str>, Item>,
    _lock: Box<dyn DiskLock>,
}

impl Repair {
    /// Reads a store and writes nothing. `None` if it is not damaged.
    pub fn inspect(disk: &dyn Disk, encryption: &Encryption) -> Result<Option<Repair>, StoreError> {
        let cipher = Cipher::new(encryption, system_random())?;
        let lock = disk::lock(disk)?;
        let cause = match recovery::check(disk, &cipher, lock.was_used()) {
            Ok(()) => return Ok(None),
            Err(
                error @ (StoreError::Corrupt { .. } | StoreError::Shortened { .. } | StoreError::Disk(_)),
            ) => error,
            Err(error) => return Err(error),
        };

        let listing = layout::list(disk)?;
        let mut salvage =
            Salvage { disk, cipher: &cipher, next: FIRST_REVISION + 1, state: State::default() };
        if let Some(revision) = listing.snapshots.last() {
            salvage.salvage_snapshot(*revision)?;
        }
        for first in &listing.segments {
            salvage.salvage_segment(*first)?;
        }
        let revision = salvage.finish();

        let State { items, suspects, mut loss, .. } = salvage.state;
        for key in suspects {
            let kept_revision = items.get(key.as_str()).map(|item| item.mod_revision);
            loss.keys.insert(key, kept_revision);
        }

        let mut files: Vec<String> = listing.snapshots.into_iter().map(layout::snapshot_name).collect();
        files.extend(listing.segments.into_iter().map(layout::segment_name));
        if disk.open(watermark::NAME).is_ok() {
            files.push(watermark::NAME.to_owned());
        }
        Ok(Some(Repair { cause, loss, revision, files, items, _lock: lock }))
    }

    /// The keys that the repaired store has.
    pub fn kept_keys(&self) -> impl Iterator<Item = &str> {
        self.items.keys().map(|key| &**key)
    }

    /// The size of those keys and their values.
    pub fn kept_bytes(&self) -> u64 {
        self.items.values().map(|item| (item.key.len() + item.value.len()) as u64).sum()
    }

    /// Writes the repaired store at a new, higher revision, and then removes [`files`](Repair::files). If it is
    /// interrupted, the store either opens or can be repaired again.
    pub fn apply(
        self,
        disk: &dyn Disk,
        encryption: &Encryption,
        revision: Revision,
    ) -> Result<(), StoreError> {
        let revision = revision.max(self.revision + 1).max(files::highest_revision(disk)? + 1);
        let mut entries = self.items.into_values().map(|item| Ok((item.key, item.value)));
        files::create(disk, encryption, revision, &mut entries)?;
        layout::remove(disk, &self.files)
    }
}

#[derive(Default)]
struct State {
    items: BTreeMap<Arc<str>, Item>,
    /// Keys whose newest known write is damaged.
    suspects: BTreeSet<String>,
    /// The keys in the damaged bytes since the last intact record.
    pending: Vec<String>,
    loss: Loss,
}

struct Salvage<'a> {
    disk: &'a dyn Disk,
    cipher: &'a Cipher,
    /// The next revision to apply.
    next: Revision,
    state: State,
}

/// Applies an intact frame.
type Apply<'a, 'b> = &'b mut dyn FnMut(&mut Salvage<'a>, &Frame<'_>) -> Result<(), DecodeError>;

impl<'a> Salvage<'a> {
    /// The contents of a file. Sectors that the disk cannot read become zeros.
    fn read(&mut self, name: &str) -> Result<Vec<u8>, StoreError> {
        let path = self.disk.describe(name);
        let unreadable = |error| StoreError::io(format!("reading {path}"), error);
        let file = self.disk.open(name).map_err(unreadable)?;
        let mut bytes = vec![0; usize::try_from(file.len().map_err(unreadable)?).unwrap_or(usize::MAX)];

        if let Err(error) = file.read_exact_at(&mut bytes, 0) {
            self.state.loss.damage.push(format!("{path}: some sectors cannot be read: {error}"));
            for (number, sector) in bytes.chunks_mut(SECTOR).enumerate() {
                if file.read_exact_at(sector, (number * SECTOR) as u64).is_err() {
                    sector.fill(0);
                }
            }
        }
        Ok(bytes)
    }

    /// Applies the intact frames of a file, and notes the bytes between them.
    fn apply_intact_frames(
        &mut self,
        name: &str,
        kind: FileKind,
        revision: Revision,
        apply: Apply<'a, '_>,
    ) -> Result<(), StoreError> {
        let path = self.disk.describe(name);
        let bytes = self.read(name)?;
        let salt = match FileHeader::decode(&bytes, kind, revision) {
            Ok(header) => header.salt,
            // An intact header of another format or name is not damage that can be repaired.
            Err(what) if matches!(frame::read(&bytes, 0, 0), Read::Frame(_)) => {
                return Err(StoreError::Unsuitable(format!("cannot repair {path}: {what}")));
            }
            Err(_) => {
                let damage = format!("{path}: the file header is damaged; it holds no objects");
                self.state.loss.damage.push(damage);
                frame::recover_salt(&bytes).unwrap_or(0)
            }
        };

        let mut offset = SECTOR;
        while offset < bytes.len() {
            if let Read::Frame(frame) = frame::read(&bytes, offset, salt) {
                // The checksum holds, so a failure here means a wrong key or another format.
                apply(self, &frame).map_err(|error| decode_error(error, &path, offset as u64))?;
                offset = frame.next;
                continue;
            }

            let intact = frame::find(&bytes, offset + SECTOR, salt);
            let end = match intact {
                Some(next_frame) => next_frame,
                // Trailing zeros are padding or preallocated space, not damage.
                None => bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1),
            };
            if end > offset {
                self.state.loss.damage.push(format!("{path}: bytes {offset} to {} are damaged", end - 1));
                self.state.pending.extend(record::find_keys(&bytes[offset..end]));
            }
            offset = intact.unwrap_or(bytes.len());
        }
        Ok(())
    }

    fn salvage_snapshot(&mut self, revision: Revision) -> Result<(), StoreError> {
        let name = layout::snapshot_name(revision);
        let mut total = None;
        self.apply_intact_frames(&name, FileKind::Snapshot, revision, &mut |salvage, frame| {
            if frame.count == 0 {
                total = frame.payload.try_into().ok().map(u64::from_le_bytes);
            }

            let mut entries = Reader::new(frame.payload, salvage.cipher);
            for _ in 0..frame.count {
                let item = entries.read_item()?;
                salvage.state.items.insert(item.key.clone(), item);
            }
            Ok(())
        })?;

        let State { items, suspects, pending, loss } = &mut self.state;
        let path = self.disk.describe(&name);
        let found = items.len() as u64;
        match total {
            Some(total) if total <= found => {}
            Some(total) => {
                loss.damage.push(format!("{path}: {} of its {total} keys cannot be read", total - found))
            }
            None => loss.damage.push(format!(
                "{path}: its end is missing, so keys that sort after {:?} may be lost",
                items.keys().next_back().map_or("", |key| &**key)
            )),
        }

        loss.has_unnamed |= total.is_none_or(|total| total > found + pending.len() as u64);
        suspects.extend(pending.drain(..));
        self.next = revision + 1;
        Ok(())
    }

    fn salvage_segment(&mut self, first: Revision) -> Result<(), StoreError> {
        self.continue_at(first);
        self.apply_intact_frames(&layout::segment_name(first), FileKind::Wal, first, &mut |salvage, frame| {
            salvage.continue_at(frame.first);

            let mut entries = Reader::new(frame.payload, salvage.cipher);
            for revision in (frame.first..).take(frame.count as usize) {
                let ops = entries.read_txn()?;
                if revision == salvage.next {
                    for op in ops {
                        salvage.state.apply(revision, op);
                    }
                    salvage.next += 1;
                }
            }
            Ok(())
        })
    }

    /// Records the revisions before this one as lost. If there are none, the damaged bytes held nothing that is needed.
    fn continue_at(&mut self, revision: Revision) {
        let State { suspects, pending, loss, .. } = &mut self.state;
        if revision > self.next {
            loss.revisions.push(self.next..=revision - 1);
            loss.has_unnamed |= (pending.len() as u64) < revision - self.next;
            suspects.extend(pending.drain(..));
            self.next = revision;
        }
        pending.clear();
    }

    /// Accounts for a lost end of the WAL. Returns the last revision.
    fn finish(&mut self) -> Revision {
        // Damaged bytes at the end may hold writes that the watermark does not know of.
        self.state.suspects.extend(self.state.pending.iter().cloned());

        match watermark::read(self.disk) {
            Ok(Some(last)) => self.continue_at(last + 1),
            Ok(None) | Err(_) => self.state.loss.damage.push(format!(
                "{} is damaged or missing, so it is unknown whether writes followed revision {}",
                self.disk.describe(watermark::NAME),
                self.next - 1
            )),
        }
        self.next - 1
    }
}

impl State {
    fn apply(&mut self, mod_revision: Revision, op: Op) {
        self.suspects.remove(&**op.key());
        match op {
            Op::Put(key, value) => self.items.insert(key.clone(), Item { key, value, mod_revision }),
            Op::Delete(key) => self.items.remove(&key),
        };
    }
}
