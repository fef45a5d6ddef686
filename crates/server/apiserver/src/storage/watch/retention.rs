//! Accounts for superseded objects, which recent events, slow watchers and unread lists keep in memory.
//!
//! The store's quota covers only current objects. Without this, a client could pin one copy of the cluster after another.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use offload::Mutex;
use tokio::time::Instant;

use super::object::{CachedObject, RetainedBytes};

/// The memory of a cached object and its event besides the stored bytes.
const OBJECT_OVERHEAD_BYTES: usize = 512;
/// The most objects in one batch of a backlog.
const MAX_BATCH_OBJECTS: usize = 256;

/// The superseded objects of all resources, and the backlogs that may hold some.
#[derive(Debug)]
pub struct Retention {
    limit: AtomicUsize,
    bytes: Arc<AtomicUsize>,
    /// What remained after the last attempt to free memory.
    remained: AtomicUsize,
    backlogs: Mutex<BTreeMap<u64, Arc<Mutex<Unread>>>>,
    next_id: AtomicU64,
}

#[derive(Debug)]
struct Unread {
    /// `None` once revoked.
    objects: Option<VecDeque<Arc<CachedObject>>>,
    read_at: Instant,
}

/// The objects that a list or a new watch has yet to send. They are taken away if memory is short.
#[derive(Debug)]
pub struct Backlog {
    retention: Arc<Retention>,
    id: u64,
    unread: Arc<Mutex<Unread>>,
}

/// The backlog was dropped to free memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the client read too slowly while the objects changed")]
pub struct Revoked;

impl Default for Retention {
    fn default() -> Retention {
        Retention {
            limit: AtomicUsize::new(usize::MAX / 2),
            bytes: Arc::default(),
            remained: AtomicUsize::new(0),
            backlogs: Mutex::default(),
            next_id: AtomicU64::new(0),
        }
    }
}

impl Retention {
    /// Sets how many bytes of superseded objects may stay in memory.
    pub fn set_limit(&self, bytes: usize) {
        self.limit.store(bytes, Relaxed);
    }

    /// Counts an object that is not the cache's current one until it is dropped.
    pub fn retire(&self, object: &CachedObject) {
        let size = object.packed.footprint() + OBJECT_OVERHEAD_BYTES;
        object.retained.get_or_init(|| Box::new(RetainedBytes::new(&self.bytes, size)));
    }

    /// Whether memory must be freed. After an attempt that fell short, only once usage has grown again.
    pub(super) fn is_exceeded(&self) -> bool {
        let bytes = self.bytes.load(Relaxed);
        let limit = self.limit.load(Relaxed);
        if bytes <= limit {
            self.remained.store(0, Relaxed);
        }
        bytes > limit.max(self.remained.load(Relaxed) + limit / 8)
    }

    /// Whether usage is so far above the limit that no more superseded objects may be read from the store.
    pub fn is_overflowing(&self) -> bool {
        self.bytes.load(Relaxed) / 3 > self.limit.load(Relaxed) / 2
    }

    /// Whether enough has been freed.
    pub(super) fn is_relieved(&self) -> bool {
        let bytes = self.bytes.load(Relaxed);
        self.remained.store(bytes, Relaxed);
        bytes <= self.limit.load(Relaxed) / 4 * 3
    }

    /// Registers objects that are yet to be sent.
    pub fn backlog(self: &Arc<Self>, objects: Vec<Arc<CachedObject>>) -> Backlog {
        let unread = Arc::new(Mutex::new(Unread { objects: Some(objects.into()), read_at: Instant::now() }));
        let id = self.next_id.fetch_add(1, Relaxed);
        self.backlogs.lock().insert(id, unread.clone());
        Backlog { retention: self.clone(), id, unread }
    }

    /// Revokes backlogs that hold superseded objects and were not read for `idle`, oldest first, until that is enough.
    pub(super) fn revoke(&self, idle: Duration) {
        let backlogs: Vec<_> = self.backlogs.lock().values().cloned().collect();
        for backlog in backlogs {
            if self.is_relieved() {
                return;
            }

            let mut unread = backlog.lock();
            let is_retired = |object: &Arc<CachedObject>| object.retained.get().is_some();
            if unread.read_at.elapsed() >= idle && unread.objects.iter().flatten().any(is_retired) {
                unread.objects = None;
            }
        }
    }
}

impl Backlog {
    /// The next objects of at most `bytes` together, or one that is larger. Empty at the end.
    pub fn take(&mut self, bytes: usize) -> Result<Vec<Arc<CachedObject>>, Revoked> {
        let mut unread = self.unread.lock();
        unread.read_at = Instant::now();
        let objects = unread.objects.as_mut().ok_or(Revoked)?;
        let count = batch_length(objects.iter().take(MAX_BATCH_OBJECTS).map(|object| object.size()), bytes);
        Ok(objects.drain(..count).collect())
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        self.retention.backlogs.lock().remove(&self.id);
    }
}

/// How many sizes from the first on add up to at most `bytes`; at least one, if there is one.
pub fn batch_length(sizes: impl Iterator<Item = usize>, bytes: usize) -> usize {
    let mut total = 0;
    let within = sizes.enumerate().take_while(|(at, size)| {
        total += size;
        *at == 0 || total <= bytes
    });
    within.count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_idle_backlogs_with_superseded_objects_are_revoked() {
        let retention = Arc::new(Retention::default());
        retention.set_limit(15_000);
        let backlog = |superseded: bool| {
            let object = CachedObject::new("a", vec![b' '; 10_000].into(), 1);
            if superseded {
                retention.retire(&object);
            }
            retention.backlog(vec![Arc::new(object)])
        };
        let mut current = backlog(false);
        let mut idle = backlog(true);
        tokio::time::advance(Duration::from_secs(2)).await;
        let mut active = backlog(true);
        assert!(retention.is_exceeded());
        retention.revoke(Duration::from_secs(1));
        assert!(!retention.is_exceeded());
        let lengths = [&mut current, &mut idle, &mut active].map(|one| one.take(1).map(|batch| batch.len()));
        assert_eq!(lengths, [Ok(1), Err(Revoked), Ok(1)]);
        assert_eq!(retention.bytes.load(Relaxed), 0);
    }
}
