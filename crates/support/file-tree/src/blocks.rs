//! Reading a file in blocks, without its holes.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::{FallocateFlags, SeekFrom};
use rustix::io::Errno;

use crate::error::{Action, Result};

pub(crate) const BLOCK: u64 = 128 << 10;

/// One block. The last of a file may be shorter.
#[derive(Default)]
pub(crate) struct Block {
    pub bytes: Vec<u8>,
    /// The parts of `bytes` that are not in a hole.
    pub data: Vec<Range<usize>>,
}

/// Reads up to a fixed size, so that a writer cannot keep it going. What is cut off meanwhile reads as zeros.
pub(crate) struct BlockReader<'a> {
    file: &'a File,
    size: u64,
    next: u64,
    /// The data that was found last. Finding its end can take as long as it is large.
    extent: Range<u64>,
}

impl BlockReader<'_> {
    pub fn new(file: &File, size: u64) -> BlockReader<'_> {
        BlockReader { file, size, next: 0, extent: 0..0 }
    }

    /// The offset of the next block that is not all hole.
    pub fn next_offset(&mut self) -> Result<Option<u64>> {
        let Some(data) = self.data_from(self.next)? else { return Ok(None) };
        let offset = data.start - data.start % BLOCK;
        self.next = offset + BLOCK;
        Ok(Some(offset))
    }

    pub fn read(&mut self, offset: u64, block: &mut Block) -> Result<()> {
        let end = self.size.min(offset + BLOCK);
        block.bytes.resize((end - offset) as usize, 0);
        block.data.clear();

        let mut filled = 0;
        while let Some(data) = self.data_from(offset + filled as u64)?
            && data.start < end
        {
            let part = (data.start - offset) as usize..(data.end.min(end) - offset) as usize;
            let read = self.file.read_at(&mut block.bytes[part.clone()], data.start).action("read")?;
            if read == 0 {
                break;
            }
            block.bytes[filled..part.start].fill(0);
            filled = part.start + read;
            block.data.push(part.start..filled);
        }
        block.bytes[filled..].fill(0);
        Ok(())
    }

    fn data_from(&mut self, mut offset: u64) -> Result<Option<Range<u64>>> {
        // This repeats only if a hole is punched between the two calls.
        while offset < self.size && offset >= self.extent.end {
            let found = rustix::fs::seek(self.file, SeekFrom::Data(offset))
                .and_then(|start| Ok(start..rustix::fs::seek(self.file, SeekFrom::Hole(start))?));
            self.extent = match found {
                Err(Errno::NXIO) => u64::MAX..u64::MAX,
                found => found.action("find the holes of")?,
            };
            offset = offset.max(self.extent.start);
        }

        let data = offset.max(self.extent.start)..self.extent.end.min(self.size);
        Ok((!data.is_empty()).then_some(data))
    }
}

pub(crate) fn without_trailing_zeros(mut bytes: &[u8]) -> &[u8] {
    while let Some((rest, last)) = bytes.split_last_chunk()
        && u128::from_ne_bytes(*last) == 0
    {
        bytes = rest;
    }
    while let [rest @ .., 0] = bytes {
        bytes = rest;
    }
    bytes
}

pub(crate) fn punch(file: &File, offset: u64, length: u64) -> Result<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    rustix::fs::fallocate(file, flags, offset, length).action("punch a hole in")
}
