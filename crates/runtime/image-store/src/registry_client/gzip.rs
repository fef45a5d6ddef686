//! Decodes `Content-Encoding: gzip` in small steps, so that the reader's size limit applies before much is inflated.

use std::io::Write as _;

use bytes::{Buf as _, Bytes};
use flate2::write::MultiGzDecoder;

use crate::error::{Error, Result};

/// Deflate expands by a factor of about 1,000 at most.
const STEP_BYTES: usize = 4096;

/// Does not detect a truncated stream. The digest or the syntax of the content does.
pub struct GzipDecoder {
    input: Bytes,
    inflater: MultiGzDecoder<Vec<u8>>,
}

impl GzipDecoder {
    pub fn new() -> Self {
        GzipDecoder { input: Bytes::new(), inflater: MultiGzDecoder::new(Vec::new()) }
    }

    pub fn set_input(&mut self, input: Bytes) {
        self.input = input;
    }

    /// `None` once the input is used up.
    pub fn next_output(&mut self) -> Result<Option<Bytes>> {
        if self.input.is_empty() {
            return Ok(None);
        }

        let length = self.input.len().min(STEP_BYTES);
        let inflated = self.inflater.write_all(&self.input[..length]).and_then(|()| self.inflater.flush());
        inflated.map_err(|_| Error::InvalidResponse("its gzip encoding is corrupt"))?;
        self.input.advance(length);

        Ok(Some(std::mem::take(self.inflater.get_mut()).into()))
    }
}
