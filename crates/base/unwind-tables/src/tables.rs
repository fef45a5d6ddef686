//! The whole tables: an index, and then the blocks. The index has the first address and the length of each block.

use std::io;

use crate::block::{Block, BlockWriter};
use crate::encoding::{Reader, write_bytes, write_number};
use crate::function::Function;

/// A block ends with the function that takes it over this size. Larger blocks compress better, and make each lookup slower.
const TARGET_BLOCK_BYTES: usize = 128 << 10;

/// Compresses the functions, which must be in the order of their addresses and must not overlap.
pub fn pack(functions: &[Function<'_>]) -> io::Result<Vec<u8>> {
    if let Some(pair) = functions.windows(2).find(|pair| pair[0].code.end > pair[1].code.start) {
        return Err(io::Error::other(format!(
            "{:#x?} does not come before {:#x?}",
            pair[0].code, pair[1].code
        )));
    }

    let mut index = Vec::new();
    let mut blocks = Vec::new();
    let mut functions = functions.iter().peekable();
    while let Some(first) = functions.peek() {
        write_number(&mut index, first.code.start);
        let mut writer = BlockWriter::default();
        while let Some(function) = functions.next_if(|_| writer.len() < TARGET_BLOCK_BYTES) {
            writer.push(function);
        }

        let block = writer.compress()?;
        write_number(&mut index, block.len() as u64);
        blocks.extend(block);
    }

    let mut tables = Vec::new();
    write_bytes(&mut tables, &index);
    tables.extend(blocks);
    Ok(tables)
}

/// The result of [`pack`].
#[derive(Clone, Copy, Debug)]
pub struct Tables<'a>(pub &'a [u8]);

impl Tables<'_> {
    /// Decompresses the only block that may have a function at this address. `None` if there is none, or it is damaged.
    pub fn block_for(self, address: u64) -> Option<Block> {
        let mut blocks = Reader(self.0);
        let mut index = Reader(blocks.bytes()?);

        let mut found = None;
        while index.number().is_some_and(|start| start <= address) {
            found = blocks.0.split_off(..usize::try_from(index.number()?).ok()?);
        }
        Block::decompress(found?)
    }
}
