//! The maps of sparse files, in GNU tar's four formats.

use std::io::{self, Read};
use std::ops::Range;

use tar::{GnuExtSparseHeader, GnuHeader, GnuSparseHeader, Header};

use super::pax::{Records, parse_decimal};
use crate::error::invalid_data;
use crate::manifest::MAX_BLOB_BYTES;

/// 1 MiB.
const MAX_MAP_BLOCKS: usize = 2048;

pub struct SparseMap {
    /// Where the entry's content belongs, in ascending order.
    pub extents: Vec<Range<u64>>,
    pub file_bytes: u64,
}

impl SparseMap {
    /// `None` if the file is not sparse. Leaves `content` at the first byte of data.
    pub fn read(
        header: &Header,
        pax: &Records,
        content: &mut io::Take<&mut dyn Read>,
    ) -> io::Result<Option<SparseMap>> {
        if header.entry_type().is_gnu_sparse() {
            let header = header.as_gnu().ok_or_else(invalid_map)?;
            // These blocks do not count as content.
            let numbers = read_header_blocks(header, content.get_mut())?;
            return SparseMap::new(&numbers, header.real_size()?, content.limit()).map(Some);
        }

        let Some(file_bytes) = pax.number("GNU.sparse.realsize").or_else(|| pax.number("GNU.sparse.size"))
        else {
            return Ok(None);
        };

        let numbers = if pax.get("GNU.sparse.major") == Some(b"1") {
            read_leading_lines(content)
        } else if let Some(list) = pax.get("GNU.sparse.map") {
            list.split(|byte| *byte == b',').map(parse_decimal).collect()
        } else {
            let records =
                pax.with_prefix("GNU.sparse.").filter(|(key, _)| matches!(*key, b"offset" | b"numbytes"));
            records.map(|(_, value)| parse_decimal(value)).collect()
        };
        SparseMap::new(&numbers?, file_bytes?, content.limit()).map(Some)
    }

    /// `numbers` alternates between offsets and lengths.
    fn new(numbers: &[u64], file_bytes: u64, data_bytes: u64) -> io::Result<SparseMap> {
        let mut extents: Vec<Range<u64>> = Vec::new();
        for pair in numbers.chunks(2) {
            let &[offset, length] = pair else { return Err(invalid_map()) };
            let end = offset.saturating_add(length);
            if end > file_bytes || extents.last().is_some_and(|previous| previous.end > offset) {
                return Err(invalid_map());
            }
            extents.push(offset..end);
        }

        let mapped_bytes: u64 = extents.iter().map(|extent| extent.end - extent.start).sum();
        if file_bytes > MAX_BLOB_BYTES || mapped_bytes != data_bytes {
            return Err(invalid_map());
        }
        Ok(SparseMap { extents, file_bytes })
    }
}

fn read_header_blocks(header: &GnuHeader, input: &mut dyn Read) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    append_slots(&header.sparse, &mut numbers)?;

    let mut has_more = header.is_extended();
    for _ in 0..MAX_MAP_BLOCKS {
        if !has_more {
            return Ok(numbers);
        }
        let mut block = GnuExtSparseHeader::new();
        input.read_exact(block.as_mut_bytes())?;
        append_slots(&block.sparse, &mut numbers)?;
        has_more = block.is_extended();
    }
    Err(invalid_map())
}

fn append_slots(slots: &[GnuSparseHeader], numbers: &mut Vec<u64>) -> io::Result<()> {
    for slot in slots.iter().filter(|slot| !slot.is_empty()) {
        numbers.extend([slot.offset()?, slot.length()?]);
    }
    Ok(())
}

/// Format 1.0: the number of extents and then their numbers, one on each line, padded to a whole block.
fn read_leading_lines(content: &mut dyn Read) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    let mut line = Vec::new();
    for _ in 0..MAX_MAP_BLOCKS {
        let mut block = [0; 512];
        content.read_exact(&mut block)?;
        for byte in block {
            if byte != b'\n' {
                line.push(byte);
                continue;
            }

            numbers.push(parse_decimal(&line)?);
            line.clear();
            if numbers.len() as u64 > numbers[0].saturating_mul(2) {
                return Ok(numbers.split_off(1));
            }
        }
    }
    Err(invalid_map())
}

fn invalid_map() -> io::Error {
    invalid_data("the map of a sparse file is invalid or too large")
}
