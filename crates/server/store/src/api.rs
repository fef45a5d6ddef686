//! The `Store` trait: revisions, compare-and-commit transactions, ordered watches without gaps, and compaction.
//!
//! It knows nothing of objects or disks. [`EmbeddedStore`](crate::EmbeddedStore) and [`EtcdStore`](crate::EtcdStore)
//! implement it.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{BoxStream, Stream, StreamExt};

use crate::cipher::EncryptionKey;
use crate::error::StoreError;
use crate::packed::Packed;
use crate::revision::Revision;

/// A key and its value at some revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// The key.
    pub key: Arc<str>,
    /// The stored bytes, or an [`unreadable`](crate::unreadable) marker.
    pub value: Bytes,
    /// The revision that last wrote the key.
    pub mod_revision: Revision,
}

/// The revision and page to list.
#[derive(Clone, Copy, Debug, Default)]
pub struct ListOptions<'a> {
    /// Read the state at this revision; without it, the newest.
    pub at: Option<Revision>,
    /// At most this many items; 0 means all.
    pub limit: usize,
    /// Only keys after this one: the last key of the previous page.
    pub after: Option<&'a str>,
}

/// One page of a list, in key order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing {
    /// The revision that was read. Watch from it, or read the next page `at` it.
    pub revision: Revision,
    /// The items.
    pub items: Vec<Item>,
    /// Whether the limit cut the list short.
    pub more: bool,
    /// How many items the limit left out.
    pub remaining: u64,
}

/// A precondition of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compare {
    /// The key exists and was last written by this revision.
    ModRevision(Revision),
    /// The key does not exist.
    Absent,
}

/// One change of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Write the value.
    Put(Arc<str>, Bytes),
    /// Remove the key; without effect when it does not exist.
    Delete(Arc<str>),
}

impl Op {
    /// The key that it changes.
    pub fn key(&self) -> &Arc<str> {
        match self {
            Op::Put(key, _) | Op::Delete(key) => key,
        }
    }
}

/// A transaction: if every comparison holds then all changes happen, under one revision; otherwise nothing does.
///
/// ```
/// use store::{Compare, Txn};
/// let txn = Txn::new().when("/registry/pods/a/b", Compare::Absent).put("/registry/pods/a/b", "{}");
/// ```
#[derive(Clone, Debug, Default)]
pub struct Txn {
    /// The conditions.
    pub compares: Vec<(Arc<str>, Compare)>,
    /// The changes; each key at most once.
    pub ops: Vec<Op>,
    /// A key to which no other transaction ever writes the value that this one does, as with a new object's UID. After
    /// a lost response, that value shows whether the transaction committed.
    pub unique: Option<Arc<str>>,
}

impl Txn {
    /// A transaction that does nothing yet.
    pub fn new() -> Txn {
        Txn::default()
    }

    /// Adds a condition.
    pub fn when(mut self, key: impl Into<Arc<str>>, compare: Compare) -> Txn {
        self.compares.push((key.into(), compare));
        self
    }

    /// Adds a write.
    pub fn put(mut self, key: impl Into<Arc<str>>, value: impl Into<Bytes>) -> Txn {
        self.ops.push(Op::Put(key.into(), value.into()));
        self
    }

    /// Adds a write of a value that is [`unique`](Txn::unique).
    pub fn put_unique(self, key: impl Into<Arc<str>>, value: impl Into<Bytes>) -> Txn {
        let key = key.into();
        Txn { unique: Some(key.clone()), ..self.put(key, value) }
    }

    /// Adds a removal.
    pub fn delete(mut self, key: impl Into<Arc<str>>) -> Txn {
        self.ops.push(Op::Delete(key.into()));
        self
    }
}

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It was committed and is durable.
    Committed {
        /// The revision it got; the current one if it changed nothing.
        revision: Revision,
    },
    /// A comparison did not hold, and nothing was changed.
    Conflict {
        /// The key of the first comparison that did not hold.
        key: Arc<str>,
        /// That key's current value; `None` if it does not exist.
        current: Option<Item>,
    },
}

/// Whether a key was written or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// Created or changed.
    Put,
    /// Removed.
    Delete,
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The revision of the transaction.
    pub revision: Revision,
    /// The key.
    pub key: Arc<str>,
    /// The new value; `None` for a deletion.
    pub value: Option<Bytes>,
}

impl Event {
    /// Whether the key was written or removed.
    pub fn kind(&self) -> EventKind {
        if self.value.is_some() { EventKind::Put } else { EventKind::Delete }
    }
}

/// Whole transactions, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The events under the watched prefix. Empty if only other keys changed.
    pub events: Vec<Event>,
    /// The watcher has now seen everything up to and including this revision.
    pub revision: Revision,
}

/// An ordered stream of changes without gaps. It is a cursor into the shared history and has no queue: if it falls
/// behind the retained history, it ends with [`StoreError::Compacted`]. Nothing follows an error.
///
/// Read it with [`next_batch`](Watch::next_batch) or as a [`Stream`] of events; both are cancel-safe.
pub struct Watch {
    batches: BoxStream<'static, Result<Batch, StoreError>>,
    pending: VecDeque<Event>,
    failed: bool,
}

impl Watch {
    /// A watch over batches that an implementation delivers.
    pub fn new(batches: impl Stream<Item = Result<Batch, StoreError>> + Send + 'static) -> Watch {
        Watch { batches: batches.boxed(), pending: VecDeque::new(), failed: false }
    }

    /// The next transactions, or only progress (no events, a newer revision).
    pub async fn next_batch(&mut self) -> Option<Result<Batch, StoreError>> {
        if !self.pending.is_empty() {
            let events: Vec<Event> = self.pending.drain(..).collect();
            let revision = events.last().map_or(0, |event| event.revision);
            return Some(Ok(Batch { events, revision }));
        }

        futures::future::poll_fn(|context| self.poll_batch(context)).await
    }

    /// The next single event.
    pub async fn next(&mut self) -> Option<Result<Event, StoreError>> {
        StreamExt::next(self).await
    }

    fn poll_batch(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Batch, StoreError>>> {
        if self.failed {
            return Poll::Ready(None);
        }

        let next = ready!(self.batches.poll_next_unpin(context));
        self.failed = !matches!(next, Some(Ok(_)));
        Poll::Ready(next)
    }
}

impl Stream for Watch {
    type Item = Result<Event, StoreError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(event) = self.pending.pop_front() {
                return Poll::Ready(Some(Ok(event)));
            }

            match ready!(self.poll_batch(context)) {
                Some(Ok(batch)) => self.pending = batch.events.into(),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
    }
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Watch").field("pending", &self.pending.len()).finish_non_exhaustive()
    }
}

/// How much more a store can hold. The texts say why, and what to do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Space {
    /// No limit is near.
    #[default]
    Ample,
    /// A limit is near.
    Low(String),
    /// Writes that add data are refused with [`StoreError::DiskFull`]. Deletes work.
    Exhausted(String),
}

/// A revisioned, watchable map from keys to bytes.
#[async_trait]
pub trait Store: Send + Sync {
    /// The current value of a key.
    async fn get(&self, key: &str) -> Result<Option<Item>, StoreError>;

    /// The revision that created a key; `None` if the key does not exist. Only etcd knows it: the embedded store keeps
    /// just the revision of the last write.
    async fn create_revision(&self, _key: &str) -> Result<Option<Revision>, StoreError> {
        Ok(None)
    }

    /// The keys that begin with `prefix`, in order, a page at a time.
    async fn list(&self, prefix: &str, options: ListOptions<'_>) -> Result<Listing, StoreError>;

    /// Commits a transaction atomically, and returns once it is durable. Dropping the future does not undo it.
    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError>;

    /// Every change under `prefix` with a revision greater than `after`, which must be at least the compacted
    /// revision and at most the current one. After a list, pass its revision.
    async fn watch(&self, prefix: &str, after: Revision) -> Result<Watch, StoreError>;

    /// Discards history before `revision`. Reads and watches from an earlier one then fail with
    /// [`StoreError::Compacted`].
    async fn compact(&self, revision: Revision) -> Result<(), StoreError>;

    /// The newest durable revision known locally. A shared store may be ahead of it.
    fn current_revision(&self) -> Revision;

    /// A revision at least as new as every transaction that any server acknowledged before this call.
    async fn newest_revision(&self) -> Result<Revision, StoreError> {
        Ok(self.current_revision())
    }

    /// Whether [`newest_revision`](Store::newest_revision) and a cache make a cheaper consistent read than
    /// [`get`](Store::get), because concurrent calls share one round trip.
    fn has_shared_barrier(&self) -> bool {
        false
    }

    /// The value that the store keeps in memory for a key at a revision, for a cache to share. It may be in another form
    /// than reads return, such as encrypted.
    fn packed(&self, _key: &str, _revision: Revision) -> Option<Packed> {
        None
    }

    /// Whether a key's value is not encrypted as a new one would be, so that writing it again has an effect.
    async fn is_stale(&self, _key: &str) -> Result<bool, StoreError> {
        Ok(false)
    }

    /// Whether an EncryptionConfiguration covers a key.
    fn is_encrypted(&self, _key: &str) -> bool {
        false
    }

    /// Replaces the store's own encryption keys. They must include every key that its data still needs.
    async fn set_keys(&self, _keys: &[EncryptionKey]) -> Result<(), StoreError> {
        Err(StoreError::Encryption("this store cannot change its keys".to_owned()))
    }

    /// Encrypts all data with the first key and discards the history. After a success nothing needs another key.
    async fn reencrypt(&self) -> Result<(), StoreError> {
        Err(StoreError::Encryption("this store cannot change its keys".to_owned()))
    }

    /// The health of the KMS plugins; `None` if the store can have none.
    fn encryption_health(&self) -> Option<Result<(), String>> {
        None
    }

    /// A quick health check that writes nothing.
    async fn check(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// The space as of the last write or [`check`](Store::check). Cheap enough for every request.
    fn space(&self) -> Space {
        Space::Ample
    }
}
