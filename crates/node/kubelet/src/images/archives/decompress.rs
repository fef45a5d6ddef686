//! Decompresses image archives, which `ctr` only reads as plain tar.

use std::io::{self, BufReader, Read, Write};
use std::path::Path;

use flate2::bufread::MultiGzDecoder;
use offload::fs::File;

/// The end of the output that is written only after the checksums have passed, so that the reader never sees a damaged
/// archive as complete. It is far more than tar's end marker and padding.
const HELD_BACK_BYTES: usize = 1 << 20;

/// A compression format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Compression {
    Gzip,
    Zstd,
}

impl Compression {
    /// The format of a file, by its first bytes; `None` if it is not compressed.
    pub fn of(path: &Path) -> io::Result<Option<Self>> {
        let mut magic = Vec::new();
        File::open(path)?.take(4).read_to_end(&mut magic)?;
        Ok(match magic[..] {
            [0x1f, 0x8b, ..] => Some(Self::Gzip),
            [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => Some(Self::Zstd),
            _ => None,
        })
    }

    /// Writes the decompressed `input` to `output`.
    pub fn decompress(self, input: impl Read, output: impl Write) -> io::Result<()> {
        let input = BufReader::with_capacity(1 << 16, input);
        let mut output = HoldBack { output, held: Vec::new() };
        match self {
            Self::Gzip => {
                io::copy(&mut MultiGzDecoder::new(input), &mut output)?;
            }
            // The decoder's limit on the window, 128 MiB, bounds the memory.
            Self::Zstd => {
                io::copy(&mut zstd::Decoder::with_buffer(input)?, &mut output)?;
            }
        }
        output.output.write_all(&output.held)
    }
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
            format.decompress(&input[..], &mut output).expect("valid");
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
                assert!(format.decompress(damaged, &mut output).is_err(), "{format:?}");
                assert!(output.is_empty(), "{format:?}");
            }
        }
    }
}
