//! The directory `agent/offline-pods`: a key, and one encrypted file for each record.
//!
//! A file is [`HEADER`], a nonce, and the record's JSON under AES-256-GCM. It opens only under its own name, on its own node.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api_machinery::entropy::Entropy;
use offload::{PathExt, fs};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};

use crate::keys::OWN_PODS;

/// Below the data directory.
const DIRECTORY: &str = "agent/offline-pods";
const KEY_FILE: &str = "key";
const HEADER: &[u8] = b"skiff offline pods 1\n";
const MAX_FILE_BYTES: usize = 64 << 20;

/// The JSON of objects, by `NAMESPACE/NAME`.
pub(crate) type Objects = BTreeMap<String, Arc<str>>;

/// The contents of a file.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub key: String,
    /// For the node's pods: the boot in which a server last listed them.
    pub boot: String,
    pub objects: Objects,
}

pub(crate) struct Directory {
    path: PathBuf,
    node: String,
    entropy: Entropy,
    /// `None` until there is a key file.
    cipher: Option<LessSafeKey>,
}

/// Removes all that `--offline-pods` has saved in a data directory.
pub fn erase(data_dir: &Path) -> io::Result<()> {
    let directory = data_dir.join(DIRECTORY);
    if !directory.try_is_present()? {
        return Ok(());
    }

    // What an interruption leaves, or the disk keeps in free blocks, cannot be read without the key.
    let key = directory.join(KEY_FILE);
    if key.is_regular_file() {
        let mut file = fs::File::options().write(true).open(&key)?;
        if let Err(error) = file.write_all(&[0; 64]).and_then(|()| file.sync_all()) {
            tracing::warn!(%error, path = %key.display(), "failed to overwrite the key before removing it");
        }
    }
    host::files::remove::remove_tree(&directory)?;
    tracing::info!(path = %directory.display(), "erased the saved pods and Secrets");
    Ok(())
}

fn cipher(key: &[u8]) -> io::Result<LessSafeKey> {
    let key = UnboundKey::new(&AES_256_GCM, key).map_err(|_| io::Error::other("the key is damaged"))?;
    Ok(LessSafeKey::new(key))
}

/// A key may contain a Secret's name, and any character.
fn file_name(key: &str) -> String {
    if key == OWN_PODS {
        return key.to_owned();
    }
    hex::encode(&ring::digest::digest(&ring::digest::SHA256, key.as_bytes()).as_ref()[..16])
}

impl Directory {
    pub fn new(data_dir: &Path, node: &str, entropy: Entropy) -> Self {
        Self { path: data_dir.join(DIRECTORY), node: node.to_owned(), entropy, cipher: None }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads all records. Files that cannot be read are removed, since a server has their contents.
    pub fn load(&mut self) -> io::Result<Vec<Record>> {
        if !self.path.try_is_present()? {
            return Ok(Vec::new());
        }
        self.cipher = fs::read(self.path.join(KEY_FILE)).and_then(|key| cipher(&key)).ok();

        let mut records = Vec::new();
        let mut is_damaged = false;
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name == KEY_FILE && self.cipher.is_some() {
                continue;
            }

            match self.read(&name) {
                Ok(record) => records.push(record),
                Err(error) => {
                    // An interrupted write leaves a hidden file.
                    if !name.starts_with('.') {
                        tracing::warn!(%error, path = %entry.path().display(), "removing a damaged file of --offline-pods");
                        is_damaged = true;
                    }
                    host::files::remove::remove_tree(&entry.path())?;
                }
            }
        }
        if is_damaged {
            tracing::warn!("pods that need a removed file wait for a server");
        }
        Ok(records)
    }

    fn read(&self, name: &str) -> io::Result<Record> {
        let path = self.path.join(name);
        let cipher = self.cipher.as_ref().ok_or_else(|| io::Error::other("the key is missing or damaged"))?;
        let metadata = path.lstat()?;
        if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES as u64 {
            return Err(io::Error::other("it is not a regular file of at most 64 MiB"));
        }

        let bytes = fs::read(&path)?;
        let parts = bytes.strip_prefix(HEADER).and_then(|rest| rest.split_first_chunk::<NONCE_LEN>());
        let (nonce, sealed) = parts.ok_or_else(|| io::Error::other("it has an unknown format"))?;
        let mut sealed = sealed.to_vec();
        let plain = cipher
            .open_in_place(Nonce::assume_unique_for_key(*nonce), self.context(name), &mut sealed)
            .map_err(|_| io::Error::other("it does not decrypt"))?;
        Ok(serde_json::from_slice(plain)?)
    }

    fn context(&self, name: &str) -> Aad<String> {
        Aad::from(format!("{}/{name}", self.node))
    }

    /// Writes a record durably, and returns the size of its file.
    pub fn write(&mut self, record: &Record) -> io::Result<usize> {
        let cipher = match self.cipher.clone() {
            Some(cipher) => cipher,
            None => self.create_key()?,
        };

        let name = file_name(&record.key);
        let mut nonce = [0; NONCE_LEN];
        self.entropy.fill(&mut nonce);
        let mut sealed = serde_json::to_vec(record)?;
        cipher
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), self.context(&name), &mut sealed)
            .map_err(|_| io::Error::other("encryption failed"))?;

        let bytes = [HEADER, &nonce, &sealed].concat();
        if bytes.len() > MAX_FILE_BYTES {
            return Err(io::Error::other(format!("{} is larger than 64 MiB", record.key)));
        }
        host::files::write_atomic(&self.path.join(name), &bytes, 0o600)?;
        Ok(bytes.len())
    }

    fn create_key(&mut self) -> io::Result<LessSafeKey> {
        let mut key = [0; 32];
        self.entropy.fill(&mut key);
        host::files::create_dir(&self.path, 0o700)?;
        host::files::write_atomic(&self.path.join(KEY_FILE), &key, 0o600)?;
        Ok(self.cipher.insert(cipher(&key)?).clone())
    }

    /// Removes a record durably.
    pub fn remove(&self, key: &str) -> io::Result<()> {
        match fs::remove_file(self.path.join(file_name(key))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| fs::File::open(&self.path)?.sync_all()),
        }
    }
}
