//! A quota for a store that several servers share. etcd's own quota protects its disk, but not the memory of a server
//! that caches every object.
//!
//! The size is learned from the watch of all keys that the server has anyway, so it lags by the writes in flight.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream;
use offload::Mutex;

use crate::api::{Batch, Compare, Item, ListOptions, Listing, Outcome, Space, Store, Txn, Watch};
use crate::cipher::EncryptionKey;
use crate::error::StoreError;
use crate::group;
use crate::index::Usage;
use crate::limits::{self, Admission, Counting, Quota};
use crate::packed::{BaseId, BaseLedger, Packed, Packer};
use crate::revision::Revision;
use crate::scan::{Scan, is_cluster_key};
use crate::space::SpaceReport;

const PAGE_KEYS: usize = 500;

/// Wraps a store and refuses writes beyond a quota.
pub struct QuotaStore {
    store: Arc<dyn Store>,
    is_terminating: fn(&[u8]) -> bool,
    state: Arc<Mutex<State>>,
}

struct KeySize {
    /// The bytes of the key and its value.
    bytes: u32,
    /// Set if the value packs into a delta.
    base: Option<BaseId>,
}

impl KeySize {
    fn usage(&self) -> Usage {
        Usage::of_size(self.bytes.into(), self.base.is_some())
    }
}

#[derive(Default)]
struct State {
    sizes: BTreeMap<Arc<str>, KeySize>,
    usage: Usage,
    bases: BaseLedger,
    /// Predicts what the server's cache does with a value.
    packer: Packer,
    /// The revision that `sizes` describes.
    revision: Revision,
    quota: Option<Quota>,
    report: SpaceReport,
}

impl State {
    fn used(&self) -> u64 {
        let Some(quota) = &self.quota else { return 0 };
        quota.used(Usage { base_bytes: self.bases.bytes(), ..self.usage })
    }

    fn set(&mut self, key: &Arc<str>, value: Option<&Bytes>) {
        let old = match value {
            Some(value) => {
                let packed = self.packer.pack(key, value.clone(), None);
                let bytes = u32::try_from(key.len() + value.len()).unwrap_or(u32::MAX);
                let size = KeySize { bytes, base: BaseId::of(&packed) };
                self.bases.add(&packed);
                self.usage.replace(Usage::default(), size.usage());
                self.sizes.insert(key.clone(), size)
            }
            None => self.sizes.remove(key),
        };

        let Some(old) = old else { return };
        self.usage.replace(old.usage(), Usage::default());
        if let Some(base) = &old.base {
            self.bases.remove(base);
        }
    }

    fn shares_base(&self, key: &str) -> bool {
        let base = self.sizes.get(key).and_then(|size| size.base.as_ref());
        base.is_some_and(|base| self.bases.has_several_users(base))
    }

    fn apply(&mut self, batch: &Batch) {
        for event in &batch.events {
            if event.revision > self.revision && is_cluster_key(&event.key) {
                self.set(&event.key, event.value.as_ref());
            }
        }

        self.revision = self.revision.max(batch.revision);

        self.publish();
    }

    fn publish(&mut self) {
        let used = self.used();
        if let Some(quota) = &mut self.quota {
            self.report.set(quota.assess(used), false);
        }
    }
}

impl QuotaStore {
    /// Wraps a store. See [`Limits`](crate::Limits) for `is_terminating`.
    pub fn new(store: Arc<dyn Store>, is_terminating: fn(&[u8]) -> bool) -> QuotaStore {
        QuotaStore { store, is_terminating, state: Arc::default() }
    }

    /// Enforces a quota from now on. The data may already exceed it.
    pub fn enforce(&self, quota_bytes: u64, counting: Counting) {
        let mut state = self.state.lock();
        state.quota = Some(Quota::new(quota_bytes, counting));
        state.publish();
    }

    /// The admission for a transaction, or `None` if it certainly fits.
    fn admission(&self, txn: &Txn) -> Option<Admission> {
        let max_charge = limits::charge(txn.ops.len() as u64, group::txn_bytes(txn) as u64);
        let mut state = self.state.lock();
        // The size is unknown until the watch has started.
        if state.revision == 0 {
            return None;
        }

        let used = state.used();
        let quota = state.quota.as_mut()?;
        if quota.fits(used + max_charge) {
            return None;
        }
        Some(quota.admission(used, self.is_terminating))
    }

    async fn admit(&self, txn: &Txn, mut admission: Admission) -> Result<(), StoreError> {
        let mut items: Vec<Item> = Vec::new();
        for op in &txn.ops {
            items.extend(self.store.get(op.key()).await?);
        }
        let current = |key: &str| items.iter().find(|item| &*item.key == key).cloned();

        // The store reports a conflict, which the caller handles better than a refusal.
        let conflicts =
            txn.compares.iter().any(|(key, compare)| *compare == Compare::Absent && current(key).is_some());
        if conflicts || txn.ops.iter().all(|op| !is_cluster_key(op.key())) {
            return Ok(());
        }

        let mut state = self.state.lock();
        let admitted = admission.admit(&txn.ops, &current, &|key| state.shares_base(key));
        if let Some(quota) = &mut state.quota {
            quota.record_refusal(&admission);
        }
        state.publish();
        admitted
    }

    async fn measure(&self, revision: Revision) -> Result<(), StoreError> {
        let mut scan = Scan::new(&*self.store, revision, PAGE_KEYS);
        let mut measured = State::default();
        while let Some(items) = scan.next_page().await? {
            for item in &items {
                measured.set(&item.key, Some(&item.value));
            }
        }

        let mut state = self.state.lock();
        if revision > state.revision {
            state.sizes = measured.sizes;
            state.usage = measured.usage;
            state.bases = measured.bases;
            state.revision = revision;
            state.publish();
        }
        Ok(())
    }
}

#[async_trait]
impl Store for QuotaStore {
    async fn get(&self, key: &str) -> Result<Option<Item>, StoreError> {
        self.store.get(key).await
    }

    async fn create_revision(&self, key: &str) -> Result<Option<Revision>, StoreError> {
        self.store.create_revision(key).await
    }

    async fn list(&self, prefix: &str, options: ListOptions<'_>) -> Result<Listing, StoreError> {
        self.store.list(prefix, options).await
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        if let Some(admission) = self.admission(&txn) {
            self.admit(&txn, admission).await?;
        }
        self.store.commit(txn).await
    }

    async fn watch(&self, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        if prefix != "/" {
            return self.store.watch(prefix, after).await;
        }

        let known = self.state.lock().revision;
        if after > known {
            self.measure(after).await?;
        }

        let following = (self.store.watch(prefix, after).await?, self.state.clone());
        Ok(Watch::new(stream::unfold(following, |(mut watch, state)| async move {
            let next = watch.next_batch().await?;
            if let Ok(batch) = &next {
                state.lock().apply(batch);
            }
            Some((next, (watch, state)))
        })))
    }

    async fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        self.store.compact(revision).await
    }

    fn current_revision(&self) -> Revision {
        self.store.current_revision()
    }

    async fn newest_revision(&self) -> Result<Revision, StoreError> {
        self.store.newest_revision().await
    }

    async fn check(&self) -> Result<(), StoreError> {
        self.store.check().await
    }

    async fn set_keys(&self, keys: &[EncryptionKey]) -> Result<(), StoreError> {
        self.store.set_keys(keys).await
    }

    async fn reencrypt(&self) -> Result<(), StoreError> {
        self.store.reencrypt().await
    }

    fn is_encrypted(&self, key: &str) -> bool {
        self.store.is_encrypted(key)
    }

    fn has_shared_barrier(&self) -> bool {
        self.store.has_shared_barrier()
    }

    fn packed(&self, key: &str, revision: Revision) -> Option<Packed> {
        self.store.packed(key, revision)
    }

    async fn is_stale(&self, key: &str) -> Result<bool, StoreError> {
        self.store.is_stale(key).await
    }

    fn encryption_health(&self) -> Option<Result<(), String>> {
        self.store.encryption_health()
    }

    fn space(&self) -> Space {
        match self.store.space() {
            Space::Ample => self.state.lock().report.space(),
            other => other,
        }
    }
}
