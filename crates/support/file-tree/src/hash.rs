//! SHA-256, shortened for indexes.

use ring::digest::{Context, SHA256};

pub(crate) type Hash = [u8; 16];

pub(crate) struct Hasher(Context);

impl Hasher {
    pub fn new() -> Hasher {
        Hasher(Context::new(&SHA256))
    }

    /// Adds each part with its length, so that no two lists hash alike.
    pub fn add(&mut self, parts: &[&[u8]]) {
        for part in parts {
            self.0.update(&(part.len() as u32).to_le_bytes());
            self.0.update(part);
        }
    }

    pub fn finish(self) -> Hash {
        let mut hash = Hash::default();
        hash.copy_from_slice(&self.0.finish().as_ref()[..size_of::<Hash>()]);
        hash
    }

    pub fn finish_hex(self) -> String {
        hex::encode(self.0.finish())
    }
}

pub(crate) fn hash(parts: &[&[u8]]) -> Hash {
    let mut hasher = Hasher::new();
    hasher.add(parts);
    hasher.finish()
}
