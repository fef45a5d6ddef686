//! Reads the user's files within a size limit.

use std::io::Read as _;
use std::path::Path;

use anyhow::{Result, ensure};
use offload::PathExt;
use offload::fs::File;

const MAX_FILE_BYTES: u64 = 1 << 20;

/// The text of a UTF-8 or UTF-16 file, without its byte order mark.
pub fn read_text(path: &Path) -> Result<String> {
    ensure!(path.stat()?.is_file(), "not a regular file");
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= MAX_FILE_BYTES, "the file is larger than 1 MiB");
    let text = api_machinery::decode::yaml::text(&bytes);
    Ok(text.map_err(|_| anyhow::anyhow!("not a UTF-8 or UTF-16 text file"))?.into_owned())
}
