//! Keys for data that lies outside the store. They are kept in the store and encrypted as Secrets are, so they follow a
//! key rotation and are protected by a KMS.

use std::io;

use ring::aead::NONCE_LEN;

use crate::api::{Compare, Store, Txn};
use crate::cipher::{Cipher, Encryption, EncryptionKey, Random};
use crate::error::StoreError;
use crate::unreadable;

/// The prefix of all key material in the store. It must be encrypted wherever Secrets are.
pub const KEYS_PREFIX: &str = "/skiff/keys/";
/// The prefix of data keys.
pub const DATA_KEYS_PREFIX: &str = "/skiff/keys/data/";
/// The format number, which precedes the key's bytes.
const FORMAT: &[u8] = b"1 ";

/// An AES-256-GCM key.
pub struct DataKey(Cipher);

impl std::fmt::Debug for DataKey {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("DataKey")
    }
}

impl DataKey {
    /// Reads the key of this name, or creates it. A key that cannot be decrypted is an error and is never replaced.
    pub async fn load(store: &dyn Store, name: &str, random: &Random) -> Result<DataKey, StoreError> {
        let key = format!("{DATA_KEYS_PREFIX}{name}");
        let mut found = store.get(&key).await?;
        if found.is_none() {
            let mut secret = [0; 32];
            random(&mut secret).map_err(|error| StoreError::io("generating a key", error))?;
            let create = Txn::new().when(&*key, Compare::Absent).put(&*key, [FORMAT, &secret].concat());
            // After a conflict, another server's key is read.
            store.commit(create).await?;
            found = store.get(&key).await?;
        }

        let value = found.map(|item| item.value).unwrap_or_default();
        let Some(Ok(secret)) = value.strip_prefix(FORMAT).map(<[u8; 32]>::try_from) else {
            let reason = unreadable::reason(&value).unwrap_or("it has an unknown format");
            return Err(StoreError::Encryption(format!("cannot read {key}: {reason}")));
        };

        let encryption = Encryption { prefixes: Vec::new(), keys: vec![EncryptionKey { id: 1, secret }] };
        Cipher::new(&encryption, random.clone()).map(DataKey)
    }

    /// Prepares to encrypt up to `count` values right away. Their nonces take one system call.
    pub fn sealer(&self, count: usize) -> io::Result<Sealer<'_>> {
        let mut nonces = vec![[0; NONCE_LEN]; count];
        (self.0.random())(nonces.as_flattened_mut())?;
        Ok(Sealer { cipher: &self.0, nonces })
    }

    /// Decrypts a value; `None` if it is damaged, or has another key or context.
    pub fn open(&self, context: &str, sealed: &[u8]) -> Option<Vec<u8>> {
        self.0.open(context, sealed).ok()
    }
}

/// Encrypts a batch of values with a [`DataKey`].
pub struct Sealer<'a> {
    cipher: &'a Cipher,
    /// Those that are still unused.
    nonces: Vec<[u8; NONCE_LEN]>,
}

impl Sealer<'_> {
    /// Encrypts a value. It can be decrypted only with the same `context`.
    pub fn seal(&mut self, context: &str, value: &[u8]) -> io::Result<Vec<u8>> {
        let nonce = self.nonces.pop().ok_or_else(|| io::Error::other("no nonce is left for this batch"))?;
        let mut sealed = Vec::new();
        self.cipher.seal_with(nonce, context, value, &mut sealed)?;
        Ok(sealed)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{EmbeddedStore, FileDisk, Options, system_random};

    #[tokio::test]
    async fn a_key_is_created_once_and_never_replaced() {
        let directory = tempfile::tempdir().expect("a directory");
        let disk = Arc::new(FileDisk::new(directory.path()).expect("a disk"));
        let store = EmbeddedStore::open(disk, Options::default()).expect("a store");
        let random = system_random();
        let load = |name| DataKey::load(&store, name, &random);
        let key = load("a").await.expect("created");
        let mut sealer = key.sealer(2).expect("nonces");
        let sealed = sealer.seal("context", b"text").expect("sealed");
        assert_ne!(sealer.seal("context", b"text").expect("sealed"), sealed, "a nonce is used once");
        assert!(sealer.seal("context", b"text").is_err());
        let again = load("a").await.expect("read");
        assert_eq!(again.open("context", &sealed).as_deref(), Some(&b"text"[..]));
        assert_eq!(again.open("other", &sealed), None);
        assert_eq!(load("b").await.expect("created").open("context", &sealed), None);
        let damage = Txn::new().put("/skiff/keys/data/a", unreadable::marker("the KMS is down"));
        store.commit(damage).await.expect("written");
        assert!(load("a").await.expect_err("unreadable").to_string().contains("the KMS is down"));
    }
}
