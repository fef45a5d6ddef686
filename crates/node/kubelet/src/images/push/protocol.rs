//! The requests of a push. Each can be repeated, and has a body that is compressed with gzip.

use std::fmt;
use std::io::{self, Write as _};

use flate2::Compression;
use flate2::write::GzEncoder;
use image_store::Digest;
use image_store::parts::ImageParts;
use serde::{Deserialize, Serialize};

/// The most bytes of a layer in one request. They fit into a tunnel's request even if gzip makes them larger.
pub const MAX_PIECE_BYTES: u64 = api_client::tunnel::MAX_REQUEST_BYTES as u64 - (16 << 10);

/// A request's path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Returns the node's architecture. It fails only on a release without pushes.
    Architecture,
    /// Stores a piece of a layer, and returns how many bytes of that layer the node has.
    Write {
        /// The layer's file.
        digest: Digest,
        /// The position of the piece.
        offset: u64,
    },
    /// Starts the [`Task`] in the body, unless it has done so for this ID. Returns its [`Progress`].
    Run {
        /// Random.
        id: u64,
    },
}

impl Operation {
    /// The inverse of `to_string`.
    pub fn parse(path: &str) -> Option<Operation> {
        Some(match path.split('/').collect::<Vec<_>>()[..] {
            ["images", "architecture"] => Operation::Architecture,
            ["images", "write", digest, offset] => {
                Operation::Write { digest: Digest::parse(digest).ok()?, offset: offset.parse().ok()? }
            }
            ["images", "run", id] => Operation::Run { id: id.parse().ok()? },
            _ => return None,
        })
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Operation::Architecture => write!(out, "images/architecture"),
            Operation::Write { digest, offset } => write!(out, "images/write/{digest}/{offset}"),
            Operation::Run { id } => write!(out, "images/run/{id}"),
        }
    }
}

/// Work that goes on when the link drops.
#[derive(Debug, Serialize, Deserialize)]
pub enum Task {
    /// Gives the runtime this image, if the node has all of its layers.
    Import(ImageParts),
    /// Removes the pushed images with these full names.
    Remove(Vec<String>),
}

/// The state of a [`Task`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Progress {
    /// Repeat the request.
    Running,
    /// The node needs these layers first. Each has its index, and the number of bytes that have arrived.
    Missing(Vec<(usize, u64)>),
    /// The runtime lists the image by its names.
    Imported,
    /// The positions of the names that the node had.
    Removed(Vec<usize>),
}

/// Compresses a request's body.
pub fn encode_body(bytes: &[u8], is_compressed: bool) -> io::Result<Vec<u8>> {
    let level = if is_compressed { Compression::none() } else { Compression::default() };
    let mut encoder = GzEncoder::new(Vec::new(), level);
    encoder.write_all(bytes)?;
    encoder.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_digest_can_name_a_file() {
        let write = Operation::Write { digest: Digest::of(b""), offset: 7 };
        for operation in [Operation::Architecture, write, Operation::Run { id: u64::MAX }] {
            assert_eq!(Operation::parse(&operation.to_string()), Some(operation));
        }
        for path in ["images/write/../0", "images/write/sha256:../0", "images/run/x", "status"] {
            assert_eq!(Operation::parse(path), None, "{path}");
        }
    }

    #[test]
    fn the_largest_piece_of_random_bytes_fits_into_a_request() {
        let mut piece = vec![0; MAX_PIECE_BYTES as usize];
        api_machinery::entropy::Entropy::seeded(1).fill(&mut piece);
        for is_compressed in [false, true] {
            let body = encode_body(&piece, is_compressed).expect("encoded");
            assert!(body.len() <= api_client::tunnel::MAX_REQUEST_BYTES);
        }
    }
}
