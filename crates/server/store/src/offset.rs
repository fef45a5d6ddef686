//! A store whose revisions continue those of the store that its data was copied from.
//!
//! etcd cannot be given a starting revision. So the copy records the last revision of the original as an offset, which is
//! added to every revision of the copy. Revisions of the original count as compacted.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream;

use crate::api::{Compare, Item, ListOptions, Listing, Outcome, Space, Store, Txn, Watch};
use crate::cipher::EncryptionKey;
use crate::error::StoreError;
use crate::packed::Packed;
use crate::revision::Revision;
use crate::scan::Scan;

/// Holds the offset, in decimal.
const OFFSET_KEY: &str = "/skiff/revision-offset";
/// Its value while a restore is incomplete. Every version refuses to use such a store.
const RESTORING: &str = "restoring";
/// The least that the revision advances when the data goes back in time.
pub const MIN_REVISION_JUMP: Revision = 1_000_000_000;
/// The most keys of one transaction; etcd allows 128 operations.
const BATCH_KEYS: usize = 100;
/// A transaction takes no further key beyond this size.
const BATCH_BYTES: usize = 512 << 10;

/// Copies all keys to an empty store that nothing else uses, compares them, and records the offset. Returns their number.
pub async fn copy(from: &dyn Store, to: &dyn Store) -> Result<usize, StoreError> {
    let mut copied = 0;
    let mut after = None::<Arc<str>>;
    loop {
        let options = ListOptions { at: None, limit: BATCH_KEYS, after: after.as_deref() };
        let mut items = from.list("", options).await?.items;
        items.truncate(batch_len(&items));
        let Some(last) = items.last() else { break };

        let mut txn = Txn::new();
        for item in &items {
            txn = txn.put(item.key.clone(), item.value.clone());
        }
        commit_if_absent(to, &last.key, txn).await?;

        for item in &items {
            if to.get(&item.key).await?.is_none_or(|copy| copy.value != item.value) {
                return Err(StoreError::Unsuitable(format!("the copy of {:?} differs", item.key)));
            }
        }

        copied += items.len();
        after = Some(last.key.clone());
    }

    commit_if_absent(to, OFFSET_KEY, Txn::new().put(OFFSET_KEY, from.current_revision().to_string())).await?;
    Ok(copied)
}

/// How many of the first items fit one transaction. An oversized item gets one of its own.
fn batch_len(items: &[Item]) -> usize {
    let mut bytes = 0;
    for (index, item) in items.iter().enumerate() {
        bytes += item.value.len();
        if bytes > BATCH_BYTES {
            return index.max(1);
        }
    }
    items.len()
}

/// Marks a store as being restored, and removes what an interrupted restore left. Refuses a store that holds any other
/// data of a cluster.
pub async fn begin_restore(store: &dyn Store) -> Result<(), StoreError> {
    let is_interrupted = store.get(OFFSET_KEY).await?.is_some_and(|found| found.value == RESTORING);

    let mut scan = Scan::new(store, store.newest_revision().await?, BATCH_KEYS);
    while let Some(items) = scan.next_page().await? {
        let Some(first) = items.first() else { continue };
        if !is_interrupted {
            return Err(StoreError::Unsuitable(format!("it is not empty: it has {:?}", first.key)));
        }

        let mut txn = Txn::new();
        for item in items {
            txn = txn.delete(item.key);
        }
        store.commit(txn).await?;
    }

    if is_interrupted {
        Ok(())
    } else {
        commit_if_absent(store, OFFSET_KEY, Txn::new().put(OFFSET_KEY, RESTORING)).await
    }
}

/// Writes the entries after [`begin_restore`], and then makes the store usable with revisions above `offset`.
pub async fn finish_restore(
    store: &dyn Store,
    entries: &mut dyn Iterator<Item = Result<(Arc<str>, Bytes), StoreError>>,
    offset: Revision,
) -> Result<(), StoreError> {
    let mut txn = Txn::new();
    let mut bytes = 0;
    loop {
        let entry = entries.next().transpose()?;
        let fits = entry.as_ref().is_some_and(|(_, value)| bytes + value.len() <= BATCH_BYTES);
        if let Some(key) = txn.ops.last().map(|op| op.key().clone())
            && (!fits || txn.ops.len() == BATCH_KEYS)
        {
            commit_if_absent(store, &key, std::mem::take(&mut txn)).await?;
            bytes = 0;
        }

        let Some((key, value)) = entry else { break };
        bytes += value.len();
        txn = txn.put(key, value);
    }

    let marker = store.get(OFFSET_KEY).await?.filter(|found| found.value == RESTORING);
    let unchanged = Compare::ModRevision(marker.map_or(1, |marker| marker.mod_revision));
    match store.commit(Txn::new().when(OFFSET_KEY, unchanged).put(OFFSET_KEY, offset.to_string())).await? {
        Outcome::Committed { .. } => Ok(()),
        Outcome::Conflict { .. } => {
            Err(StoreError::Unsuitable("another restore has changed the store".to_owned()))
        }
    }
}

/// Commits a transaction that creates `key`. The condition makes it safe to retry.
async fn commit_if_absent(store: &dyn Store, key: &str, txn: Txn) -> Result<(), StoreError> {
    match store.commit(txn.when(key, Compare::Absent)).await? {
        Outcome::Committed { .. } => Ok(()),
        Outcome::Conflict { key, .. } => Err(StoreError::Unsuitable(format!("{key:?} exists already"))),
    }
}

/// Makes all earlier revisions count as compacted, and continues above `at_least`. After a store has lost its newest writes,
/// clients that saw them would otherwise watch from revisions that now mean other changes. No server may be using the store.
pub async fn skip_revisions(store: &dyn Store, at_least: Revision) -> Result<(), StoreError> {
    let newest = recorded_offset(store).await?.unwrap_or(0) + store.newest_revision().await?;
    let offset = at_least.max(newest + MIN_REVISION_JUMP);
    store.commit(Txn::new().put(OFFSET_KEY, offset.to_string())).await.map(drop)
}

/// Applies the offset that is recorded in this store, if there is one.
pub async fn apply(store: Arc<dyn Store>) -> Result<Arc<dyn Store>, StoreError> {
    Ok(match recorded_offset(&*store).await? {
        Some(offset) => Arc::new(OffsetStore { store, offset: Offset(offset) }),
        None => store,
    })
}

async fn recorded_offset(store: &dyn Store) -> Result<Option<Revision>, StoreError> {
    let Some(recorded) = store.get(OFFSET_KEY).await? else { return Ok(None) };
    if recorded.value == RESTORING {
        let why =
            "a restore into this etcd is running or was interrupted; run `skiff snapshot restore` again";
        return Err(StoreError::Unsuitable(why.to_owned()));
    }

    match String::from_utf8_lossy(&recorded.value).parse::<i64>() {
        Ok(offset @ 0..) => Ok(Some(offset.unsigned_abs())),
        _ => Err(StoreError::Unsuitable(format!("{OFFSET_KEY} is not a revision"))),
    }
}

#[derive(Clone, Copy)]
struct Offset(Revision);

impl Offset {
    /// The copy's revision for a read.
    fn to_inner_revision(self, requested: Revision) -> Result<Revision, StoreError> {
        if requested <= self.0 {
            return Err(StoreError::Compacted { requested, oldest: self.0 + 1 });
        }
        Ok(requested - self.0)
    }

    /// The revision that callers see for one of the copy's.
    fn shift(self, inner: Revision) -> Revision {
        inner + self.0
    }

    fn shift_item(self, item: Item) -> Item {
        Item { mod_revision: item.mod_revision + self.0, ..item }
    }

    fn shift_error(self, error: StoreError) -> StoreError {
        match error {
            StoreError::Compacted { requested, oldest } => {
                StoreError::Compacted { requested: requested + self.0, oldest: oldest + self.0 }
            }
            StoreError::Future { requested, current } => {
                StoreError::Future { requested: requested + self.0, current: current + self.0 }
            }
            other => other,
        }
    }
}

struct OffsetStore {
    store: Arc<dyn Store>,
    offset: Offset,
}

#[async_trait]
impl Store for OffsetStore {
    async fn get(&self, key: &str) -> Result<Option<Item>, StoreError> {
        Ok(self.store.get(key).await?.map(|item| self.offset.shift_item(item)))
    }

    async fn create_revision(&self, key: &str) -> Result<Option<Revision>, StoreError> {
        Ok(self.store.create_revision(key).await?.map(|revision| self.offset.shift(revision)))
    }

    async fn list(&self, prefix: &str, options: ListOptions<'_>) -> Result<Listing, StoreError> {
        let offset = self.offset;
        let at = options.at.map(|at| offset.to_inner_revision(at)).transpose()?;
        let listing = self.store.list(prefix, ListOptions { at, ..options }).await;
        let mut listing = listing.map_err(|error| offset.shift_error(error))?;

        listing.revision = offset.shift(listing.revision);
        for item in &mut listing.items {
            item.mod_revision = offset.shift(item.mod_revision);
        }
        Ok(listing)
    }

    async fn commit(&self, mut txn: Txn) -> Result<Outcome, StoreError> {
        let offset = self.offset;
        for (_, compare) in &mut txn.compares {
            if let Compare::ModRevision(revision) = compare {
                // A revision of the original matches no key.
                *revision = offset.to_inner_revision(*revision).unwrap_or(i64::MAX.unsigned_abs());
            }
        }

        Ok(match self.store.commit(txn).await.map_err(|error| offset.shift_error(error))? {
            Outcome::Committed { revision } => Outcome::Committed { revision: offset.shift(revision) },
            Outcome::Conflict { key, current } => {
                Outcome::Conflict { key, current: current.map(|item| offset.shift_item(item)) }
            }
        })
    }

    async fn watch(&self, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        let offset = self.offset;
        let watch = self
            .store
            .watch(prefix, offset.to_inner_revision(after)?)
            .await
            .map_err(|error| offset.shift_error(error))?;

        Ok(Watch::new(stream::unfold(watch, move |mut watch| async move {
            let mut next = watch.next_batch().await?.map_err(|error| offset.shift_error(error));
            if let Ok(batch) = &mut next {
                batch.revision = offset.shift(batch.revision);
                for event in &mut batch.events {
                    event.revision = offset.shift(event.revision);
                }
            }
            Some((next, watch))
        })))
    }

    async fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        let Ok(inner) = self.offset.to_inner_revision(revision) else { return Ok(()) };
        self.store.compact(inner).await.map_err(|error| self.offset.shift_error(error))
    }

    fn current_revision(&self) -> Revision {
        self.offset.shift(self.store.current_revision())
    }

    async fn newest_revision(&self) -> Result<Revision, StoreError> {
        Ok(self.offset.shift(self.store.newest_revision().await?))
    }

    fn has_shared_barrier(&self) -> bool {
        self.store.has_shared_barrier()
    }

    fn packed(&self, key: &str, revision: Revision) -> Option<Packed> {
        self.store.packed(key, self.offset.to_inner_revision(revision).ok()?)
    }

    async fn is_stale(&self, key: &str) -> Result<bool, StoreError> {
        self.store.is_stale(key).await
    }

    async fn set_keys(&self, keys: &[EncryptionKey]) -> Result<(), StoreError> {
        self.store.set_keys(keys).await
    }

    async fn reencrypt(&self) -> Result<(), StoreError> {
        self.store.reencrypt().await
    }

    async fn check(&self) -> Result<(), StoreError> {
        self.store.check().await
    }

    fn space(&self) -> Space {
        self.store.space()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EmbeddedStore, FileDisk, Options};

    fn open(directory: &std::path::Path) -> Arc<dyn Store> {
        let disk = Arc::new(FileDisk::new(directory).expect("a disk"));
        Arc::new(EmbeddedStore::open(disk, Options::default()).expect("a store"))
    }

    #[tokio::test]
    async fn a_copy_has_all_keys_and_continues_the_revisions() {
        let root = tempfile::tempdir().expect("a directory");
        let old = open(&root.path().join("old"));
        let new = open(&root.path().join("new"));
        let many = (0..250).fold(Txn::new(), |txn, number| txn.put(format!("/k/{number}"), "v"));
        old.commit(many.put("/k/large", vec![7; 2 * BATCH_BYTES])).await.expect("written");
        for _ in 0..20 {
            old.commit(Txn::new().put("/k/0", "newest")).await.expect("written");
        }
        let last = old.current_revision();
        assert_eq!(copy(&*old, &*new).await, Ok(251));
        let new = apply(new).await.expect("an offset");

        let listing = new.list("/k/", ListOptions::default()).await.expect("a list");
        assert_eq!((listing.items.len(), listing.revision), (251, new.current_revision()));
        assert!(listing.items.iter().all(|item| item.mod_revision > last));
        assert!(matches!(new.watch("/k/", last).await, Err(StoreError::Compacted { .. })));
        let earlier = ListOptions { at: Some(last), ..ListOptions::default() };
        assert!(matches!(new.list("/k/", earlier).await, Err(StoreError::Compacted { .. })));

        let item = new.get("/k/0").await.expect("read").expect("copied");
        let update = |revision| Txn::new().when("/k/0", Compare::ModRevision(revision)).put("/k/0", "next");
        for stale in [last, item.mod_revision - last] {
            let conflict = Outcome::Conflict { key: "/k/0".into(), current: Some(item.clone()) };
            assert_eq!(new.commit(update(stale)).await, Ok(conflict));
        }
        let mut watch = new.watch("/k/", listing.revision).await.expect("a watch");
        let revision = listing.revision + 1;
        assert_eq!(new.commit(update(item.mod_revision)).await, Ok(Outcome::Committed { revision }));
        assert_eq!(watch.next().await.expect("an event").expect("no error").revision, revision);
    }
}
