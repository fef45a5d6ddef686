//! Decompresses gzip and zstd. The format is told from the first bytes, because media types are often wrong.

use std::io::{self, BufReader, Read};

use flate2::bufread::MultiGzDecoder;
use tokio_util::sync::CancellationToken;

use crate::error::invalid_data;
use crate::manifest::MAX_BLOB_BYTES;

pub(crate) const BUFFER_BYTES: usize = 64 << 10;

/// A compression format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// With any number of members.
    Gzip,
    /// With any number of frames.
    Zstd,
}

impl Compression {
    /// The format of what starts with these bytes, of which four are enough.
    pub fn of(start: &[u8]) -> Option<Self> {
        match start {
            [0x1f, 0x8b, 0x08, ..] => Some(Self::Gzip),
            // `zstd:chunked` layers have a frame for each file, and their index in skippable frames.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(Self::Zstd),
            _ => None,
        }
    }
}

/// The decompressed bytes. Reading fails beyond 256 GiB, and after cancellation.
pub fn decompress<'a>(input: &'a mut dyn Read, cancel: &'a CancellationToken) -> io::Result<impl Read + 'a> {
    let mut magic = Vec::new();
    (&mut *input).take(6).read_to_end(&mut magic)?;
    let input = BufReader::with_capacity(BUFFER_BYTES, io::Cursor::new(magic.clone()).chain(input));

    let is_unsupported = matches!(
        magic[..],
        [0xfd, b'7', b'z', b'X', b'Z', 0] | [b'B', b'Z', b'h', _, b'1', b'A'] | [0x04, 0x22, 0x4d, 0x18, ..]
    );
    let decoder: Box<dyn Read + 'a> = match Compression::of(&magic) {
        Some(Compression::Gzip) => Box::new(MultiGzDecoder::new(input)),
        // The decoder's limit on the window, 128 MiB, bounds the memory.
        Some(Compression::Zstd) => Box::new(zstd::Decoder::with_buffer(input)?),
        None if is_unsupported => {
            return Err(invalid_data("xz, bzip2 and lz4 are not supported: use gzip or zstd"));
        }
        None => Box::new(input),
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
