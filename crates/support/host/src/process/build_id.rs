//! Tells builds of one version apart.

use std::io;
use std::path::Path;

use ring::digest::{SHA256, digest};

const ID_BYTES: usize = 6;

/// The first 12 digits of the file's SHA-256, as `sha256sum` prints it. Unlike a commit, it also identifies a modified tree.
pub fn of(binary: &Path) -> io::Result<String> {
    let hash = digest(&SHA256, &offload::fs::read(binary)?);
    Ok(hex::encode(&hash.as_ref()[..ID_BYTES]))
}
