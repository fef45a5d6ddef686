//! Writes a snapshot file, holding one chunk in memory.

use std::io::Write;

use anyhow::{Context as _, Result, ensure};
use ring::digest;

use super::format::{self, Cipher, Contents, Header};
use crate::key_files::KeyFiles;

/// The size at which a chunk is written.
const CHUNK_BYTES: usize = 256 << 10;
/// The keys that the store encrypts at rest.
const SECRET_PREFIXES: [&str; 2] = ["/registry/secrets/", store::KEYS_PREFIX];

/// A snapshot that is being written. It is invalid until [`finish`](Writer::finish).
pub(crate) struct Writer<'a> {
    out: &'a mut dyn Write,
    checksum: digest::Context,
    chunk_cipher: Option<Cipher>,
    value_cipher: Cipher,
    records: Vec<u8>,
    contents: Contents,
}

impl<'a> Writer<'a> {
    /// Writes the header and the files.
    pub(crate) fn begin(
        out: &'a mut dyn Write,
        header: &Header,
        files: &KeyFiles,
        passphrase: Option<&[u8]>,
    ) -> Result<Writer<'a>> {
        let iterations = if passphrase.is_some() { format::ITERATIONS } else { 0 };
        let json = serde_json::to_vec(&Header { files: files.len(), iterations, ..header.clone() })?;
        ensure!(json.len() <= format::MAX_HEADER_BYTES, "the node name is too long");

        let mut writer = Writer {
            out,
            checksum: digest::Context::new(&digest::SHA256),
            chunk_cipher: passphrase
                .map(|passphrase| Cipher::for_chunks(&json, iterations, passphrase))
                .transpose()?,
            value_cipher: Cipher::for_values(&json, files)?,
            records: Vec::new(),
            contents: Contents::default(),
        };

        writer.write(format::MAGIC)?;
        writer.write(&format::FORMAT.to_le_bytes())?;
        writer.write_length_prefixed(&json)?;
        for (name, contents) in files {
            writer.write_record(format::FILE, name, contents)?;
        }
        Ok(writer)
    }

    /// Adds a key of the store.
    pub(crate) fn write_entry(&mut self, key: &str, value: &[u8]) -> Result<()> {
        self.contents.count(value);
        if !SECRET_PREFIXES.iter().any(|prefix| key.starts_with(prefix)) {
            return self.write_record(format::ENTRY, key, value);
        }

        let sealed = self.value_cipher.seal(value.to_vec())?;
        self.write_record(format::SEALED_ENTRY, key, &sealed)
    }

    /// Writes the end record and the checksum.
    pub(crate) fn finish(mut self) -> Result<Contents> {
        self.write_record(format::END, "", &[])?;
        self.write_length_prefixed(&[])?;

        let checksum = self.checksum.clone().finish();
        self.write(checksum.as_ref())?;
        self.out.flush().context("cannot write the snapshot")?;
        Ok(self.contents)
    }

    fn write_record(&mut self, tag: u8, name: &str, value: &[u8]) -> Result<()> {
        self.records.push(tag);
        for part in [name.as_bytes(), value] {
            self.records.extend_from_slice(&u32::try_from(part.len())?.to_le_bytes());
            self.records.extend_from_slice(part);
        }
        if self.records.len() < CHUNK_BYTES && tag != format::END {
            return Ok(());
        }

        let mut chunk = lz4_flex::block::compress_prepend_size(&self.records);
        if let Some(cipher) = &mut self.chunk_cipher {
            chunk = cipher.seal(chunk)?;
        }
        ensure!(chunk.len().max(self.records.len()) <= format::MAX_CHUNK_BYTES, "{name:?} is too large");

        self.records.clear();
        self.write_length_prefixed(&chunk)
    }

    fn write_length_prefixed(&mut self, bytes: &[u8]) -> Result<()> {
        self.write(&u32::try_from(bytes.len())?.to_le_bytes())?;
        self.write(bytes)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.checksum.update(bytes);
        self.out.write_all(bytes).context("cannot write the snapshot")
    }
}
