//! Reads a snapshot file, holding its key files and one chunk in memory. The file is not trusted.

use std::collections::BTreeSet;
use std::io::Read;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use ring::digest;

use super::format::{self, Cipher, Contents, Header};
use crate::key_files::{self, KeyFiles};
use crate::server_settings::{self, ServerSettings};

/// LZ4 cannot compress more than this.
const MAX_RATIO: usize = 256;
/// Far above any real revision, and far enough below `i64::MAX` to add to it.
const MAX_REVISION: u64 = 1 << 60;
const NODES: &str = "/registry/minions/";

/// The file has its checksum, but does not decrypt.
#[derive(Debug, thiserror::Error)]
#[error("the passphrase is wrong, or the snapshot was altered")]
pub(crate) struct WrongPassphrase;

/// The file is cut short or altered.
#[derive(Debug, thiserror::Error)]
#[error("the snapshot is damaged: {0}")]
pub(crate) struct Damaged(String);

fn damage_error(what: &str) -> anyhow::Error {
    anyhow!(Damaged(what.to_owned()))
}

fn is_within_limits(header: &Header) -> bool {
    header.iterations <= format::MAX_ITERATIONS
        && header.revision <= MAX_REVISION
        && header.files <= key_files::MAX_FILES
}

/// The input, and the checksum of what was read.
struct Input<'a> {
    source: Box<dyn Read + 'a>,
    checksum: digest::Context,
}

/// A snapshot of which only the header has been read.
struct AfterHeader<'a> {
    input: Input<'a>,
    header: Header,
    /// The header as it is in the file. The keys are derived from these bytes.
    json: Vec<u8>,
}

impl<'a> Input<'a> {
    /// Reads the header.
    fn open(source: Box<dyn Read + 'a>) -> Result<AfterHeader<'a>> {
        let mut input = Input { source, checksum: digest::Context::new(&digest::SHA256) };
        ensure!(
            input.read_bytes(format::MAGIC.len())? == format::MAGIC,
            "this is not a Skiff snapshot, or it is damaged"
        );

        let number = input.read_u32()?;
        ensure!(
            number == format::FORMAT,
            "the snapshot has format {number}, and this version reads format {}; it is newer, or damaged",
            format::FORMAT
        );

        let json = input.read_length_prefixed(format::MAX_HEADER_BYTES)?;
        let header = serde_json::from_slice(&json).ok().filter(is_within_limits);
        let header = header.ok_or_else(|| damage_error("its header is invalid"))?;
        Ok(AfterHeader { input, header, json })
    }

    fn read_bytes(&mut self, length: usize) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.source
            .by_ref()
            .take(length as u64)
            .read_to_end(&mut bytes)
            .context("cannot read the snapshot")?;
        ensure!(bytes.len() == length, damage_error("it is truncated"));
        self.checksum.update(&bytes);
        Ok(bytes)
    }

    fn read_u32(&mut self) -> Result<u32> {
        Ok(u32::from_le_bytes(self.read_bytes(4)?.as_slice().try_into()?))
    }

    fn read_length_prefixed(&mut self, limit: usize) -> Result<Vec<u8>> {
        let length = self.read_u32()? as usize;
        ensure!(length <= limit, damage_error("a length is out of range"));
        self.read_bytes(length)
    }

    /// The next chunk. After the last, checks the checksum and the end of the file, and returns `None`.
    fn read_chunk(&mut self) -> Result<Option<Vec<u8>>> {
        let chunk = self.read_length_prefixed(format::MAX_CHUNK_BYTES)?;
        if !chunk.is_empty() {
            return Ok(Some(chunk));
        }

        let expected = self.checksum.clone().finish();
        ensure!(
            self.read_bytes(digest::SHA256_OUTPUT_LEN)? == expected.as_ref(),
            damage_error("its checksum does not match")
        );

        let more = self.source.read(&mut [0]).context("cannot read the snapshot")?;
        ensure!(more == 0, damage_error("bytes follow its end"));
        Ok(None)
    }

    /// Skips to the end, and checks the checksum.
    fn finish(&mut self) -> Result<()> {
        while self.read_chunk()?.is_some() {}
        Ok(())
    }
}

/// Reads only the header, which is not verified.
pub(crate) fn read_header(source: impl Read) -> Result<Header> {
    Ok(Input::open(Box::new(source))?.header)
}

/// Reads a whole snapshot. Without its passphrase only the checksum of an encrypted one is checked, and there are no
/// contents.
pub fn verify(source: &mut dyn Read, passphrase: Option<&[u8]>) -> Result<(Header, Option<Contents>)> {
    inspect(source, passphrase).map(|verified| (verified.header, verified.contents))
}

/// What a whole snapshot has.
pub(crate) struct Verified {
    pub(crate) header: Header,
    pub(crate) contents: Option<Contents>,
    /// The names of its Nodes.
    pub(crate) nodes: BTreeSet<String>,
    /// Stored data: a snapshot from 0.5 or earlier has none. Invalid ones must not keep its objects from being restored.
    pub(crate) settings: Option<Result<ServerSettings>>,
}

/// Like [`verify`], and tells more.
pub(crate) fn inspect(source: &mut dyn Read, passphrase: Option<&[u8]>) -> Result<Verified> {
    let AfterHeader { mut input, header, json } = Input::open(Box::new(source))?;
    let mut nodes = BTreeSet::new();
    if header.is_encrypted() && passphrase.is_none() {
        input.finish()?;
        return Ok(Verified { header, contents: None, nodes, settings: None });
    }

    let mut reader = Reader::after_header(input, header, &json, passphrase)?;
    while let Some((key, _)) = reader.next_entry()? {
        nodes.extend(key.strip_prefix(NODES).map(str::to_owned));
    }
    key_files::require_complete(&reader.files)?;

    let settings = reader.settings.as_deref().map(ServerSettings::decode);
    Ok(Verified { header: reader.header, contents: Some(reader.contents), nodes, settings })
}

/// The records of the chunks.
struct Records<'a> {
    input: Input<'a>,
    cipher: Option<Cipher>,
    rest: Bytes,
}

struct Record {
    tag: u8,
    /// A file's path, or a key of the store.
    name: String,
    value: Bytes,
}

impl Records<'_> {
    fn next(&mut self) -> Result<Record> {
        if self.rest.is_empty() {
            self.rest = self.decode_next_chunk()?.into();
        }

        let tag = self.take(1)?[0];
        let name = String::from_utf8(self.take_length_prefixed()?.into())
            .map_err(|_| damage_error("a name is not UTF-8"))?;
        Ok(Record { tag, name, value: self.take_length_prefixed()? })
    }

    fn decode_next_chunk(&mut self) -> Result<Vec<u8>> {
        let mut chunk = self.input.read_chunk()?.ok_or_else(|| damage_error("it has no end record"))?;
        if let Some(cipher) = &mut self.cipher {
            let Some(opened) = cipher.open(chunk) else {
                // If the checksum fails too, the cause is damage and not the passphrase.
                self.input.finish()?;
                bail!(WrongPassphrase);
            };
            chunk = opened;
        }

        // The decompressor allocates the size that the chunk claims, so that is checked first.
        let size = chunk.first_chunk().map_or(usize::MAX, |size| u32::from_le_bytes(*size) as usize);
        ensure!(
            size <= format::MAX_CHUNK_BYTES.min(chunk.len() * MAX_RATIO),
            damage_error("a length is out of range")
        );

        lz4_flex::block::decompress_size_prepended(&chunk)
            .map_err(|_| damage_error("a chunk does not decompress"))
    }

    fn take_length_prefixed(&mut self) -> Result<Bytes> {
        let length = u32::from_le_bytes(self.take(4)?[..].try_into()?);
        self.take(length as usize)
    }

    fn take(&mut self, length: usize) -> Result<Bytes> {
        ensure!(length <= self.rest.len(), damage_error("a record ends too early"));
        Ok(self.rest.split_to(length))
    }
}

/// A snapshot that is being read. Nothing in it is verified until the last entry has been read.
pub struct Reader<'a> {
    /// When and where the snapshot was taken.
    pub header: Header,
    /// Their names are safe to write below `DATA_DIR/server`.
    pub(crate) files: KeyFiles,
    /// The file with its server's settings, which is not among those.
    settings: Option<Vec<u8>>,
    contents: Contents,
    records: Records<'a>,
    value_cipher: Cipher,
    has_ended: bool,
}

impl<'a> Reader<'a> {
    /// Reads the header and the files.
    pub fn open(source: Box<dyn Read + 'a>, passphrase: Option<&[u8]>) -> Result<Reader<'a>> {
        let AfterHeader { input, header, json } = Input::open(source)?;
        Reader::after_header(input, header, &json, passphrase)
    }

    fn after_header(
        input: Input<'a>,
        header: Header,
        json: &[u8],
        passphrase: Option<&[u8]>,
    ) -> Result<Reader<'a>> {
        let cipher = match passphrase {
            _ if !header.is_encrypted() => None,
            Some(passphrase) => Some(Cipher::for_chunks(json, header.iterations, passphrase)?),
            None => bail!("the snapshot is encrypted; pass --passphrase-file"),
        };

        let mut records = Records { input, cipher, rest: Bytes::new() };
        let mut files = KeyFiles::new();
        let mut bytes = 0;
        for _ in 0..header.files {
            let Record { tag, name, value: contents } = records.next()?;
            ensure!(tag == format::FILE, damage_error("a file is missing"));
            key_files::check_name(&name, &files).map_err(|error| damage_error(&error.to_string()))?;
            bytes += contents.len() as u64;
            ensure!(bytes <= key_files::MAX_BYTES, damage_error("its files are too large"));
            files.insert(name, contents.to_vec());
        }

        let value_cipher = Cipher::for_values(json, &files)?;
        let settings = files.remove(server_settings::FILE);
        Ok(Reader {
            header,
            files,
            settings,
            contents: Contents::default(),
            records,
            value_cipher,
            has_ended: false,
        })
    }

    /// The next key of the store with its value. `None` once the whole snapshot has been verified.
    pub fn next_entry(&mut self) -> Result<Option<(Arc<str>, Bytes)>> {
        if self.has_ended {
            return Ok(None);
        }

        let Record { tag, name: key, value } = self.records.next()?;
        let value = match tag {
            format::ENTRY => value,
            format::SEALED_ENTRY => {
                let decrypted = self.value_cipher.open(value.into());
                decrypted.ok_or_else(|| damage_error("a Secret does not decrypt"))?.into()
            }
            format::END if self.records.rest.is_empty() && self.records.input.read_chunk()?.is_none() => {
                self.has_ended = true;
                return Ok(None);
            }
            _ => return Err(damage_error("it has an unexpected record")),
        };
        ensure!(
            store::scan::is_cluster_key(&key),
            damage_error("it has a key outside the cluster's prefixes")
        );

        self.contents.count(&value);
        Ok(Some((key.into(), value)))
    }
}
