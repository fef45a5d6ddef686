//! Feeds the caches of all resources from one watch on the store.
//!
//! A CRD's resource is served before any client can see that it is established: its cache is filled at the CRD's own
//! revision. Changing a CRD's schema, or deleting it, closes the watches of its resource.
//!
//! If the store's watch is lost to compaction or lag, the store is relisted and the difference is published as events:
//! watchers may miss intermediate states, never the last one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::resource::Resource;
use api_machinery::status::{ApiError, Cause};
use bytes::Bytes;
use offload::{Mutex, RwLock};
use serde_json::Value;
use store::{ListOptions, Packer, Store, StoreError};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use transport::retry::Backoff;

use super::crd_change::CrdChange;
use super::object::CachedObject;
use super::resource::{Listing, ResourceCache};
use super::retention::Retention;
use super::selection::Selection;
use crate::storage::catalog::Catalog;
use crate::storage::crd::{CRD_PREFIX, Crd};
use crate::storage::keys::{ACCESS, REGISTRY, prefix_of, prefix_splits};
use crate::storage::store_error;
use crate::types::name_index::{NameIndex, is_same};

/// How long a read waits for the cache to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a consistent read of one object waits for the cache before it reads the store.
const BARRIER_TIMEOUT: Duration = Duration::from_millis(250);
/// Items that are listed from the store at a time. etcd counts all that follow for each page, so pages of a large store
/// are larger.
const PAGE_SIZE: usize = 500;
const MAX_PAGE_SIZE: usize = 4000;
/// Larger objects may have to wait until they can be sent.
const MAX_COPIED_BYTES: usize = 64 << 10;
/// Backoff after the store could not be listed.
const RETRY_BACKOFF: Backoff = Backoff::from_millis(200, 2_000);
/// How often the histories of resources that get no further events are shortened.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(15);

/// A way to drop superseded objects.
enum Shedding {
    /// Shorten the history of each resource to so many bytes.
    History(usize),
    /// The same for the unread events of watchers.
    Channels(usize),
    /// Abort lists and initial events that were not read for so many seconds.
    Backlogs(u64),
}

/// Ordered by increasing impact on clients that keep up.
const SHEDDING: [Shedding; 13] = [
    Shedding::History(256 << 20),
    Shedding::History(64 << 20),
    Shedding::History(16 << 20),
    Shedding::History(4 << 20),
    Shedding::Backlogs(10),
    Shedding::History(1 << 20),
    Shedding::Channels(16 << 20),
    Shedding::Backlogs(1),
    Shedding::Channels(4 << 20),
    Shedding::History(64 << 10),
    Shedding::Backlogs(0),
    Shedding::Channels(512 << 10),
    Shedding::Channels(16 << 10),
];

/// The watch caches of all resources.
pub struct Cache {
    store: Arc<dyn Store>,
    /// Built-in resources, by key prefix.
    built_in: Resources,
    /// The same by plural, with their group.
    by_plural: NameIndex<(String, Arc<ResourceCache>)>,
    /// Custom resources, by key prefix.
    custom: RwLock<Resources>,
    catalog: RwLock<Arc<Catalog>>,
    revision: watch::Sender<u64>,
    access_changes: watch::Sender<()>,
    /// Packs the values that the store does not share.
    packer: Mutex<Packer>,
    pub(super) recent: Mutex<VecDeque<Arc<Value>>>,
    retention: Arc<Retention>,
}

/// By the prefix of their keys.
type Resources = BTreeMap<String, Arc<ResourceCache>>;
/// The objects of each resource, by prefix.
type Listed = BTreeMap<String, Vec<Arc<CachedObject>>>;

/// A key of the store, split at the prefix of its resource.
struct LocatedKey<'a> {
    cache: Arc<ResourceCache>,
    prefix: &'a str,
    /// `namespace/name` or `name`.
    key: &'a str,
}

impl Cache {
    /// Fills the caches from the store.
    pub async fn load(store: Arc<dyn Store>, catalog: Catalog) -> Result<Arc<Cache>, StoreError> {
        let retention = Arc::<Retention>::default();
        let mut built_in = Resources::new();
        let mut by_plural = Vec::new();
        for (name, resource) in catalog.stored() {
            let cache = Arc::new(ResourceCache::new(resource, retention.clone()));
            by_plural.push((name.plural.as_str().into(), (name.group.to_string(), cache.clone())));
            built_in.insert(prefix_of(&name.group, &name.plural), cache);
        }

        let cache = Cache {
            store,
            built_in,
            by_plural: NameIndex::from_iter(by_plural),
            custom: RwLock::default(),
            catalog: RwLock::new(Arc::new(catalog)),
            revision: watch::Sender::new(0),
            access_changes: watch::Sender::new(()),
            packer: Mutex::default(),
            recent: Mutex::default(),
            retention,
        };

        let (mut listed, revision) = cache.list_store().await?;
        for (prefix, resource) in cache.all() {
            let objects = listed.remove(&prefix).unwrap_or_default();
            resource.fill(objects, revision);
        }
        cache.revision.send_replace(revision);
        Ok(Arc::new(cache))
    }

    /// The account of superseded objects.
    pub fn retention(&self) -> &Arc<Retention> {
        &self.retention
    }

    /// Drops superseded objects if they take too much memory.
    pub fn shed_superseded(&self) {
        if !self.retention.is_exceeded() {
            return;
        }

        let caches = self.all();
        for step in SHEDDING {
            match step {
                Shedding::History(bytes) => {
                    for (_, cache) in &caches {
                        cache.trim_history(bytes);
                    }
                }
                Shedding::Channels(bytes) => {
                    for (_, cache) in &caches {
                        cache.trim_channels(bytes);
                    }
                }
                Shedding::Backlogs(seconds) => self.retention.revoke(Duration::from_secs(seconds)),
            }

            if self.retention.is_relieved() {
                return;
            }
        }
    }

    /// The current catalog.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.catalog.read().clone()
    }

    fn all(&self) -> Vec<(String, Arc<ResourceCache>)> {
        let custom = self.custom.read();
        self.built_in
            .iter()
            .chain(custom.iter())
            .map(|(prefix, cache)| (prefix.clone(), cache.clone()))
            .collect()
    }

    /// The revision that every resource's cache has reached.
    pub fn revision(&self) -> u64 {
        *self.revision.borrow()
    }

    /// Tells of writes to the access records. A watch of their own would wake at every write to the store.
    pub(crate) fn access_changes(&self) -> watch::Receiver<()> {
        self.access_changes.subscribe()
    }

    /// How many objects each resource has.
    pub fn object_counts(&self) -> Vec<(Arc<Resource>, usize)> {
        self.all().iter().map(|(_, cache)| (cache.resource().clone(), cache.object_count())).collect()
    }

    /// How many objects the store could not read.
    pub fn unreadable_count(&self) -> usize {
        self.all().iter().map(|(_, cache)| cache.unreadable_count()).sum()
    }

    /// The cache of a resource.
    pub fn resource(&self, resource: &Resource) -> Option<Arc<ResourceCache>> {
        self.by_name(&resource.group, &resource.plural)
    }

    /// The cache of a built-in resource, without the cost of sharing it.
    pub(super) fn built_in(&self, group: &str, plural: &str) -> Option<&Arc<ResourceCache>> {
        self.by_plural.get(plural).find(|(own, _)| is_same(own, group)).map(|(_, cache)| cache)
    }

    pub(crate) fn by_name(&self, group: &str, plural: &str) -> Option<Arc<ResourceCache>> {
        if let Some(cache) = self.built_in(group, plural) {
            return Some(cache.clone());
        }

        let prefix = prefix_of(group, plural);
        let built_in = self.built_in.get(&prefix).cloned();
        built_in.or_else(|| self.custom.read().get(&prefix).cloned())
    }

    /// Waits until the cache has reached `revision`. As in upstream's `waitUntilFreshAndBlock`, a revision from the future
    /// is an error after a while.
    pub async fn wait_for_revision(&self, revision: u64) -> Result<(), ApiError> {
        let mut reached = self.revision.subscribe();
        if *reached.borrow_and_update() >= revision {
            return Ok(());
        }

        match tokio::time::timeout(CATCH_UP_TIMEOUT, reached.wait_for(|now| *now >= revision)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(too_large_resource_version(revision, self.revision())),
        }
    }

    /// Waits until the cache holds everything that was committed before the call, by whichever server.
    pub async fn catch_up(&self) -> Result<(), ApiError> {
        let newest = self.store.newest_revision().await.map_err(store_error)?;
        self.wait_for_revision(newest).await
    }

    /// An object as of this call or later. `key` is its key below the resource, and `store_key` the whole one.
    pub async fn get_consistent(
        &self,
        resource: &Resource,
        key: &str,
        store_key: &str,
    ) -> Result<Option<Arc<CachedObject>>, StoreError> {
        let cached = || self.resource(resource)?.get(key).filter(|object| !object.is_unreadable());

        // An encrypted object is read from the store, so that the current keys apply.
        if self.store.has_shared_barrier()
            && !self.store.is_encrypted(store_key)
            && cached().is_some()
            && Box::pin(self.catches_up_quickly()).await
            && let Some(object) = cached()
        {
            return Ok(Some(object));
        }

        let Some(item) = self.store.get(store_key).await? else { return Ok(None) };
        // The cache's buffer is shared, and what etcd sent is a copy.
        if item.value.len() > MAX_COPIED_BYTES
            && let Some(object) = cached()
            && object.revision == item.mod_revision
        {
            return Ok(Some(object));
        }
        Ok(Some(Arc::new(CachedObject::new(key, item.value, item.mod_revision))))
    }

    /// A failure is left to the read of the store that follows.
    async fn catches_up_quickly(&self) -> bool {
        let catching_up = async {
            let Ok(newest) = self.store.newest_revision().await else { return false };
            self.wait_for_revision(newest).await.is_ok()
        };
        tokio::time::timeout(BARRIER_TIMEOUT, catching_up).await.unwrap_or(false)
    }

    /// Up to `limit` selected objects, and the latest revision of which they are the exact state.
    pub async fn snapshot(
        &self,
        resource: &ResourceCache,
        selection: &Selection,
        limit: usize,
    ) -> Result<Listing, ApiError> {
        loop {
            let revision = self.revision();
            let found = resource.list_up_to(selection, limit);
            // The feeder may be in the middle of a revision; then wait until it is through.
            if found.revision <= revision {
                return Ok(Listing { revision, ..found });
            }
            self.wait_for_revision(found.revision).await?;
        }
    }

    /// Lists the store, after applying its CRDs.
    async fn list_store(&self) -> Result<(Listed, u64), StoreError> {
        // CRDs come first: they decide which of the other keys belong to a resource.
        let mut crds = BTreeMap::new();
        let revision = self
            .visit_items(CRD_PREFIX, None, |item| {
                let name = item.key.strip_prefix(CRD_PREFIX).unwrap_or_default().to_owned();
                crds.insert(name, (item.value, item.mod_revision));
            })
            .await?;
        self.apply_all_crds(&crds, revision);

        let mut listed = Listed::new();
        self.visit_items(REGISTRY, Some(revision), |item| {
            if let Some(LocatedKey { prefix, key, .. }) = self.locate_key(&item.key) {
                let object = self.pack(&item.key, key, item.value, item.mod_revision, None);
                listed.entry(prefix.to_owned()).or_default().push(object);
            }
        })
        .await?;
        Ok((listed, revision))
    }

    /// An object that shares its memory with the store, or else with similar objects such as its state in `cache`.
    fn pack(
        &self,
        store_key: &str,
        key: &str,
        value: Bytes,
        revision: u64,
        cache: Option<&ResourceCache>,
    ) -> Arc<CachedObject> {
        let packed = match self.store.packed(store_key, revision) {
            Some(shared) if shared.equals(&value) => shared,
            _ => {
                let previous = cache.and_then(|cache| cache.get(key));
                let mut packer = self.packer.lock();
                packer.pack(store_key, value, previous.as_ref().map(|previous| &previous.packed))
            }
        };
        Arc::new(CachedObject::from_packed(key, packed, revision))
    }

    /// Visits every item below a prefix at one revision, which it returns.
    async fn visit_items(
        &self,
        prefix: &str,
        mut at: Option<u64>,
        mut visit: impl FnMut(store::Item),
    ) -> Result<u64, StoreError> {
        let mut after: Option<Arc<str>> = None;
        let mut limit = PAGE_SIZE;
        loop {
            let page = self.store.list(prefix, ListOptions { at, limit, after: after.as_deref() }).await?;
            limit =
                usize::try_from(page.remaining / 128).unwrap_or(usize::MAX).clamp(PAGE_SIZE, MAX_PAGE_SIZE);
            at = Some(page.revision);
            after = page.items.last().map(|item| item.key.clone());

            for item in page.items {
                visit(item);
            }
            if !page.more {
                return Ok(page.revision);
            }
        }
    }

    /// The resource that a key of the store belongs to.
    fn locate_key<'a>(&self, store_key: &'a str) -> Option<LocatedKey<'a>> {
        let find_in = |resources: &Resources| {
            prefix_splits(store_key).find_map(|(prefix, key)| {
                let cache = resources.get(prefix)?.clone();
                Some(LocatedKey { cache, prefix, key })
            })
        };
        find_in(&self.built_in).or_else(|| find_in(&self.custom.read()))
    }

    /// Applies all CRDs at once. New resources get empty caches, which the caller fills.
    fn apply_all_crds(&self, crds: &BTreeMap<String, (Bytes, u64)>, revision: u64) {
        let catalog = self.catalog();
        for custom in catalog.crds().filter(|custom| !crds.contains_key(&*custom.name)) {
            self.apply_crd(&custom.name, None, Vec::new(), revision);
        }

        for (name, (bytes, crd_revision)) in crds {
            let change = CrdChange::of(&self.catalog(), name, Some((bytes, *crd_revision)));
            if let Some(change) = change {
                self.apply_crd(name, change.custom, Vec::new(), revision);
            }
        }
    }

    /// Applies a CRD change or deletion. `objects` are the existing objects of a new resource.
    fn apply_crd(
        &self,
        name: &str,
        custom: Option<Arc<Crd>>,
        objects: Vec<Arc<CachedObject>>,
        revision: u64,
    ) {
        let Some((plural, group)) = name.split_once('.') else { return };
        let prefix = prefix_of(group, plural);
        if self.built_in.contains_key(&prefix) {
            tracing::warn!(name, "ignoring a CRD for a built-in resource");
            return;
        }

        let known = self.custom.read().get(&prefix).map(|cache| cache.resource().clone());
        match &custom {
            // The schema is unchanged; only something like a condition changed.
            Some(custom) if known.is_some_and(|known| Arc::ptr_eq(&known, &custom.cached)) => {}
            Some(custom) => {
                let cache = Arc::new(ResourceCache::new(custom.cached.clone(), self.retention.clone()));
                cache.fill(objects, revision);
                let replaced = self.custom.write().insert(prefix.clone(), cache);
                if let Some(replaced) = replaced {
                    replaced.close();
                }
            }
            None => {}
        }

        // A cache is added before this and removed after it, so the catalog never lists a resource that has
        // none.
        let is_deleted = custom.is_none();
        {
            let mut catalog = self.catalog.write();
            *catalog = Arc::new(catalog.with_crd(group, plural, custom));
        }

        if is_deleted {
            if let Some(removed) = self.custom.write().remove(&prefix) {
                removed.close();
            }
            self.remove_stale_metrics();
        }
    }

    /// Removes the series of custom resources that no longer exist. A request that outlasts its CRD adds some again.
    pub(crate) fn remove_stale_metrics(&self) {
        instrumentation::API_SERVER.retain_resources(&|group, plural| self.by_name(group, plural).is_some());
    }

    /// Handles a CRD event, so that its resource is served before the event is visible.
    async fn handle_crd_event(
        &self,
        name: &str,
        value: Option<&Bytes>,
        revision: u64,
    ) -> Result<(), StoreError> {
        let change = CrdChange::of(&self.catalog(), name, value.map(|bytes| (bytes, revision)));
        let Some(CrdChange { custom, reload }) = change else { return Ok(()) };

        let mut objects = Vec::new();
        if reload && let Some(custom) = &custom {
            let prefix = custom.prefix();
            let add = |item: store::Item| {
                let key = item.key.strip_prefix(prefix.as_str()).unwrap_or_default();
                objects.push(self.pack(&item.key, key, item.value, item.mod_revision, None));
            };
            self.visit_items(&prefix, Some(revision), add).await?;
        }

        self.apply_crd(name, custom, objects, revision);
        Ok(())
    }

    /// Follows the store until `shutdown`.
    pub async fn follow(self: Arc<Self>, shutdown: CancellationToken) {
        while let Some(error) = shutdown.run_until_cancelled(self.follow_once()).await {
            tracing::warn!(%error, "lost the watch on the store; relisting");
            if shutdown.run_until_cancelled(self.relist()).await.is_none() {
                return;
            }
        }
    }

    async fn follow_once(&self) -> StoreError {
        let mut events = match self.store.watch("/", self.revision()).await {
            Ok(events) => events,
            Err(error) => return error,
        };

        let mut expired_at = Instant::now();
        loop {
            let batch = match events.next_batch().await {
                Some(Ok(batch)) => batch,
                Some(Err(error)) => return error,
                None => return StoreError::Stopped("its watch ended".to_owned()),
            };

            for event in batch.events {
                if let Some(name) = event.key.strip_prefix(CRD_PREFIX)
                    && let Err(error) =
                        self.handle_crd_event(name, event.value.as_ref(), event.revision).await
                {
                    return error;
                }
                if let Some(LocatedKey { cache, key, .. }) = self.locate_key(&event.key) {
                    match event.value {
                        Some(value) => {
                            cache.put(self.pack(&event.key, key, value, event.revision, Some(&*cache)))
                        }
                        None => cache.delete(key, event.revision),
                    }
                } else if event.key.starts_with(ACCESS) {
                    self.access_changes.send_replace(());
                }
            }

            // Only after the whole batch: a reader that sees this revision relies on every resource having reached
            // it.
            self.revision.send_replace(batch.revision);
            self.shed_superseded();

            // Leases are always being renewed, so this needs no timer.
            if expired_at.elapsed() >= EXPIRY_INTERVAL {
                expired_at = Instant::now();
                for (_, cache) in self.all() {
                    cache.expire_history();
                }
            }
        }
    }

    async fn relist(&self) {
        let mut backoff = RETRY_BACKOFF;
        let (mut listed, revision) = loop {
            match self.list_store().await {
                Ok(listed) => break listed,
                Err(error) => {
                    tracing::error!(%error, "failed to list the store; retrying");
                    backoff.wait().await;
                }
            }
        };

        for (prefix, cache) in self.all() {
            let objects = listed.remove(&prefix).unwrap_or_default();
            let is_created_by_this_relist =
                cache.oldest_revision() == revision && cache.changed_at() == revision;
            if is_created_by_this_relist {
                cache.fill(objects, revision);
            } else {
                cache.catch_up_with(objects, revision);
            }
        }

        self.revision.send_replace(revision);
        self.access_changes.send_replace(());
    }
}

/// Upstream's error for a resource version in the future.
fn too_large_resource_version(requested: u64, current: u64) -> ApiError {
    ApiError::timeout(format_args!("Too large resource version: {requested}, current: {current}"), 1)
        .with_cause(Cause {
            reason: crate::types::error::RESOURCE_VERSION_TOO_LARGE.to_owned(),
            message: "Too large resource version".to_owned(),
            field: String::new(),
        })
}
