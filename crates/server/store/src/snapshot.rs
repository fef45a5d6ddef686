//! Snapshots: the whole state at one revision, so that older WAL segments can be deleted.
//!
//! Durability never waits for a snapshot. Values are encrypted again with the first key, so a snapshot also completes a
//! key rotation.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::api::Item;
use crate::cipher::Cipher;
use crate::disk::{Disk, DiskFile};
use crate::error::StoreError;
use crate::frame::{self, FileHeader, FileKind, FrameBuffer, Read, SECTOR};
use crate::index::{Index, IndexBuilder, Page};
use crate::layout;
use crate::record::{self, DecodeError, Reader};
use crate::revision::Revision;
use crate::wal::random_salt;

/// The size at which a block is written out.
const BLOCK_BYTES: usize = 256 << 10;
/// A large snapshot is synced in steps of this size. Syncing gigabytes at once would hold up the WAL on the same disk.
const SYNC_BYTES: u64 = 32 << 20;

/// Why a snapshot was not written.
#[derive(Debug)]
pub(crate) enum SnapshotFailure {
    /// It was cancelled, for example to close the store.
    Cancelled,
    Error(StoreError),
}

impl From<StoreError> for SnapshotFailure {
    fn from(error: StoreError) -> SnapshotFailure {
        SnapshotFailure::Error(error)
    }
}

/// Writes the state at a revision, which `next_page` returns in pages. Returns the size of the file.
pub(crate) fn write(
    disk: &dyn Disk,
    cipher: &Cipher,
    revision: Revision,
    cancelled: &AtomicBool,
    next_page: &mut dyn FnMut(Option<&str>) -> Result<Page, StoreError>,
) -> Result<u64, SnapshotFailure> {
    let name = layout::snapshot_name(revision);
    let temporary = layout::temporary_name(&name);
    let written = Writer::begin(disk, cipher, &temporary, revision)
        .map_err(SnapshotFailure::Error)
        .and_then(|writer| writer.write(cancelled, next_page));

    match written {
        Ok(writer) => {
            let end = writer.end;
            layout::publish(disk, writer.file, &name)?;
            Ok(end)
        }
        Err(failure) => {
            if let Err(error) = disk.remove(&temporary) {
                tracing::debug!(%error, file = temporary, "failed to remove a partial snapshot; the next start removes it");
            }
            Err(failure)
        }
    }
}

struct Writer<'a> {
    disk: &'a dyn Disk,
    cipher: &'a Cipher,
    name: &'a str,
    file: Box<dyn DiskFile>,
    salt: u32,
    end: u64,
    block: FrameBuffer,
    block_number: u64,
    block_items: u32,
    items: u64,
}

impl<'a> Writer<'a> {
    fn begin(
        disk: &'a dyn Disk,
        cipher: &'a Cipher,
        name: &'a str,
        revision: Revision,
    ) -> Result<Self, StoreError> {
        let salt = random_salt(cipher.random())?;
        let header = FileHeader { kind: FileKind::Snapshot, salt, revision }.encode();

        let doing = || format!("writing snapshot {}", disk.describe(name));
        let mut file = disk.create(name).map_err(|error| layout::write_error(doing(), error))?;
        file.write_all_at(header.as_ref(), 0).map_err(|error| layout::write_error(doing(), error))?;

        let end = SECTOR as u64;
        let block = FrameBuffer::new();
        Ok(Writer { disk, cipher, name, file, salt, end, block, block_number: 0, block_items: 0, items: 0 })
    }

    fn write(
        mut self,
        cancelled: &AtomicBool,
        next_page: &mut dyn FnMut(Option<&str>) -> Result<Page, StoreError>,
    ) -> Result<Self, SnapshotFailure> {
        let mut after: Option<Arc<str>> = None;
        loop {
            if cancelled.load(Ordering::Relaxed) {
                return Err(SnapshotFailure::Cancelled);
            }

            let page = next_page(after.as_deref())?;
            for item in &page.items {
                record::encode_item(item, self.cipher, self.block.payload())
                    .map_err(|error| StoreError::io("encrypting a snapshot", error))?;
                self.block_items += 1;
                if self.block.payload_len() >= BLOCK_BYTES {
                    self.flush()?;
                }
            }

            after = page.next;
            if after.is_none() {
                break;
            }
        }
        if self.block_items > 0 {
            self.flush()?;
        }

        // The last block holds only the item count. A snapshot without it is invalid.
        let items = self.items;
        self.block.payload().extend_from_slice(&items.to_le_bytes());
        self.flush()?;
        Ok(self)
    }

    fn flush(&mut self) -> Result<(), StoreError> {
        let bytes = self.block.finish(self.salt, self.block_number, self.block_items);
        let end = self.end + bytes.len() as u64;
        self.file.write_all_at(bytes, self.end).map_err(|error| {
            layout::write_error(format!("writing snapshot {}", self.disk.describe(self.name)), error)
        })?;
        if end / SYNC_BYTES > self.end / SYNC_BYTES {
            layout::sync(self.disk, &mut *self.file, self.name)?;
        }

        self.end = end;
        self.items += u64::from(self.block_items);
        self.block_number += 1;
        self.block_items = 0;
        self.block.clear();
        Ok(())
    }
}

/// Reads the snapshot of a revision. Any damage is an error: it was synced before it got its name.
pub(crate) fn load(disk: &dyn Disk, cipher: &Cipher, revision: Revision) -> Result<(Index, u64), StoreError> {
    let name = layout::snapshot_name(revision);
    let path = disk.describe(&name);
    let file = disk.open(&name).map_err(|error| StoreError::io(format!("reading snapshot {path}"), error))?;

    let mut restored = IndexBuilder::default();
    let length = scan(file, &path, cipher, revision, &mut |item| {
        restored.add(item);
        Ok(())
    })?;
    Ok((restored.into_index(revision), length))
}

/// Passes each item of a snapshot to `visit`. Returns the size of the file.
pub(crate) fn scan(
    file: Box<dyn DiskFile>,
    path: &str,
    cipher: &Cipher,
    revision: Revision,
    visit: &mut dyn FnMut(Item) -> Result<(), StoreError>,
) -> Result<u64, StoreError> {
    let length = file.len().map_err(|error| StoreError::io(format!("reading snapshot {path}"), error))?;
    let mut reader = BlockReader { file, path, length, at: 0 };
    let sector = reader.peek_sector()?;
    let header = FileHeader::decode(&sector, FileKind::Snapshot, revision)
        .map_err(|what| StoreError::corrupt(path, 0, what))?;
    reader.at = SECTOR as u64;

    let mut items = 0_u64;
    for number in 0.. {
        let at = reader.at;
        let block = reader.read_block(header.salt)?;
        let frame = match frame::read(&block, 0, header.salt) {
            Read::Frame(frame) if frame.first == number => frame,
            Read::Frame(_) => {
                return Err(StoreError::corrupt(path, at, "a block is missing before this one"));
            }
            Read::End => return Err(StoreError::corrupt(path, at, "a block is missing")),
            Read::Bad(what) => return Err(StoreError::corrupt(path, at, what)),
        };

        // Only the last block has no items.
        if frame.count == 0 {
            if frame.payload != items.to_le_bytes() {
                let what = "the snapshot's key count does not match its contents";
                return Err(StoreError::corrupt(path, at, what));
            }
            return Ok(length);
        }

        let mut entries = Reader::new(frame.payload, cipher);
        for _ in 0..frame.count {
            visit(entries.read_item().map_err(|error| decode_error(error, path, at))?)?;
            items += 1;
        }
        entries.finish().map_err(|error| decode_error(error, path, at))?;
    }
    unreachable!("the loop only ends by returning")
}

pub(crate) fn decode_error(error: DecodeError, path: &str, offset: u64) -> StoreError {
    match error {
        DecodeError::Malformed(what) => StoreError::corrupt(path, offset, what),
        // The record has matched its checksum, so the key is at fault and a repair would not help.
        DecodeError::Undecipherable { key } => StoreError::Encryption(format!(
            "failed to decrypt the value of {key} in {path}: its encryption key has changed"
        )),
        DecodeError::UnknownKey { key, id } => StoreError::UnknownEncryptionKey { key, key_id: id },
    }
}

/// Reads a file block by block, so that a large snapshot is never in memory twice.
struct BlockReader<'a> {
    file: Box<dyn DiskFile>,
    path: &'a str,
    length: u64,
    at: u64,
}

impl BlockReader<'_> {
    fn peek_sector(&self) -> Result<[u8; SECTOR], StoreError> {
        let mut sector = [0; SECTOR];
        self.read(&mut sector)?;
        Ok(sector)
    }

    fn read_block(&mut self, salt: u32) -> Result<Vec<u8>, StoreError> {
        let extent = frame::padded_length(&self.peek_sector()?, salt)
            .map_err(|what| StoreError::corrupt(self.path, self.at, what))?;

        // Before the allocation, whose size comes from the file.
        self.check_remaining(extent)?;
        let mut block = vec![0; extent];
        self.read(&mut block)?;
        self.at += extent as u64;
        Ok(block)
    }

    fn read(&self, buffer: &mut [u8]) -> Result<(), StoreError> {
        self.check_remaining(buffer.len())?;
        self.file
            .read_exact_at(buffer, self.at)
            .map_err(|error| StoreError::io(format!("reading snapshot {}", self.path), error))
    }

    fn check_remaining(&self, length: usize) -> Result<(), StoreError> {
        if self.at + length as u64 <= self.length {
            return Ok(());
        }
        Err(StoreError::corrupt(self.path, self.at, "the file ends in the middle of a block"))
    }
}
