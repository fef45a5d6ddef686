//! What the reader and the writer of a snapshot file share: constants, the header and the ciphers.

use std::num::NonZeroU32;

use anyhow::{Context as _, Result};
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::{digest, pbkdf2};
use serde::{Deserialize, Serialize};
use store::Revision;

use crate::key_files::{KeyFiles, STORE_KEYS};

pub(super) const MAGIC: &[u8; 8] = b"SKIFFSNP";
/// The format that is written.
pub(crate) const FORMAT: u32 = 1;
pub(super) const MAX_HEADER_BYTES: usize = 4 << 10;
/// The header ends within this many bytes of a file.
pub(crate) const START_BYTES: usize = MAGIC.len() + 8 + MAX_HEADER_BYTES;
/// More than the store's largest value.
pub(super) const MAX_CHUNK_BYTES: usize = 40 << 20;
/// The rounds of PBKDF2-HMAC-SHA256 for a new file.
pub(super) const ITERATIONS: u32 = if cfg!(test) { 10 } else { 600_000 };
pub(super) const MAX_ITERATIONS: u32 = 10_000_000;

pub(super) const FILE: u8 = 1;
pub(super) const ENTRY: u8 = 2;
/// An entry whose value is encrypted with [`Cipher::for_values`].
pub(super) const SEALED_ENTRY: u8 = 3;
pub(super) const END: u8 = 4;

/// The snapshot's metadata, which is readable without the passphrase.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// When it was taken, in Unix seconds.
    pub created: i64,
    /// The store's revision.
    pub revision: Revision,
    /// The version of Skiff that wrote it.
    pub version: String,
    /// The server that it was taken on.
    pub node: String,
    /// The ID of its cluster. Stored data: one from 0.5 or earlier has none, and those releases ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// The number of file records.
    pub(super) files: usize,
    /// Makes the keys of each file unique.
    pub(super) salt: [u8; 16],
    /// The rounds of the passphrase's key derivation; 0 if there is no passphrase.
    pub(super) iterations: u32,
}

impl Header {
    pub(crate) fn new(revision: Revision, node: &str, cluster: Option<String>, clock: &Clock) -> Header {
        let mut salt = [0; 16];
        Entropy::from_os().fill(&mut salt);
        let created = clock.now().as_second();
        let version = api_machinery::VERSION.to_owned();
        Header { created, revision, version, node: node.to_owned(), cluster, files: 0, salt, iterations: 0 }
    }

    /// Whether the contents need a passphrase.
    pub fn is_encrypted(&self) -> bool {
        self.iterations > 0
    }
}

/// Counts of a snapshot's entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// All entries.
    pub entries: u64,
    /// Values that the providers of an EncryptionConfiguration have encrypted.
    pub provider_encrypted: u64,
    /// Values that the server could not read.
    pub unreadable: u64,
    /// The size of all values.
    pub bytes: u64,
}

impl Contents {
    pub(super) fn count(&mut self, value: &[u8]) {
        self.entries += 1;
        self.bytes += value.len() as u64;
        self.provider_encrypted += u64::from(value.starts_with(b"k8s:enc:"));
        self.unreadable += u64::from(store::unreadable::reason(value).is_some());
    }

    /// Logs what the snapshot alone cannot bring back.
    pub(crate) fn warn(self) {
        if self.provider_encrypted > 0 {
            tracing::warn!(
                "{} objects stay encrypted by --encryption-provider-config; a restored server needs that file, which only a \
                 sealed snapshot has, and its KMS",
                self.provider_encrypted
            );
        }
        if self.unreadable > 0 {
            tracing::warn!(
                "{} objects were unreadable in the store, and are so in the snapshot",
                self.unreadable
            );
        }
    }
}

/// AES-256-GCM with a key that is unique to one file, and a counter as the nonce. The counter also fixes the order.
pub(super) struct Cipher {
    key: LessSafeKey,
    counter: u64,
}

impl Cipher {
    /// The cipher of the chunks. Its key depends on the whole header, which is thereby authenticated.
    pub(super) fn for_chunks(header: &[u8], iterations: u32, passphrase: &[u8]) -> Result<Cipher> {
        let iterations = NonZeroU32::new(iterations).context("no key derivation")?;
        let mut key = [0; 32];
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, header, passphrase, &mut key);
        Cipher::new(&key)
    }

    /// The cipher of Secrets. Its key comes from the store's key file, so Secrets are protected as in a data directory.
    pub(super) fn for_values(header: &[u8], files: &KeyFiles) -> Result<Cipher> {
        let keys = files.get(STORE_KEYS).map_or(&[][..], Vec::as_slice);
        Cipher::new(digest::digest(&digest::SHA256, &[header, keys].concat()).as_ref())
    }

    fn new(key: &[u8]) -> Result<Cipher> {
        let key = UnboundKey::new(&AES_256_GCM, key).ok().context("invalid key")?;
        Ok(Cipher { key: LessSafeKey::new(key), counter: 0 })
    }

    fn next_nonce(&mut self) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&self.counter.to_le_bytes());
        self.counter += 1;
        Nonce::assume_unique_for_key(nonce)
    }

    pub(super) fn seal(&mut self, mut bytes: Vec<u8>) -> Result<Vec<u8>> {
        let nonce = self.next_nonce();
        self.key
            .seal_in_place_append_tag(nonce, Aad::empty(), &mut bytes)
            .ok()
            .context("failed to encrypt")?;
        Ok(bytes)
    }

    pub(super) fn open(&mut self, mut bytes: Vec<u8>) -> Option<Vec<u8>> {
        let nonce = self.next_nonce();
        let length = self.key.open_in_place(nonce, Aad::empty(), &mut bytes).ok()?.len();
        bytes.truncate(length);
        Some(bytes)
    }
}

/// Tells two passphrases of a cluster apart. Testing a guess against it is as slow as against a snapshot.
pub(crate) fn fingerprint(passphrase: &[u8], cluster: &str) -> Result<String> {
    let iterations = NonZeroU32::new(ITERATIONS).context("no key derivation")?;
    let mut bytes = [0; 4];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, cluster.as_bytes(), passphrase, &mut bytes);
    Ok(format!("{:08x}", u32::from_be_bytes(bytes)))
}
