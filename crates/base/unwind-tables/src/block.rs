//! A run of neighbouring functions, which is compressed by itself.
//!
//! Its columns are the code ranges, the call frame instructions, and the parts of LSDAs. Each is a zstd frame of its own, since their bytes have
//! little in common. No value says where another one is, because such pointers would not compress.

use std::io;

use crate::encoding::{Reader, write_bytes, write_number};
use crate::function::{FrameRules, Function, Personality};
use crate::lsda;

/// The most that a block has when it is decompressed. A lookup holds that much, and takes the time to produce it.
const MAX_BLOCK_BYTES: usize = 1 << 20;
const COMPRESSION_LEVEL: i32 = 19;

/// Collects the functions of a block, in the order of their addresses.
#[derive(Default)]
pub(crate) struct BlockWriter {
    ranges: Vec<u8>,
    programs: Vec<u8>,
    lsdas: lsda::Columns,
    previous_end: u64,
}

impl BlockWriter {
    fn columns(&self) -> impl Iterator<Item = &Vec<u8>> {
        [&self.ranges, &self.programs].into_iter().chain(&self.lsdas)
    }

    pub fn len(&self) -> usize {
        self.columns().map(Vec::len).sum()
    }

    pub fn push(&mut self, function: &Function<'_>) {
        let Self { ranges, programs, lsdas, .. } = self;
        write_number(ranges, function.code.start - self.previous_end);
        write_number(ranges, function.code.end - function.code.start);
        self.previous_end = function.code.end;

        write_rules(programs, &function.rules);
        write_bytes(programs, function.instructions);
        lsda::split(function.lsda, lsdas);
    }

    pub fn compress(&self) -> io::Result<Vec<u8>> {
        if self.len() > MAX_BLOCK_BYTES {
            return Err(io::Error::other(format!("a block has more than {MAX_BLOCK_BYTES} bytes")));
        }

        let mut block = Vec::new();
        for column in self.columns() {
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
        let (mut ranges, mut programs, mut lsdas) = (Vec::new(), Vec::new(), lsda::Columns::default());
        for column in [&mut ranges, &mut programs].into_iter().chain(&mut lsdas) {
            column.reserve_exact(usize::try_from(reader.number()?).ok()?.min(MAX_BLOCK_BYTES));
            zstd::zstd_safe::decompress(column, reader.bytes()?).ok()?;
        }
        Some(Block { columns: [ranges, programs, lsda::join(&lsdas)?] })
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
