//! Making restored files sparse again.

use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{FileType, OFlags};

use crate::blocks::{Block, BlockReader, punch, without_trailing_zeros};
use crate::error::Error;
use crate::metadata::Metadata;
use crate::open::{open_root, reopen};
use crate::walk::{Entry, Step, walk};

const PAGE: u64 = 4096;
/// Shorter holes would fragment a file for little gain.
const SHORTEST_HOLE: u64 = 64 << 10;

/// Turns aligned runs of at least 64 KiB of zeros, and zeros at the end of files, into holes. Metadata is kept.
/// Nobody else may write to the tree.
pub fn punch_holes(root: &Path) -> Result<(), Error> {
    let mut block = Block::default();
    walk(open_root(root)?.as_fd(), &mut |step| match step {
        Step::File(entry) if entry.status.kind() == FileType::RegularFile && entry.status.size >= PAGE => {
            punch_file(entry, &mut block)
        }
        _ => Ok(()),
    })?;
    Ok(())
}

fn punch_file(entry: &Entry, block: &mut Block) -> Result<(), Error> {
    let Some(handle) = entry.handle()? else { return Ok(()) };
    let file = reopen(handle.as_fd(), OFlags::RDWR)?;
    let metadata = Metadata::read(file.as_fd(), entry.status)?;

    let mut is_punched = false;
    let mut zeros_start = 0;
    let mut reader = BlockReader::new(&file, entry.status.size);
    while let Some(offset) = reader.next_offset()? {
        reader.read(offset, block)?;
        for (page, start) in block.bytes.chunks(PAGE as usize).zip((offset..).step_by(PAGE as usize)) {
            if without_trailing_zeros(page).is_empty() {
                continue;
            }
            if start - zeros_start >= SHORTEST_HOLE {
                punch(&file, zeros_start, start - zeros_start)?;
                is_punched = true;
            }
            zeros_start = start + PAGE;
        }
    }
    if zeros_start < entry.status.size {
        punch(&file, zeros_start, entry.status.size.next_multiple_of(PAGE) - zeros_start)?;
        is_punched = true;
    }

    // Punching is a write: it sets the mtime and drops capabilities.
    if is_punched { metadata.apply(file.as_fd()) } else { Ok(()) }
}
