//! Rotates the encryption key of the values in etcd.

use super::failure::Failure;
use super::messages::{self, KeyValue, RangeRequest, from_etcd_revision, to_etcd_revision};
use super::open::{CANARY_KEY, seal_canary};
use super::{EtcdClient, txn};
use crate::api::{Compare, Txn};
use crate::cipher::EncryptionKey;
use crate::error::StoreError;

/// The values that are read at a time. Each may have a megabyte.
const PAGE_KEYS: i64 = 50;
/// Bounds the passes over all values, and the attempts to compact.
const MAX_ROUNDS: usize = 5;

impl EtcdClient {
    async fn read_raw(&self, request: RangeRequest) -> Result<Vec<KeyValue>, StoreError> {
        match self.range(request).await {
            Ok(response) => Ok(response.kvs),
            Err(failure) => Err(self.to_store_error(failure, 0).await),
        }
    }

    /// Replaces the keys, and waits for the writes that may have used the old ones.
    pub(super) async fn set_keys(&self, keys: &[EncryptionKey]) -> Result<(), StoreError> {
        self.codec.cipher.set_keys(keys)?;
        drop(self.encrypting.write().await);
        Ok(())
    }

    pub(super) async fn is_stale(&self, key: &str) -> Result<bool, StoreError> {
        let cipher = &self.codec.cipher;
        if !cipher.covers(key) || !cipher.has_old_keys() {
            return Ok(false);
        }

        let stored = self.read_raw(txn::get_request(key)).await?;
        Ok(stored.iter().any(|found| cipher.is_stale(&found.value)))
    }

    /// Rewrites values until none is encrypted with an old key, and then discards the history, which still is.
    pub(super) async fn reencrypt(&self) -> Result<(), StoreError> {
        for _ in 0..MAX_ROUNDS {
            let mut found_stale = false;
            for prefix in self.codec.cipher.prefixes() {
                found_stale |= self.rewrite_stale(prefix).await?;
            }

            if !found_stale {
                let canary = seal_canary(&self.codec.cipher)?;
                self.commit(&Txn::new().put(CANARY_KEY, canary)).await?;
                return self.discard_history().await;
            }
        }

        Err(StoreError::Encryption("another server still writes with the old encryption key".to_owned()))
    }

    /// Returns whether any value had an old key.
    async fn rewrite_stale(&self, prefix: &str) -> Result<bool, StoreError> {
        let cipher = &self.codec.cipher;
        let range_end = messages::prefix_end(prefix.as_bytes());
        let mut request = RangeRequest { range_end, limit: PAGE_KEYS, ..txn::get_request(prefix) };

        let mut found_stale = false;
        loop {
            let page = self.read_raw(request.clone()).await?;
            let Some(last) = page.last() else { return Ok(found_stale) };
            request.key = [&last.key[..], &[0]].concat();

            for stored in page.into_iter().filter(|stored| cipher.is_stale(&stored.value)) {
                // No key makes a damaged value readable.
                let Some(key) = txn::decode_key(stored.key) else { continue };
                let Ok(value) = cipher.open(&key, &stored.value) else { continue };
                let unchanged = Compare::ModRevision(from_etcd_revision(stored.mod_revision));
                self.commit(&Txn::new().when(key.clone(), unchanged).put(key, value)).await?;
                found_stale = true;
            }
        }
    }

    async fn discard_history(&self) -> Result<(), StoreError> {
        let newest = self.newest.get(self, self.cluster.call_timeout()).await?;
        for _ in 0..MAX_ROUNDS {
            // Does nothing if it was another server's turn.
            self.compact(newest).await?;

            let probe =
                RangeRequest { revision: to_etcd_revision(newest - 1), ..txn::get_request(CANARY_KEY) };
            match self.range(probe).await {
                Err(Failure::Compacted) => return Ok(()),
                Err(failure) => return Err(self.to_store_error(failure, newest).await),
                Ok(_) => {}
            }
        }

        Err(StoreError::Encryption("etcd did not compact its history".to_owned()))
    }
}
