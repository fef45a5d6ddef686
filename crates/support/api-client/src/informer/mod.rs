//! A shared cache of one kind: list, then watch; when the watch expires (410), list again and deliver the difference.
//! Objects are decoded once and shared, and always iterated in key order.
//!
//! While the API server is unreachable the cache keeps its contents. Handlers see every object that is added, changed
//! or deleted, but not every intermediate state: reconcile from the cache, not from the change.
//!
//! An object that does not decode is logged and keeps its last decoded state. If it has none, [`Informer::get`] does
//! not find it: check [`Informer::is_unreadable`] before cleaning up after an object that seems deleted.

pub(crate) mod cache;
pub(crate) mod reflector;

use std::any::type_name;
use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use kube::core::{DynamicObject, PartialObjectMeta};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::reflector::Selection;
use self::reflector::SharedCache;
use crate::ObjectKey;
use crate::api::{Api, ListWatch, Object, Pack, decode_compact};
use crate::metadata_api::MetadataApi;
use crate::objects::packing::Packing;
use crate::objects::untyped::{Untyped, typed};

/// One object's change. `old` is absent when it is new, `new` when it is gone.
#[derive(Debug)]
pub struct Change<'a, K: ?Sized> {
    /// The state that was known before.
    pub old: Option<&'a Arc<K>>,
    /// The state that is known now.
    pub new: Option<&'a Arc<K>>,
}

impl<'a, K: ?Sized> Change<'a, K> {
    /// The newest state there is: the new one, or the last one of an object that is gone.
    pub fn latest(&self) -> &'a Arc<K> {
        self.new.or(self.old).expect("a change has a state before it or after it")
    }
}

/// How soon a reconciler that waits for an unreadable object checks again. Handlers are not called when one is deleted.
pub const UNREADABLE_RECHECK: Duration = Duration::from_secs(10);

/// A shared, cheaply cloned handle of the cache.
pub struct Informer<K> {
    shared: Arc<SharedCache>,
    kind: PhantomData<fn() -> K>,
}

impl<K> Clone for Informer<K> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone(), kind: PhantomData }
    }
}

/// An index of an informer's objects, such as pods by node. Cheaply cloned.
pub struct Index<K> {
    shared: Arc<SharedCache>,
    kind: PhantomData<fn() -> K>,
    number: usize,
}

impl<K> Clone for Index<K> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone(), kind: PhantomData, number: self.number }
    }
}

impl<K: Send + Sync + 'static> Index<K> {
    /// The objects with this value, in the order of their keys.
    pub fn get(&self, value: &str) -> Vec<Arc<K>> {
        all_typed(self.shared.indexed(self.number, value))
    }

    /// How many objects have this value.
    pub fn count(&self, value: &str) -> usize {
        self.shared.cache().count(self.number, value)
    }
}

impl Informer<PartialObjectMeta<DynamicObject>> {
    /// Starts an informer for the metadata of any kind.
    pub fn start_metadata(
        tasks: &TaskTracker,
        shutdown: CancellationToken,
        api: MetadataApi,
        selection: Selection,
    ) -> Self {
        // A Lease would be packed and unpacked between any two renewals.
        let is_lease =
            api.collection.requests().is_ok_and(|all| all.url_path == "/apis/coordination.k8s.io/v1/leases");
        let packing = if is_lease { None } else { Some(packing::<PartialObjectMeta<DynamicObject>>()) };
        Self::spawn(tasks, shutdown, ListWatch::metadata(api.client, api.collection), selection, packing)
    }
}

impl<K: Object> Informer<K> {
    /// Starts an informer that runs on `tasks` until shutdown.
    pub fn start(
        tasks: &TaskTracker,
        shutdown: CancellationToken,
        api: Api<K>,
        selection: Selection,
    ) -> Self {
        Self::spawn(tasks, shutdown, ListWatch::whole::<K, false>(api), selection, None)
    }

    /// As [`Informer::start`], for a numerous kind: objects that are not in use are stored compressed. Two reads of one
    /// revision may return different `Arc`s, and handlers see the first list page by page.
    pub fn start_packed(
        tasks: &TaskTracker,
        shutdown: CancellationToken,
        api: Api<K>,
        selection: Selection,
    ) -> Self
    where
        K: Pack,
    {
        Self::spawn(tasks, shutdown, ListWatch::whole::<K, true>(api), selection, Some(packing::<K>()))
    }

    fn spawn(
        tasks: &TaskTracker,
        shutdown: CancellationToken,
        source: ListWatch,
        selection: Selection,
        packing: Option<Packing>,
    ) -> Self {
        let shared = reflector::start(tasks, shutdown, source, selection, type_name::<K>(), packing);
        Self { shared, kind: PhantomData }
    }

    /// Returns when the first list has been delivered.
    pub async fn synced(&self) {
        self.shared.wait_for_sync().await;
    }

    /// Whether the first list has been delivered.
    pub fn has_synced(&self) -> bool {
        *self.shared.synced.borrow()
    }

    /// The newest resourceVersion that the cache has seen.
    pub fn revision(&self) -> u64 {
        *self.shared.revision.borrow()
    }

    /// Returns when the cache has seen a resourceVersion.
    pub async fn reached(&self, revision: u64) {
        self.shared.wait_for_revision(revision).await;
    }

    /// One object.
    pub fn get(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.shared.get(key).map(typed)
    }

    /// Whether this object exists but is missing from the cache because it cannot be decoded.
    pub fn is_unreadable(&self, key: &ObjectKey) -> bool {
        self.shared.unreadable.borrow().contains(key)
    }

    /// The keys of all such objects.
    pub fn unreadable(&self) -> BTreeSet<ObjectKey> {
        self.shared.unreadable.borrow().clone()
    }

    /// Notifies when those keys may have changed.
    pub fn watch_unreadable(&self) -> watch::Receiver<BTreeSet<ObjectKey>> {
        self.shared.unreadable.subscribe()
    }

    /// All objects, in the order of their keys.
    pub fn list(&self) -> Vec<Arc<K>> {
        all_typed(self.shared.list())
    }

    /// The objects of a namespace, in the order of their names.
    pub fn in_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        all_typed(self.shared.in_namespace(namespace))
    }

    /// The keys of the objects that have this name, in any namespace. No object is unpacked.
    pub fn keys_named(&self, name: &str) -> Vec<ObjectKey> {
        self.shared.cache().keys().filter(|key| key.name == name).cloned().collect()
    }

    /// How many objects a namespace has.
    pub fn count_in(&self, namespace: &str) -> usize {
        self.shared.stored_in(namespace).len()
    }

    /// How many objects there are.
    pub fn len(&self) -> usize {
        self.shared.cache().keys().len()
    }

    /// Whether there is no object.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds an index by `values`. Indices are updated with the cache, so they are as fresh as [`Informer::revision`].
    pub fn index(&self, values: impl Fn(&K) -> Vec<String> + Send + Sync + 'static) -> Index<K> {
        let number = self.shared.add_index(Box::new(move |object| values(object.as_typed())));
        Index { shared: self.shared.clone(), kind: PhantomData, number }
    }

    /// Calls `handler` for every cached object as an addition, and then for every change, in order. The handler
    /// runs on the informer's task: it queues keys and returns. It must not register handlers.
    pub fn on_change(&self, handler: impl Fn(Change<'_, K>) + Send + Sync + 'static) {
        self.shared.add_handler(Box::new(move |old, new| {
            let [old, new] = [old, new].map(|object| object.cloned().map(typed));
            handler(Change { old: old.as_ref(), new: new.as_ref() });
        }));
    }
}

fn all_typed<K: Send + Sync + 'static>(objects: Vec<Arc<dyn Untyped>>) -> Vec<Arc<K>> {
    objects.into_iter().map(typed).collect()
}

fn packing<K: Pack>() -> Packing {
    Packing {
        encode: |object| object.as_typed::<K>().encode(),
        decode: decode_compact::<K>,
        max_decoded: K::MAX_DECODED,
    }
}
