//! Caches the results of conversion webhooks. Clients of a non-storage version all need the same objects, and watchers
//! need them at the same moment.
//!
//! A result is valid for one revision of the object and of the CRD, as in upstream's caches. Failures are not cached.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use api_machinery::status::ApiError;
use bytes::Bytes;
use offload::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::storage::watch::CachedObject;

const MAX_CACHE_BYTES: usize = 32 << 20;

/// Identifies one conversion.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ConversionKey {
    revision: u64,
    /// The revision of the CRD's schema, which is unique among CRDs.
    crd_revision: u64,
    version: Arc<str>,
    /// At one revision there can be two states of an object: the new one, and the last one that a selector knew.
    state: Bytes,
}

enum Slot {
    /// In progress, by the request with this number.
    Requested(u64),
    Known(Arc<CachedObject>),
}

#[derive(Default)]
struct Slots {
    all: BTreeMap<ConversionKey, Slot>,
    /// Finished conversions, oldest first.
    known: VecDeque<ConversionKey>,
    bytes: usize,
    last_request_id: u64,
}

impl Slots {
    fn is_requested_by(&self, key: &ConversionKey, request_id: u64) -> bool {
        matches!(self.all.get(key), Some(Slot::Requested(owner)) if *owner == request_id)
    }
}

/// Conversions that are finished or in progress.
pub struct ConversionCache {
    max_bytes: usize,
    slots: Mutex<Slots>,
    changed: Notify,
}

impl Default for ConversionCache {
    fn default() -> ConversionCache {
        ConversionCache { max_bytes: MAX_CACHE_BYTES, slots: Mutex::default(), changed: Notify::new() }
    }
}

/// Held by the request that performs a conversion. Dropping it lets another request take over.
struct ConversionGuard<'a> {
    cache: &'a ConversionCache,
    request_id: u64,
    keys: Vec<ConversionKey>,
}

impl Drop for ConversionGuard<'_> {
    fn drop(&mut self) {
        let mut slots = self.cache.lock();
        for key in &self.keys {
            if slots.is_requested_by(key, self.request_id) {
                slots.all.remove(key);
            }
        }
        drop(slots);
        self.cache.changed.notify_waiters();
    }
}

impl ConversionCache {
    fn lock(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock()
    }

    /// Converts objects, in order, calling `send_request` for those not cached. It waits once for conversions that another
    /// request has in progress, then performs the missing ones itself.
    pub async fn get<A: Future<Output = Result<Vec<Arc<CachedObject>>, ApiError>>>(
        &self,
        crd_revision: u64,
        version: &str,
        objects: &[Arc<CachedObject>],
        send_request: impl Fn(Vec<Arc<CachedObject>>) -> A,
    ) -> Result<Vec<Arc<CachedObject>>, ApiError> {
        let version: Arc<str> = version.into();
        let key = |object: &Arc<CachedObject>| ConversionKey {
            revision: object.revision,
            crd_revision,
            version: version.clone(),
            state: object.bytes(),
        };
        let mut batch = Batch {
            keys: objects.iter().map(key).collect(),
            found: vec![None; objects.len()],
            cache: self,
            objects,
        };

        let Assignment { guard, own, others } = batch.assign();
        batch.convert(&own, &send_request).await?;
        // Released before waiting, since this is what wakes the requests that wait for these conversions.
        drop(guard);

        self.wait_for_others(&batch.keys, &others).await;
        let left = batch.missing();
        batch.convert(&left, &send_request).await?;
        Ok(batch.found.into_iter().flatten().collect())
    }

    /// Waits until the conversions that were in progress have finished or been abandoned.
    async fn wait_for_others(&self, keys: &[ConversionKey], others: &[(usize, u64)]) {
        loop {
            // Created before the check, so that no notification in between is lost.
            let changed = self.changed.notified();
            if !others.iter().any(|(index, owner)| self.lock().is_requested_by(&keys[*index], *owner)) {
                return;
            }
            changed.await;
        }
    }

    fn insert(&self, key: &ConversionKey, object: &Arc<CachedObject>) {
        let mut slots = self.lock();
        let known = slots.all.insert(key.clone(), Slot::Known(object.clone()));
        if matches!(known, Some(Slot::Known(_))) {
            return;
        }

        slots.known.push_back(key.clone());
        slots.bytes += key.state.len() + object.size();

        while slots.bytes > self.max_bytes {
            let Some(oldest) = slots.known.pop_front() else { return };
            if let Some(Slot::Known(object)) = slots.all.remove(&oldest) {
                slots.bytes -= oldest.state.len() + object.size();
            }
        }
    }
}

/// The conversions that one request needs.
struct Batch<'a> {
    cache: &'a ConversionCache,
    objects: &'a [Arc<CachedObject>],
    keys: Vec<ConversionKey>,
    found: Vec<Option<Arc<CachedObject>>>,
}

/// Who converts the objects of a batch that are not cached. Objects are named by their index in the batch.
struct Assignment<'a> {
    guard: ConversionGuard<'a>,
    /// Claimed by this request.
    own: Vec<usize>,
    /// In progress elsewhere, each with the ID of that request.
    others: Vec<(usize, u64)>,
}

impl<'a> Batch<'a> {
    /// Takes the cached results, claims the unclaimed conversions, and returns the owners of the rest.
    fn assign(&mut self) -> Assignment<'a> {
        let mut own = Vec::new();
        let mut others = Vec::new();
        let mut slots = self.cache.lock();
        slots.last_request_id += 1;
        let request_id = slots.last_request_id;

        for (index, key) in self.keys.iter().enumerate() {
            match slots.all.get(key) {
                Some(Slot::Known(object)) => self.found[index] = Some(object.clone()),
                Some(Slot::Requested(owner)) => others.push((index, *owner)),
                None => {
                    slots.all.insert(key.clone(), Slot::Requested(request_id));
                    own.push(index);
                }
            }
        }

        let keys = own.iter().map(|index| self.keys[*index].clone()).collect();
        let guard = ConversionGuard { cache: self.cache, request_id, keys };
        Assignment { guard, own, others }
    }

    /// The objects that are still unconverted after checking the cache again.
    fn missing(&mut self) -> Vec<usize> {
        let slots = self.cache.lock();
        for (key, found) in self.keys.iter().zip(&mut self.found) {
            if found.is_none()
                && let Some(Slot::Known(object)) = slots.all.get(key)
            {
                *found = Some(object.clone());
            }
        }
        (0..self.found.len()).filter(|index| self.found[*index].is_none()).collect()
    }

    async fn convert<A: Future<Output = Result<Vec<Arc<CachedObject>>, ApiError>>>(
        &mut self,
        indexes: &[usize],
        send_request: impl Fn(Vec<Arc<CachedObject>>) -> A,
    ) -> Result<(), ApiError> {
        if indexes.is_empty() {
            return Ok(());
        }

        let converted =
            send_request(indexes.iter().map(|index| self.objects[*index].clone()).collect()).await?;
        for (index, object) in indexes.iter().zip(converted) {
            self.cache.insert(&self.keys[*index], &object);
            self.found[*index] = Some(object);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(name: &str, revision: u64) -> Arc<CachedObject> {
        Arc::new(CachedObject::new(name, Bytes::from(name.to_owned()), revision))
    }

    /// A webhook that takes a second and uppercases its input; it fails for `bad`.
    async fn send_request(
        responses: &ConversionCache,
        requested: &Mutex<Vec<String>>,
        crd_revision: u64,
        names: &[&str],
    ) -> String {
        let objects: Vec<_> = names.iter().map(|name| object(name, 7)).collect();
        let webhook = async |objects: Vec<Arc<CachedObject>>| {
            let names: Vec<&str> = objects.iter().map(|object| &*object.key).collect();
            requested.lock().push(names.join("+"));
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            if names.contains(&"bad") {
                return Err(ApiError::internal("no"));
            }
            Ok(names.iter().map(|name| object(&name.to_uppercase(), 7)).collect())
        };
        match responses.get(crd_revision, "v2", &objects, webhook).await {
            Ok(found) => found.iter().map(|object| &*object.key).collect::<Vec<_>>().join(" "),
            Err(_) => "failed".to_owned(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_conversions_are_shared() {
        let cache = ConversionCache::default();
        let requested = Mutex::default();
        let seen = || std::mem::take(&mut *requested.lock());
        let send_request = |crd_revision, names| send_request(&cache, &requested, crd_revision, names);
        let all = tokio::join!(
            send_request(1, &["a", "b"]),
            send_request(1, &["b", "c"]),
            send_request(1, &["c", "a"])
        );
        assert_eq!(all, ("A B".to_owned(), "B C".to_owned(), "C A".to_owned()));
        assert_eq!(seen(), ["a+b", "c"]);
        assert_eq!(send_request(1, &["c", "d", "a"]).await, "C D A");
        assert_eq!(send_request(2, &["a"]).await, "A", "another definition may have it otherwise");
        assert_eq!(seen(), ["d", "a"]);

        let begun = tokio::time::Instant::now();
        let all = tokio::join!(
            send_request(1, &["bad"]),
            send_request(1, &["bad"]),
            send_request(1, &["bad", "a"])
        );
        assert_eq!(all, ("failed".to_owned(), "failed".to_owned(), "failed".to_owned()));
        assert_eq!(
            (seen().len(), begun.elapsed().as_secs()),
            (3, 2),
            "conversions are not awaited one by one"
        );
        {
            let gone = send_request(1, &["e"]);
            assert!(tokio::time::timeout(std::time::Duration::ZERO, gone).await.is_err());
        }
        assert_eq!(send_request(1, &["e"]).await, "E");
        assert_eq!(seen(), ["e", "e"], "who went away is not waited for");
    }

    #[tokio::test(start_paused = true)]
    async fn old_conversions_are_evicted() {
        let cache = ConversionCache { max_bytes: 4, ..ConversionCache::default() };
        let requested = Mutex::default();
        for names in [["a"], ["b"], ["b"], ["c"], ["a"], ["c"]] {
            send_request(&cache, &requested, 1, &names).await;
        }
        assert_eq!(*requested.lock(), ["a", "b", "c", "a"]);
        let slots = cache.lock();
        assert_eq!((slots.all.len(), slots.known.len(), slots.bytes), (2, 2, 4));
    }
}
