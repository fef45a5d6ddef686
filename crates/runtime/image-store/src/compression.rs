//! Decompresses gzip and zstd. The format is told from the first bytes, because media types are often wrong.

use std::io::{self, BufReader, Read};

use flate2::bufread::MultiGzDecoder;
use tokio_util::sync::CancellationToken;

use crate::error::invalid_data;
use crate::manifest::MAX_BLOB_BYTES;

pub const BUFFER_BYTES: usize = 64 << 10;

/// The decompressed bytes. Reading fails beyond [`MAX_BLOB_BYTES`], and after cancellation.
pub fn decompress<'a>(input: &'a mut dyn Read, cancel: &'a CancellationToken) -> io::Result<impl Read + 'a> {
    let mut magic = Vec::new();
    (&mut *input).take(6).read_to_end(&mut magic)?;
    let input = BufReader::with_capacity(BUFFER_BYTES, io::Cursor::new(magic.clone()).chain(input));

    let decoder: Box<dyn Read + 'a> = match magic[..] {
        [0x1f, 0x8b, 0x08, ..] => Box::new(MultiGzDecoder::new(input)),
        // `zstd:chunked` layers have a frame for each file, and their index in skippable frames.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            Box::new(zstd::Decoder::with_buffer(input)?)
        }
        [0xfd, b'7', b'z', b'X', b'Z', 0]
        | [b'B', b'Z', b'h', _, b'1', b'A']
        | [0x04, 0x22, 0x4d, 0x18, ..] => {
            return Err(invalid_data("xz, bzip2 and lz4 are not supported: use gzip or zstd"));
        }
        _ => Box::new(input),
    };
    Ok(BufReader::with_capacity(BUFFER_BYTES, Bounded { decoder, cancel, total_bytes: 0 }))
}

struct Bounded<'a> {
    decoder: Box<dyn Read + 'a>,
    cancel: &'a CancellationToken,
    total_bytes: u64,
}

impl Read for Bounded<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.cancel.is_cancelled() {
            return Err(io::Error::other("cancelled"));
        }

        let count = self.decoder.read(buffer)?;
        self.total_bytes += count as u64;
        if self.total_bytes > MAX_BLOB_BYTES {
            return Err(invalid_data("the content is larger than 256 GiB"));
        }
        Ok(count)
    }
}
