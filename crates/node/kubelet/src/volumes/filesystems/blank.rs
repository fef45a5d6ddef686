//! Whether a device without a known signature has never been written.
//!
//! Reading a whole cloud disk could take hours. So both ends are read, where formats keep their headers, and samples in
//! between, where they keep backups and data.

use std::io;
use std::os::unix::fs::FileExt as _;

use offload::fs::File;

/// How much is read at each end.
const END_BYTES: u64 = 4 << 20;
const SAMPLE_BYTES: u64 = 64 << 10;
/// The number of evenly spaced samples. There is also one at each power of two.
const SAMPLES: u64 = 128;
const BLOCK_BYTES: usize = 4096;
/// A random block has nearly all 256 byte values; it lacks 16 with negligible probability.
const MIN_VALUES_IN_NOISE: usize = 240;

/// The offset of the first block that was written to, if one is found. With `allow_noise`, random blocks count as
/// unwritten.
pub(super) fn first_written_block(device: &File, size: u64, allow_noise: bool) -> io::Result<Option<u64>> {
    let spaced = (1..SAMPLES).map(|index| size / SAMPLES * index / SAMPLE_BYTES * SAMPLE_BYTES);
    let samples = (22..63).map(|power| 1_u64 << power).chain(spaced).map(|start| (start, SAMPLE_BYTES));
    let ends = [(0, END_BYTES), (size.saturating_sub(END_BYTES), END_BYTES)];

    for (start, length) in ends.into_iter().chain(samples).filter(|(start, _)| *start < size) {
        let mut bytes = vec![0; length.min(size - start) as usize];
        device.read_exact_at(&mut bytes, start)?;

        let is_unwritten =
            |block: &[u8]| *block == [0_u8; BLOCK_BYTES][..block.len()] || (allow_noise && is_noise(block));
        if let Some(index) = bytes.chunks(BLOCK_BYTES).position(|block| !is_unwritten(block)) {
            return Ok(Some(start + (index * BLOCK_BYTES) as u64));
        }
    }
    Ok(None)
}

fn is_noise(block: &[u8]) -> bool {
    let mut seen = [false; 256];
    for byte in block {
        seen[usize::from(*byte)] = true;
    }
    seen.iter().filter(|seen| **seen).count() >= MIN_VALUES_IN_NOISE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_backups_and_trailers_are_noticed_and_noise_only_where_it_is_not_expected() {
        const SIZE: u64 = 1 << 30;
        let written = |offset: u64, bytes: &[u8], allow_noise| {
            let disk = tempfile::tempfile().expect("a file");
            disk.set_len(SIZE).expect("a sparse file");
            disk.write_all_at(bytes, offset).expect("written");
            first_written_block(&disk.into(), SIZE, allow_noise).expect("read")
        };
        assert_eq!(written(0, b"", false), None);
        for offset in [0, 3 << 20, 128 << 20, 600 << 20, SIZE - 4096] {
            assert_eq!(written(offset + 7, b"data", true), Some(offset));
        }
        let mut noise = [0; 8192];
        api_machinery::entropy::Entropy::seeded(1).fill(&mut noise);
        assert_eq!((written(0, &noise, false), written(0, &noise, true)), (Some(0), None));
    }
}
