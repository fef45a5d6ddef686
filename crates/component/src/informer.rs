//! A shared cache of one kind: list, then watch; when the watch expires (410), list again and deliver the difference.
//! Objects are decoded once and shared, and always iterated in key order.
//!
//! While the API server is unreachable the cache keeps its contents. Handlers see every object that is added, changed
//! or deleted, but not every intermediate state: reconcile from the cache, not from the change.
//!
//! An object that does not decode is logged and keeps its last decoded state. If it has none, [`Informer::get`] does
//! not find it: check [`Informer::is_unreadable`] before cleaning up after an object that seems deleted.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::BoxFuture;
use kube::api::{ListParams, WatchParams};
use kube::core::{DynamicObject, PartialObjectMeta, WatchEvent};
use retry::Backoff;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::ObjectKey;
use crate::api::{Api, ListWatch, Object};
use crate::cache::Cache;
use crate::packing::Packer;
use crate::undecodable::{Received, Undecodable};

/// The selectors of an informer. The default selects all objects.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// Label selector, in string form.
    pub labels: Option<String>,
    /// Field selector, in string form.
    pub fields: Option<String>,
}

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

type Handler<K> = Box<dyn Fn(Change<'_, K>) + Send + Sync>;

/// How soon a reconciler that waits for an unreadable object checks again. Handlers are not told when one is deleted.
pub const UNREADABLE_RECHECK: Duration = Duration::from_secs(10);

const PAGE_SIZE: u32 = 500;
/// Seconds after which the server ends a watch, which is then resumed.
const WATCH_TIMEOUT_SECONDS: u32 = 290;
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// A shared, cheaply cloned handle of the cache.
pub struct Informer<K> {
    shared: Arc<Shared<K>>,
}

impl<K> Clone for Informer<K> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone() }
    }
}

/// An index of an informer's objects, such as pods by node. Cheaply cloned.
pub struct Index<K> {
    shared: Arc<Shared<K>>,
    number: usize,
}

impl<K> Clone for Index<K> {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone(), number: self.number }
    }
}

impl<K> Index<K> {
    /// The objects with this value, in the order of their keys.
    pub fn get(&self, value: &str) -> Vec<Arc<K>> {
        self.shared.cache().indexed(self.number, value)
    }

    /// How many objects have this value.
    pub fn count(&self, value: &str) -> usize {
        self.shared.cache().count(self.number, value)
    }
}

struct Shared<K> {
    cache: RwLock<Cache<K>>,
    /// Held while a change is stored and delivered, so that all handlers see all changes in one order.
    handlers: Mutex<Vec<Handler<K>>>,
    /// Objects that exist but have no decoded state in the cache.
    unreadable: watch::Sender<BTreeSet<ObjectKey>>,
    synced: watch::Sender<bool>,
    revision: watch::Sender<u64>,
}

impl Informer<PartialObjectMeta<DynamicObject>> {
    /// Starts an informer for the metadata of any kind.
    pub fn start_metadata(
        tasks: &TaskTracker,
        shutdown: CancellationToken,
        api: kube::Api<DynamicObject>,
        selection: Selection,
    ) -> Self {
        Self::spawn(tasks, shutdown, ListWatch::metadata(api), selection)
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
        Self::spawn(tasks, shutdown, ListWatch::whole(api), selection)
    }

    fn spawn(
        tasks: &TaskTracker,
        shutdown: CancellationToken,
        source: ListWatch<K>,
        selection: Selection,
    ) -> Self {
        let packer = Arc::new(Packer::new(K::PACKING));
        let shared = Arc::new(Shared {
            cache: RwLock::new(Cache::new(packer.clone())),
            handlers: Mutex::default(),
            unreadable: watch::Sender::default(),
            synced: watch::Sender::new(false),
            revision: watch::Sender::new(0),
        });
        let reflector = Reflector { shared: shared.clone(), source, selection };
        // Boxed, so that the task code is not instantiated per kind.
        let work: BoxFuture<'static, ()> = Box::pin(async move {
            tokio::join!(Box::pin(reflector.run()), packer.sweep());
        });
        tasks.spawn(shutdown.run_until_cancelled_owned(work));
        Self { shared }
    }

    /// Returns when the first list has been delivered.
    pub async fn synced(&self) {
        let mut synced = self.shared.synced.subscribe();
        if synced.wait_for(|synced| *synced).await.is_err() {
            unreachable!("this handle keeps the sender");
        }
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
        let mut seen = self.shared.revision.subscribe();
        if seen.wait_for(|seen| *seen >= revision).await.is_err() {
            unreachable!("this handle keeps the sender");
        }
    }

    /// One object.
    pub fn get(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.shared.cache().objects().get(key).map(|held| held.get())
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
        self.shared.cache().range(ObjectKey::default(), |_| true)
    }

    /// The objects of a namespace, in the order of their names.
    pub fn in_namespace(&self, namespace: &str) -> Vec<Arc<K>> {
        self.shared.cache().range(ObjectKey::new(namespace, ""), |key| key.namespace == namespace)
    }

    /// How many objects there are.
    pub fn len(&self) -> usize {
        self.shared.cache().objects().len()
    }

    /// Whether there is no object.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds an index by `values`. Indices are updated with the cache, so they are as fresh as [`Informer::revision`].
    pub fn index(&self, values: impl Fn(&K) -> Vec<String> + Send + Sync + 'static) -> Index<K> {
        let number = self.shared.cache_mut().index(Box::new(values));
        Index { shared: self.shared.clone(), number }
    }

    /// Calls `handler` for every object that is there, as new, and from then on for every change, in order. The handler
    /// runs on the informer's task: it queues keys and returns. It must not register handlers.
    pub fn on_change(&self, handler: impl Fn(Change<'_, K>) + Send + Sync + 'static) {
        let mut handlers = self.shared.handlers();
        for object in self.list() {
            handler(Change { old: None, new: Some(&object) });
        }
        handlers.push(Box::new(handler));
    }
}

impl<K> Shared<K> {
    fn cache(&self) -> RwLockReadGuard<'_, Cache<K>> {
        self.cache.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn cache_mut(&self) -> RwLockWriteGuard<'_, Cache<K>> {
        self.cache.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn handlers(&self) -> MutexGuard<'_, Vec<Handler<K>>> {
        self.handlers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Object> Shared<K> {
    /// Stores one change, notes its revision, then delivers it.
    fn apply(&self, key: ObjectKey, new: Option<Arc<K>>, revision: u64) {
        let handlers = self.handlers();
        let old = self.cache_mut().store(key.clone(), new.clone());
        self.unreadable.send_if_modified(|keys| keys.remove(&key));
        self.see(revision);
        deliver(&handlers, old.as_ref(), new.as_ref());
    }

    /// Logs an object that does not decode, and remembers that it exists.
    fn isolate(&self, Undecodable { key, reason, .. }: &Undecodable) {
        let kind = std::any::type_name::<K>();
        tracing::error!(
            kind,
            object = key.to_string(),
            reason,
            "failed to decode an object; keeping its last known state"
        );
        if !self.cache().objects().contains_key(key) {
            self.unreadable.send_if_modified(|keys| keys.insert(key.clone()));
        }
    }

    /// Replaces the cache with a list, and delivers the additions, updates and deletions.
    fn replace(&self, items: Vec<Received<K>>, revision: u64) {
        let handlers = self.handlers();
        let mut gone = self.cache().objects().clone();
        let mut changes = Vec::new();
        let mut undecodable = BTreeSet::new();
        for object in items.iter().filter_map(|item| item.as_ref().err()) {
            self.isolate(object);
            gone.remove(&object.key);
            undecodable.insert(object.key.clone());
        }
        for object in items.into_iter().flatten() {
            let key = ObjectKey::of(&*object);
            let known = gone.remove(&key).map(|held| held.get());
            let same = known.as_ref().is_some_and(|known| {
                known.meta().resource_version == object.meta().resource_version
                    && known.meta().uid == object.meta().uid
            });
            if !same {
                self.cache_mut().store(key, Some(object.clone()));
                changes.push((known, Some(object)));
            }
        }
        for (key, object) in gone {
            self.cache_mut().store(Arc::unwrap_or_clone(key), None);
            changes.push((Some(object.get()), None));
        }
        self.unreadable.send_modify(|keys| keys.retain(|key| undecodable.contains(key)));
        self.see(revision);
        for (old, new) in &changes {
            deliver(&handlers, old.as_ref(), new.as_ref());
        }
    }

    /// Records a revision. Call it after storing the change, so that a reader who sees the revision sees the change,
    /// and before delivering it, so that a woken reconciler sees the revision.
    fn see(&self, revision: u64) {
        self.revision.send_if_modified(|seen| {
            let newer = revision > *seen;
            *seen = revision.max(*seen);
            newer
        });
    }
}

fn deliver<K>(handlers: &[Handler<K>], old: Option<&Arc<K>>, new: Option<&Arc<K>>) {
    if old.is_none() && new.is_none() {
        return;
    }
    for handler in handlers {
        handler(Change { old, new });
    }
}

/// A resourceVersion as a number. Ours are numbers; another server's may only be compared for equality.
fn revision(version: Option<&str>) -> u64 {
    version.and_then(|version| version.parse().ok()).unwrap_or(0)
}

struct Reflector<K> {
    shared: Arc<Shared<K>>,
    source: ListWatch<K>,
    selection: Selection,
}

/// Why a watch ended.
enum WatchEnd {
    /// The resourceVersion is too old: list again.
    Expired,
    /// The connection or the server failed: resume the watch.
    Failed(kube::Error),
    /// The server closed it normally.
    Ended,
}

impl<K: Object> Reflector<K> {
    async fn run(self) {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        // A successful list does not reset this one: its watch may expire at once again.
        let mut relist = backoff.clone();
        loop {
            let mut version = self.list_until_done(&mut backoff).await;
            loop {
                let began = Instant::now();
                let watch_end = self.watch(&mut version).await;
                match watch_end {
                    WatchEnd::Expired => break relist.wait().await,
                    WatchEnd::Ended if began.elapsed() > Duration::from_secs(1) => {}
                    WatchEnd::Ended => backoff.wait().await,
                    // Resuming would meet the same event again.
                    WatchEnd::Failed(
                        error @ (kube::Error::SerdeError(_) | kube::Error::LinesCodecMaxLineLengthExceeded),
                    ) => {
                        tracing::error!(kind = std::any::type_name::<K>(), %error, "invalid watch event; listing again");
                        backoff.wait().await;
                        break;
                    }
                    WatchEnd::Failed(error) => {
                        tracing::debug!(kind = std::any::type_name::<K>(), %error, "watch failed; resuming");
                        backoff.wait().await;
                    }
                }
            }
        }
    }

    async fn list_until_done(&self, backoff: &mut Backoff) -> String {
        loop {
            match self.list().await {
                Ok(version) => {
                    backoff.reset();
                    self.shared.synced.send_replace(true);
                    return version;
                }
                Err(error) => {
                    tracing::warn!(kind = std::any::type_name::<K>(), %error, "list failed; retrying");
                    backoff.wait().await;
                }
            }
        }
    }

    /// Lists page by page and replaces the cache; returns the resourceVersion to watch from.
    async fn list(&self) -> kube::Result<String> {
        let mut parameters = ListParams::default().limit(PAGE_SIZE);
        parameters.label_selector.clone_from(&self.selection.labels);
        parameters.field_selector.clone_from(&self.selection.fields);
        let mut items = Vec::new();
        loop {
            let page = self.source.list(&parameters).await?;
            items.extend(page.items);
            match page.metadata.continue_.filter(|token| !token.is_empty()) {
                Some(token) => parameters.continue_token = Some(token),
                None => {
                    let version = page.metadata.resource_version.unwrap_or_default();
                    self.shared.replace(items, revision(Some(&version)));
                    return Ok(version);
                }
            }
        }
    }

    /// Watches from `version`, and advances it.
    async fn watch(&self, version: &mut String) -> WatchEnd {
        let mut parameters = WatchParams::default().timeout(WATCH_TIMEOUT_SECONDS);
        parameters.label_selector.clone_from(&self.selection.labels);
        parameters.field_selector.clone_from(&self.selection.fields);
        let mut events = match self.source.watch(&parameters, version).await {
            Ok(events) => events,
            Err(error) => return watch_end(error),
        };
        loop {
            match events.try_next().await {
                Ok(Some(WatchEvent::Added(Ok(object)) | WatchEvent::Modified(Ok(object)))) => {
                    let seen = advance(version, object.meta().resource_version.as_deref());
                    self.shared.apply(ObjectKey::of(&*object), Some(object), seen);
                }
                Ok(Some(WatchEvent::Deleted(Ok(object)))) => {
                    let seen = advance(version, object.meta().resource_version.as_deref());
                    self.shared.apply(ObjectKey::of(&*object), None, seen);
                }
                Ok(Some(WatchEvent::Added(Err(object)) | WatchEvent::Modified(Err(object)))) => {
                    self.shared.isolate(&object);
                    self.shared.see(advance(version, object.resource_version.as_deref()));
                }
                Ok(Some(WatchEvent::Deleted(Err(object)))) => {
                    let seen = advance(version, object.resource_version.as_deref());
                    self.shared.apply(object.key, None, seen);
                }
                Ok(Some(WatchEvent::Bookmark(bookmark))) => {
                    let seen = advance(version, Some(&bookmark.metadata.resource_version));
                    self.shared.see(seen);
                }
                Ok(Some(WatchEvent::Error(status))) => return watch_end(kube::Error::Api(status)),
                Ok(None) => return WatchEnd::Ended,
                Err(error) => return watch_end(error),
            }
        }
    }
}

/// Advances the version to watch from, and returns it as a number.
fn advance(version: &mut String, to: Option<&str>) -> u64 {
    if let Some(to) = to.filter(|to| !to.is_empty()) {
        to.clone_into(version);
    }
    revision(Some(version))
}

fn watch_end(error: kube::Error) -> WatchEnd {
    match &error {
        kube::Error::Api(status) if status.code == 410 => WatchEnd::Expired,
        _ => WatchEnd::Failed(error),
    }
}
