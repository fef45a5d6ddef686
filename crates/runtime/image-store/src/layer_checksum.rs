//! A checksum of an unpacked layer's names and contents. It detects accidents, not attacks.
//!
//! It does not depend on the order of entries, on times, owners or holes, so a copy of the data directory has the same one.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use offload::PathExt;
use offload::fs::{self, File};
use rustix::fs::SeekFrom;
use rustix::io::Errno;

const BLOCK_BYTES: usize = 4096;
const BUFFER_BYTES: u64 = 16 * BLOCK_BYTES as u64;

/// Reads the whole layer.
pub fn compute(layer: &Path) -> io::Result<u32> {
    let mut sum = 0_u32;
    // An image could otherwise have a large file read millions of times.
    let mut hard_links = BTreeMap::new();

    let mut unvisited = vec![PathBuf::new()];
    while let Some(directory) = unvisited.pop() {
        for entry in fs::read_dir(layer.join(&directory))? {
            let entry = entry?;
            let name = directory.join(entry.file_name());
            let path = entry.path();
            let metadata = path.lstat()?;

            let mut hasher = crc32fast::Hasher::new();
            hasher.update(name.as_os_str().as_encoded_bytes());
            if metadata.is_dir() {
                hasher.update(b"/");
                unvisited.push(name);
            } else if metadata.is_symlink() {
                hasher.update(fs::read_link(&path)?.as_os_str().as_encoded_bytes());
            } else if metadata.is_file() {
                let contents = match hard_links.get(&metadata.ino()) {
                    Some(known) => *known,
                    None => of_contents(&path)?,
                };
                if metadata.nlink() > 1 {
                    hard_links.insert(metadata.ino(), contents);
                }
                hasher.update(&metadata.len().to_le_bytes());
                hasher.update(&contents.to_le_bytes());
            }
            sum = sum.wrapping_add(hasher.finalize());
        }
    }
    Ok(sum)
}

/// Covers the blocks that are not all zeros, each with its position. Holes, which may be huge, are not read.
fn of_contents(path: &Path) -> io::Result<u32> {
    let mut file = File::open(path)?;
    let mut hasher = crc32fast::Hasher::new();
    let mut buffer = Vec::new();
    let mut position = 0;
    loop {
        let data = match offload::in_place(|| rustix::fs::seek(&file, SeekFrom::Data(position))) {
            Err(Errno::NXIO) => return Ok(hasher.finalize()),
            found => found?,
        };
        position = data - data % BLOCK_BYTES as u64;
        offload::in_place(|| rustix::fs::seek(&file, SeekFrom::Start(position)))?;

        buffer.clear();
        if file.by_ref().take(BUFFER_BYTES).read_to_end(&mut buffer)? == 0 {
            return Ok(hasher.finalize());
        }
        for block in buffer.chunks(BLOCK_BYTES) {
            if block.iter().any(|byte| *byte != 0) {
                hasher.update(&position.to_le_bytes());
                hasher.update(block);
            }
            position += block.len() as u64;
        }
    }
}
