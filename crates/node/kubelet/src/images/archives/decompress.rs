//! Decompresses image archives, which `ctr` only reads as plain tar.

use std::io::{self, Read, Write};
use std::path::Path;

use image_store::compression::{self, Compression};
use offload::fs::File;
use tokio_util::sync::CancellationToken;

/// The end of the output that is written only after the checksums have passed, so that the reader never sees a damaged
/// archive as complete. It is far more than tar's end marker and padding.
const HELD_BACK_BYTES: usize = 1 << 20;

pub(super) fn is_compressed(path: &Path) -> io::Result<bool> {
    let mut start = Vec::new();
    File::open(path)?.take(4).read_to_end(&mut start)?;
    Ok(Compression::of(&start).is_some())
}

/// Writes the decompressed `input` to `output`.
pub(super) fn decompress(mut input: impl Read, output: impl Write) -> io::Result<()> {
    let mut output = HoldBack { output, held: Vec::new() };
    io::copy(&mut compression::decompress(&mut input, &CancellationToken::new())?, &mut output)?;
    output.output.write_all(&output.held)
}

/// Keeps at least the last [`HELD_BACK_BYTES`] from its output.
struct HoldBack<W> {
    output: W,
    held: Vec<u8>,
}

impl<W: Write> Write for HoldBack<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.held.extend_from_slice(bytes);
        if self.held.len() >= 2 * HELD_BACK_BYTES {
            let released = self.held.len() - HELD_BACK_BYTES;
            self.output.write_all(&self.held[..released])?;
            self.held.drain(..released);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compress(format: Compression, bytes: &[u8]) -> Vec<u8> {
        match format {
            Compression::Zstd => {
                let mut encoder = zstd::Encoder::new(Vec::new(), 1).expect("a valid level");
                encoder.include_checksum(true).expect("a valid setting");
                encoder.write_all(bytes).expect("written");
                encoder.finish().expect("finished")
            }
            Compression::Gzip => {
                let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::none());
                encoder.write_all(bytes).expect("written");
                encoder.finish().expect("finished")
            }
        }
    }

    #[test]
    fn all_members_and_frames_are_read() {
        let long = vec![7; 3 * HELD_BACK_BYTES];
        let skippable = [0x50, 0x2a, 0x4d, 0x18, 2, 0, 0, 0, 9, 9];
        for (format, between) in [(Compression::Gzip, &[][..]), (Compression::Zstd, &skippable[..])] {
            let input = [compress(format, &long), between.to_vec(), compress(format, b"end")].concat();
            let mut output = Vec::new();
            decompress(&input[..], &mut output).expect("valid");
            assert!(output == [&long[..], &b"end"[..]].concat(), "{format:?}");
        }
    }

    #[test]
    fn the_end_of_a_damaged_archive_is_never_written() {
        for format in [Compression::Gzip, Compression::Zstd] {
            let varied: Vec<u8> =
                (0..1000_u32).flat_map(|number| number.wrapping_mul(0x9e37_79b9).to_le_bytes()).collect();
            let whole = compress(format, &varied);
            let mut flipped = whole.clone();
            flipped[500] ^= 1;
            for damaged in [&whole[..whole.len() - 1], &whole[..500], &flipped[..]] {
                let mut output = Vec::new();
                assert!(decompress(damaged, &mut output).is_err(), "{format:?}");
                assert!(output.is_empty(), "{format:?}");
            }
        }
    }
}
