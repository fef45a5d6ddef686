//! A run of neighbouring functions, which is compressed by itself.
//!
//! It has three columns: code ranges, call frame instructions and LSDAs. Each is a zstd frame of its own, since their bytes have
//! little in common. No value says where another one is, because such pointers would not compress.

use std::io;

use crate::encoding::{Reader, write_bytes, write_number};
use crate::function::{FrameRules, Function, Personality};

/// The most that a block has when it is decompressed. A lookup holds that much, and takes the time to produce it.
const MAX_BLOCK_BYTES: usize = 1 << 20;
const COMPRESSION_LEVEL: i32 = 19;

/// Collects the functions of a block, in the order of their addresses.
#[derive(Default)]
pub(crate) struct BlockWriter {
    columns: [Vec<u8>; 3],
    previous_end: u64,
}

impl BlockWriter {
    pub fn len(&self) -> usize {
        self.columns.iter().map(Vec::len).sum()
    }

    pub fn push(&mut self, function: &Function<'_>) {
        let [ranges, programs, lsdas] = &mut self.columns;
        write_number(ranges, function.code.start - self.previous_end);
        write_number(ranges, function.code.end - function.code.start);
        self.previous_end = function.code.end;

        write_rules(programs, &function.rules);
        write_bytes(programs, function.instructions);
        write_bytes(lsdas, function.lsda);
    }

    pub fn compress(&self) -> io::Result<Vec<u8>> {
        if self.len() > MAX_BLOCK_BYTES {
            return Err(io::Error::other(format!("a block has more than {MAX_BLOCK_BYTES} bytes")));
        }

        let mut block = Vec::new();
        for column in &self.columns {
            write_number(&mut block, column.len() as u64);
            write_bytes(&mut block, &zstd::bulk::compress(column, COMPRESSION_LEVEL)?);
        }
        Ok(block)
    }
}

/// A decompressed block.
#[derive(Debug, Default)]
pub struct Block {
    columns: [Vec<u8>; 3],
}

impl Block {
    /// `None` if the block is damaged.
    pub(crate) fn decompress(compressed: &[u8]) -> Option<Block> {
        let mut reader = Reader(compressed);
        let mut block = Block::default();
        for column in &mut block.columns {
            column.reserve_exact(usize::try_from(reader.number()?).ok()?.min(MAX_BLOCK_BYTES));
            zstd::zstd_safe::decompress(column, reader.bytes()?).ok()?;
        }
        Some(block)
    }

    /// Its functions, in the order of their addresses.
    pub fn functions(&self) -> impl Iterator<Item = Function<'_>> {
        let [mut ranges, mut programs, mut lsdas] = self.columns.each_ref().map(|column| Reader(column));
        let mut end = 0_u64;

        std::iter::from_fn(move || {
            let start = end.checked_add(ranges.number()?)?;
            end = start.checked_add(ranges.number()?)?;
            let rules = read_rules(&mut programs)?;
            Some(Function { code: start..end, rules, instructions: programs.bytes()?, lsda: lsdas.bytes()? })
        })
    }

    /// The function whose code has this address.
    pub fn find(&self, address: u64) -> Option<Function<'_>> {
        self.functions().find(|function| function.code.contains(&address))
    }
}

/// Each function repeats its CIE, which compression reduces to almost nothing.
fn write_rules(out: &mut Vec<u8>, rules: &FrameRules<'_>) {
    let (kind, address) = match rules.personality {
        Personality::None => (0, 0),
        Personality::Direct(address) => (1, address),
        Personality::Indirect(address) => (2, address),
    };
    for number in [kind, address, rules.is_signal_frame.into()] {
        write_number(out, number);
    }
    write_bytes(out, rules.factors);
    write_bytes(out, rules.instructions);
}

fn read_rules<'a>(reader: &mut Reader<'a>) -> Option<FrameRules<'a>> {
    let personality = match (reader.number()?, reader.number()?) {
        (0, _) => Personality::None,
        (1, address) => Personality::Direct(address),
        (2, address) => Personality::Indirect(address),
        _ => return None,
    };
    let is_signal_frame = reader.number()? != 0;
    Some(FrameRules { personality, is_signal_frame, factors: reader.bytes()?, instructions: reader.bytes()? })
}
