//! A part of an open file. Each clone reads at its own position, also after the file is unlinked.

use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use offload::fs::File;

use crate::digest::Digest;

#[derive(Clone)]
pub struct FileRange {
    pub file: Arc<File>,
    pub range: Range<u64>,
}

impl FileRange {
    pub fn size(&self) -> u64 {
        self.range.end - self.range.start
    }

    pub fn digest(&self) -> io::Result<Digest> {
        Digest::of_reader(&mut self.clone())
    }
}

impl Read for FileRange {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = self.size().min(buffer.len() as u64) as usize;
        let count = self.file.read_at(&mut buffer[..wanted], self.range.start)?;
        self.range.start += count as u64;
        Ok(count)
    }
}
