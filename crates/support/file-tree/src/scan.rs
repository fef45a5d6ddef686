//! Compares a tree with the index of the previous pass. The results are changes, a digest and the next index.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};

use rustix::fs::{FileType, OFlags};

use crate::blocks::{BLOCK, Block, BlockReader, without_trailing_zeros};
use crate::change::{Change, Output, Sink};
use crate::error::{Limit, Result};
use crate::hash::{Hash, Hasher, hash};
use crate::metadata::Metadata;
use crate::open::{Status, reopen};
use crate::settle::Cutoff;
use crate::walk::{Entry, Step, Survey, walk};
use crate::wire::encode_metadata;

/// What a pass remembers. A failed pass leaves an empty index, so the next one copies everything.
#[derive(Default)]
pub(crate) struct Index {
    pub passes: u64,
    /// The stamp and the digest of each settled entry, sorted.
    entries: Vec<(Hash, Hash)>,
    /// By the hash of the path. Of several hard links only the first is here, so no copy is patched through two names.
    large_files: BTreeMap<Hash, LargeFile>,
}

#[derive(Default)]
struct LargeFile {
    stamp: Hash,
    /// Offset and hash of each block that is not all hole, in order.
    blocks: Vec<(u64, Hash)>,
    /// The receiver has patched it, and has set the hashes of the blocks that it wrote to [`UNKNOWN`].
    is_patched: bool,
}

const UNKNOWN: Hash = [0; 16];

impl Index {
    /// Notes that the receiver is about to write a file. `patched` is the status of the existing file, if that is kept.
    pub fn start_writing(&mut self, path: &[u8], patched: Option<&Status>) {
        let key = hash(&[path]);
        match (self.large_files.get_mut(&key), patched) {
            (Some(file), Some(status)) if file.stamp == status.stamp(path) => file.is_patched = true,
            _ => drop(self.large_files.remove(&key)),
        }
    }

    /// Notes that the receiver changes the block that contains `offset`.
    pub fn forget_block(&mut self, path: &[u8], offset: u64) {
        if let Some(file) = self.large_files.get_mut(&hash(&[path]))
            && let Some(position) = file.position(offset - offset % BLOCK)
        {
            file.blocks[position].1 = UNKNOWN;
        }
    }

    fn digest(&self, stamp: &Hash) -> Option<Hash> {
        let position = self.entries.binary_search_by(|entry| entry.0.cmp(stamp)).ok()?;
        Some(self.entries[position].1)
    }
}

impl LargeFile {
    fn position(&self, offset: u64) -> Option<usize> {
        self.blocks.binary_search_by_key(&offset, |block| block.0).ok()
    }
}

pub(crate) struct Scanned {
    pub index: Index,
    pub survey: Survey,
    pub digest: String,
    pub files: u64,
}

pub(crate) fn scan(
    root: BorrowedFd,
    previous: Index,
    cutoff: Cutoff,
    sink: &mut dyn Sink,
) -> Result<Scanned> {
    let entries = Vec::with_capacity(previous.entries.len());
    let mut scan = Scan {
        next: Index { passes: previous.passes + 1, entries, large_files: BTreeMap::new() },
        previous,
        cutoff,
        output: Output::new(sink),
        directories: Vec::new(),
        digest: Hasher::new(),
        originals: BTreeMap::new(),
        block: Block::default(),
        counts: Counts::default(),
    };

    let survey = walk(root, &mut |step| {
        scan.output.sink.check_alive()?;
        match step {
            Step::Enter(entry, listing) => scan.enter(entry, listing),
            Step::Leave(entry, directory) => scan.leave(entry, directory),
            Step::File(entry) => scan.file(entry),
            Step::Gone(name) => scan.output.push(Change::Remove { name }),
        }
    })?;

    scan.next.entries.sort_unstable();
    scan.next.entries.shrink_to_fit();
    Ok(Scanned { index: scan.next, survey, digest: scan.digest.finish_hex(), files: scan.counts.files })
}

/// The first name that this pass found for an inode with several.
struct Original {
    path: Vec<u8>,
    /// Its copy may be a new inode, which the other names must be linked to.
    is_copied: bool,
    missing_links: u32,
}

#[derive(Default)]
struct Counts {
    entries: usize,
    files: u64,
    blocks: usize,
    original_bytes: usize,
}

struct Scan<'a> {
    previous: Index,
    next: Index,
    cutoff: Cutoff,
    output: Output<'a>,
    /// The stamp of each directory from the root to the current one.
    directories: Vec<Hash>,
    digest: Hasher,
    originals: BTreeMap<(u64, u64), Original>,
    block: Block,
    counts: Counts,
}

impl Scan<'_> {
    fn enter(&mut self, entry: &Entry, listing: &[u8]) -> Result<()> {
        // The names were read after the ctime, so they may have changed since.
        let stamp = hash(&[&entry.status.stamp(entry.path), listing]);
        self.directories.push(stamp);
        self.output.enter(entry.name);

        if self.previous.digest(&stamp).is_none() {
            self.output.push(Change::Retain { listing })?;
        }
        Ok(())
    }

    fn leave(&mut self, entry: &Entry, directory: Option<BorrowedFd>) -> Result<()> {
        let stamp = self.directories.pop().unwrap_or_default();
        let digest = match self.previous.digest(&stamp) {
            Some(digest) if !self.output.must_leave() => digest,
            _ => {
                let metadata = Metadata::of_directory(directory, entry.status)?;
                let digest = hash(&[entry.path, &encode_metadata(&metadata), b""]);
                self.output.push(Change::Leave(metadata))?;
                digest
            }
        };
        self.output.leave();
        self.record(entry, stamp, digest)
    }

    fn file(&mut self, entry: &Entry) -> Result<()> {
        self.counts.files += 1;
        let status = entry.status;
        if status.links > 1
            && let Some(original) = self.originals.remove(&status.identity)
        {
            return self.link(entry, original);
        }

        let stamp = status.stamp(entry.path);
        let unchanged = self.previous.digest(&stamp);
        let digest = if let Some(digest) = unchanged {
            if let Some(file) = self.take_large_file(entry) {
                self.keep_large_file(entry, file)?;
            }
            digest
        } else if let Some(handle) = entry.handle()? {
            self.copy(entry, handle.as_fd())?
        } else {
            return self.output.push(Change::Remove { name: entry.name });
        };

        if status.links > 1 {
            self.counts.original_bytes += entry.path.len() + size_of::<Original>();
            Limit::HardLinks.check(self.counts.original_bytes)?;
            let (path, missing_links) = (entry.path.to_vec(), status.links - 1);
            let original = Original { path, is_copied: unchanged.is_none(), missing_links };
            self.originals.insert(status.identity, original);
        }
        self.record(entry, stamp, digest)
    }

    fn link(&mut self, entry: &Entry, mut original: Original) -> Result<()> {
        let stamp = hash(&[&entry.status.stamp(entry.path), &original.path]);
        if original.is_copied || self.previous.digest(&stamp).is_none() {
            self.output.push(Change::Link { name: entry.name, original: &original.path })?;
        }
        self.record(entry, stamp, hash(&[entry.path, &original.path]))?;

        original.missing_links -= 1;
        if original.missing_links > 0 {
            self.originals.insert(entry.status.identity, original);
        } else {
            self.counts.original_bytes -= original.path.len() + size_of::<Original>();
        }
        Ok(())
    }

    /// Returns the entry's digest.
    fn copy(&mut self, entry: &Entry, handle: BorrowedFd) -> Result<Hash> {
        let Entry { name, path, status, .. } = *entry;
        if status.kind() != FileType::RegularFile {
            let target = entry.link_target(handle)?;
            let metadata = Metadata::read(handle, status)?;
            let digest = hash(&[path, &encode_metadata(&metadata), &target]);
            self.output.push(Change::Special { name, target: &target, metadata })?;
            return Ok(digest);
        }

        let file = reopen(handle, OFlags::RDONLY)?;
        let contents = self.copy_blocks(entry, &file)?;
        let metadata = Metadata::read(file.as_fd(), status)?;
        let digest = hash(&[path, &encode_metadata(&metadata), &contents]);
        self.output.push(Change::Close(metadata))?;
        Ok(digest)
    }

    /// Returns the digest of the contents. File systems differ in where they have holes, so zeros do not count.
    fn copy_blocks(&mut self, entry: &Entry, file: &File) -> Result<Hash> {
        let size = entry.status.size;
        let previous = self.take_large_file(entry);
        self.output.push(Change::Open { name: entry.name, size, is_patch: previous.is_some() })?;
        let previous = previous.unwrap_or_default();

        let mut next = LargeFile { stamp: entry.status.stamp(entry.path), ..LargeFile::default() };
        let mut reader = BlockReader::new(file, size);
        while let Some(offset) = reader.next_offset()? {
            self.output.sink.check_alive()?;
            let known = previous.position(offset).map(|position| previous.blocks[position].1);
            let block_hash = match known {
                Some(known) if previous.is_patched && known != UNKNOWN => known,
                _ => self.copy_block(&mut reader, offset, known)?,
            };
            next.blocks.push((offset, block_hash));
            Limit::Blocks.check(self.counts.blocks + next.blocks.len())?;
        }
        for &(offset, _) in &previous.blocks {
            if offset < size && next.position(offset).is_none() {
                self.output.push(Change::Clear { offset })?;
            }
        }

        let zeros = hash(&[b""]);
        let mut digest = Hasher::new();
        digest.add(&[&size.to_le_bytes()]);
        for (offset, block_hash) in next.blocks.iter().filter(|block| block.1 != zeros) {
            digest.add(&[&offset.to_le_bytes(), block_hash]);
        }
        if size > BLOCK {
            self.keep_large_file(entry, next)?;
        }
        Ok(digest.finish())
    }

    /// Copies a block unless it has the `known` hash, and returns its hash.
    fn copy_block(&mut self, reader: &mut BlockReader, offset: u64, known: Option<Hash>) -> Result<Hash> {
        reader.read(offset, &mut self.block)?;
        let Block { bytes, data } = &self.block;
        let block_hash = hash(&[without_trailing_zeros(bytes)]);
        if known == Some(block_hash) {
            return Ok(block_hash);
        }

        let has_holes = data.first() != Some(&(0..bytes.len()));
        if known.is_some() && has_holes {
            self.output.push(Change::Clear { offset })?;
        }
        for part in data {
            self.output
                .push(Change::Write { offset: offset + part.start as u64, bytes: &bytes[part.clone()] })?;
        }
        Ok(block_hash)
    }

    fn take_large_file(&mut self, entry: &Entry) -> Option<LargeFile> {
        if entry.status.size <= BLOCK {
            return None;
        }
        self.previous.large_files.remove(&hash(&[entry.path]))
    }

    fn keep_large_file(&mut self, entry: &Entry, mut file: LargeFile) -> Result<()> {
        file.blocks.shrink_to_fit();
        self.counts.blocks += file.blocks.len();
        self.next.large_files.insert(hash(&[entry.path]), file);
        Limit::Blocks.check(self.counts.blocks)
    }

    fn record(&mut self, entry: &Entry, stamp: Hash, digest: Hash) -> Result<()> {
        self.digest.add(&[&digest]);
        if self.cutoff.is_settled(entry.status) {
            self.next.entries.push((stamp, digest));
        }
        self.counts.entries += 1;
        Limit::Entries.check(self.counts.entries)
    }
}
