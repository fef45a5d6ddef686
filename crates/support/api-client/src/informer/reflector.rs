//! The part of an informer that is the same for every kind: it lists and watches, keeps the cache and calls the handlers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use futures::stream::BoxStream;
use kube::api::{ListParams, WatchParams};
use kube::core::WatchEvent;
use offload::{Mutex, RwLock, RwLockReadGuard};
use small_code::SpawnBoxed;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use transport::retry::Backoff;

use crate::ObjectKey;
use crate::api::ListWatch;
use crate::informer::cache::{Cache, IndexFunction};
use crate::objects::packing::{Packer, Packing, Stored};
use crate::objects::undecodable::{Received, Undecodable};
use crate::objects::untyped::Untyped;
use crate::selector::FieldSelector;
use crate::time_slice::TimeSlice;

const PAGE_SIZE: u32 = 500;
/// Seconds after which the server ends a watch, which is then resumed.
const WATCH_TIMEOUT_SECONDS: u32 = 290;
/// The annotation of the bookmark that follows the last object of a streamed list.
const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// The selectors of an informer. The default selects all objects.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// Label selector, in string form.
    pub labels: Option<String>,
    /// Field selector, from [`crate::selector`].
    pub fields: Option<FieldSelector>,
}

impl From<FieldSelector> for Selection {
    fn from(fields: FieldSelector) -> Selection {
        Selection { labels: None, fields: Some(fields) }
    }
}

/// Receives the old and the new state of an object.
type Handler = Box<dyn Fn(Option<&Arc<dyn Untyped>>, Option<&Arc<dyn Untyped>>) + Send + Sync>;

/// The cache of an informer, which its reflector writes and its handles read.
pub(crate) struct SharedCache {
    /// The objects' Rust type, for logs.
    kind: &'static str,
    cache: RwLock<Cache>,
    packer: Packer,
    /// Held while a change is stored and delivered, so that all handlers see all changes in one order.
    handlers: Mutex<Vec<Handler>>,
    /// Objects that exist but have no decoded state in the cache.
    pub(crate) unreadable: watch::Sender<BTreeSet<ObjectKey>>,
    pub(crate) synced: watch::Sender<bool>,
    pub(crate) revision: watch::Sender<u64>,
}

/// The objects in the pages of a list so far.
#[derive(Default)]
struct Listing {
    seen: BTreeSet<ObjectKey>,
    undecodable: BTreeSet<ObjectKey>,
    /// The objects that differ from the cache's.
    changed: Vec<(ObjectKey, Arc<Stored>)>,
}

/// Starts a reflector that runs on `tasks` until shutdown, and returns its cache.
pub(crate) fn start(
    tasks: &TaskTracker,
    shutdown: CancellationToken,
    source: ListWatch,
    selection: Selection,
    kind: &'static str,
    packing: Option<Packing>,
) -> Arc<SharedCache> {
    let shared = Arc::new(SharedCache {
        kind,
        cache: RwLock::default(),
        packer: Packer::new(packing),
        handlers: Mutex::default(),
        unreadable: watch::Sender::default(),
        synced: watch::Sender::new(false),
        revision: watch::Sender::new(0),
    });

    let reflector = Reflector { shared: shared.clone(), source, selection, slice: TimeSlice::new() };
    tasks.spawn_boxed(shutdown.run_until_cancelled_owned(async move {
        tokio::join!(reflector.slice.run(Box::pin(reflector.run())), reflector.shared.packer.sweep());
    }));
    shared
}

impl SharedCache {
    pub(crate) fn cache(&self) -> RwLockReadGuard<'_, Cache> {
        self.cache.read()
    }

    // Objects are unpacked after the cache's lock is released.
    pub(crate) fn get(&self, key: &ObjectKey) -> Option<Arc<dyn Untyped>> {
        let stored = self.cache().get(key)?;
        Some(self.packer.get_and_keep(&stored))
    }

    fn all(&self) -> Vec<Arc<Stored>> {
        self.cache().range(ObjectKey::default(), |_| true)
    }

    pub(crate) fn list(&self) -> Vec<Arc<dyn Untyped>> {
        self.all().iter().map(|stored| stored.get()).collect()
    }

    pub(crate) fn stored_in(&self, namespace: &str) -> Vec<Arc<Stored>> {
        self.cache().range(ObjectKey::new(namespace, ""), |key| key.namespace == namespace)
    }

    pub(crate) fn in_namespace(&self, namespace: &str) -> Vec<Arc<dyn Untyped>> {
        self.stored_in(namespace).iter().map(|stored| self.packer.get_and_keep(stored)).collect()
    }

    pub(crate) fn indexed(&self, index: usize, value: &str) -> Vec<Arc<dyn Untyped>> {
        let found = self.cache().indexed(index, value);
        found.iter().map(|stored| self.packer.get_and_keep(stored)).collect()
    }

    /// Adds an index and returns its number.
    pub(crate) fn add_index(&self, values: IndexFunction) -> usize {
        self.cache.write().add_index(values)
    }

    /// Calls `handler` for every cached object, as new, and then for every change.
    pub(crate) fn add_handler(&self, handler: Handler) {
        let mut handlers = self.handlers.lock();
        for stored in self.all() {
            handler(None, Some(&stored.get()));
        }
        handlers.push(handler);
    }

    /// Inserts or removes an object, and returns its old and its new state.
    fn store(&self, key: &ObjectKey, new: Option<Arc<Stored>>) -> [Option<Arc<dyn Untyped>>; 2] {
        let Some(stored) = new else { return [self.cache.write().remove(key), None] };
        let old = self.cache.write().insert(key, stored.clone());
        let new = stored.get();
        self.packer.track(&stored);
        [old, Some(new)]
    }

    /// Stores one change, notes its revision, then delivers it.
    fn apply(&self, key: &ObjectKey, new: Option<Arc<Stored>>, revision: u64) {
        let handlers = self.handlers.lock();
        let [old, new] = self.store(key, new);
        self.unreadable.send_if_modified(|keys| keys.remove(key));
        self.advance_revision(revision);
        call_handlers(&handlers, old.as_ref(), new.as_ref());
    }

    /// Logs an object that does not decode, and remembers that it exists.
    fn record_undecodable(&self, Undecodable { key, reason, .. }: &Undecodable) {
        tracing::error!(
            kind = self.kind,
            object = key.to_string(),
            reason,
            "failed to decode an object; keeping its last known state"
        );
        if self.cache().get(key).is_none() {
            self.unreadable.send_if_modified(|keys| keys.insert(key.clone()));
        }
    }

    /// Compares one item of a list with the cache.
    fn compare_item(&self, listing: &mut Listing, item: Received) {
        let stored = match item {
            Ok(stored) => stored,
            Err(object) => {
                self.record_undecodable(&object);
                listing.seen.insert(object.key.clone());
                listing.undecodable.insert(object.key);
                return;
            }
        };

        let object = stored.get();
        let key = object.key();
        let known = self.cache().get(&key);
        let is_unchanged = known.is_some_and(|known| is_same_revision(&*known.get(), &*object));
        if is_unchanged {
            listing.seen.insert(key);
            return;
        }

        if self.packer.packs() && !*self.synced.borrow() {
            // A list of a numerous kind is never decoded all at once. Storing the first list item by item is safe, because nothing
            // acts on the cache before it has synced.
            self.apply(&key, Some(stored), 0);
        } else {
            self.packer.track(&stored);
            listing.changed.push((key.clone(), stored));
        }
        listing.seen.insert(key);
    }

    /// Replaces the cache with a list, and delivers the additions, updates and deletions.
    fn replace(&self, Listing { seen, undecodable, changed }: Listing, revision: u64) {
        let handlers = self.handlers.lock();
        let deleted: Vec<ObjectKey> =
            self.cache().keys().filter(|key| !seen.contains(*key)).cloned().collect();
        let changed = changed.into_iter().map(|(key, stored)| (key, Some(stored)));

        let mut changes = Vec::new();
        for (key, new) in changed.chain(deleted.into_iter().map(|key| (key, None))) {
            let old = self.cache().get(&key);
            self.store(&key, new.clone());
            changes.push([old, new]);
        }

        self.unreadable.send_modify(|keys| keys.retain(|key| undecodable.contains(key)));
        self.advance_revision(revision);
        for change in changes {
            let [old, new] = change.map(|stored| stored.map(|stored| stored.get()));
            call_handlers(&handlers, old.as_ref(), new.as_ref());
        }
    }

    /// Records a revision. Call it after storing the change, so that a reader who sees the revision sees the change,
    /// and before delivering it, so that a woken reconciler sees the revision.
    fn advance_revision(&self, revision: u64) {
        self.revision.send_if_modified(|seen| {
            let newer = revision > *seen;
            *seen = revision.max(*seen);
            newer
        });
    }

    /// The waits are here because a closure in a method of `Informer` would compile `wait_for` again for each kind.
    pub(crate) async fn wait_for_sync(&self) {
        let mut synced = self.synced.subscribe();
        if synced.wait_for(|synced| *synced).await.is_err() {
            unreachable!("the cache keeps the sender");
        }
    }

    pub(crate) async fn wait_for_revision(&self, revision: u64) {
        let mut seen = self.revision.subscribe();
        if seen.wait_for(|seen| *seen >= revision).await.is_err() {
            unreachable!("the cache keeps the sender");
        }
    }
}

fn is_same_revision(known: &dyn Untyped, listed: &dyn Untyped) -> bool {
    let known = known.object_meta();
    let listed = listed.object_meta();
    known.resource_version == listed.resource_version && known.uid == listed.uid
}

fn call_handlers(handlers: &[Handler], old: Option<&Arc<dyn Untyped>>, new: Option<&Arc<dyn Untyped>>) {
    if old.is_none() && new.is_none() {
        return;
    }
    for handler in handlers {
        handler(old, new);
    }
}

/// A resourceVersion as a number. Skiff's are numbers; another server's may only be compared for equality.
fn parse_revision(version: Option<&str>) -> u64 {
    version.and_then(|version| version.parse().ok()).unwrap_or(0)
}

struct Reflector {
    shared: Arc<SharedCache>,
    source: ListWatch,
    selection: Selection,
    slice: TimeSlice,
}

type Events = BoxStream<'static, kube::Result<WatchEvent<Received>>>;

/// Where the changes after a list begin.
struct WatchStart {
    version: String,
    /// The rest of the watch, if the list was streamed.
    events: Option<Events>,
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

impl Reflector {
    async fn run(&self) {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        // A successful list does not reset this one: its watch may expire at once again.
        let mut relist_backoff = backoff.clone();

        loop {
            let WatchStart { mut version, mut events } = self.list_until_done(&mut backoff).await;
            loop {
                let began = Instant::now();
                let watch_end = self.watch(&mut version, events.take()).await;
                match watch_end {
                    WatchEnd::Expired => {
                        tracing::debug!(kind = self.shared.kind, "watch expired; listing again");
                        relist_backoff.wait().await;
                        break;
                    }
                    WatchEnd::Ended if began.elapsed() > Duration::from_secs(1) => {}
                    WatchEnd::Ended => backoff.wait().await,
                    // Resuming would meet the same event again.
                    WatchEnd::Failed(
                        error @ (kube::Error::SerdeError(_) | kube::Error::LinesCodecMaxLineLengthExceeded),
                    ) => {
                        tracing::error!(kind = self.shared.kind, %error, "invalid watch event; listing again");
                        backoff.wait().await;
                        break;
                    }
                    WatchEnd::Failed(error) => {
                        tracing::debug!(kind = self.shared.kind, %error, "watch failed; resuming");
                        backoff.wait().await;
                    }
                }
            }
        }
    }

    async fn list_until_done(&self, backoff: &mut Backoff) -> WatchStart {
        loop {
            match self.list().await {
                Ok(start) => {
                    backoff.reset();
                    self.shared.synced.send_replace(true);
                    return start;
                }
                Err(error) => {
                    tracing::warn!(kind = self.shared.kind, %error, "list failed; retrying");
                    backoff.wait().await;
                }
            }
        }
    }

    /// Replaces the cache with the current objects.
    async fn list(&self) -> kube::Result<WatchStart> {
        match self.list_pages(Some(PAGE_SIZE)).await {
            // The continue token expired before the last page, and would on a retry too. A streamed list needs no token.
            Err(kube::Error::Api(status)) if status.code == 410 => {}
            listed => return listed,
        }

        tracing::info!(kind = self.shared.kind, "a paginated list expired; streaming it instead");
        match self.stream_list().await {
            // The server lacks the WatchList feature, or its etcd is too old for it. This is client-go's fallback too.
            Err(kube::Error::Api(status)) if matches!(status.code, 400 | 422 | 500) => {
                tracing::info!(kind = self.shared.kind, %status, "failed to stream a list; requesting it whole");
                self.list_pages(None).await
            }
            streamed => streamed,
        }
    }

    /// Lists by a watch's initial events, and replaces the cache only if they are complete.
    async fn stream_list(&self) -> kube::Result<WatchStart> {
        // Without a resourceVersion the objects are as fresh as those of a list.
        let mut events = self.source.watch(&self.watch_parameters().initial_events(), "").await?;
        let mut listing = Listing::default();
        loop {
            match events.try_next().await? {
                Some(WatchEvent::Added(object)) => {
                    self.shared.compare_item(&mut listing, object);
                    self.slice.yield_if_used_up().await;
                }
                Some(WatchEvent::Bookmark(bookmark))
                    if bookmark.metadata.annotations.contains_key(INITIAL_EVENTS_END) =>
                {
                    let version = bookmark.metadata.resource_version;
                    self.shared.replace(listing, parse_revision(Some(&version)));
                    return Ok(WatchStart { version, events: Some(events) });
                }
                Some(WatchEvent::Error(status)) => return Err(kube::Error::Api(status)),
                _ => {
                    let error = std::io::Error::other("a streamed list ended without its bookmark");
                    return Err(kube::Error::ReadEvents(error));
                }
            }
        }
    }

    async fn list_pages(&self, limit: Option<u32>) -> kube::Result<WatchStart> {
        let mut parameters = ListParams { limit, ..ListParams::default() };
        parameters.label_selector.clone_from(&self.selection.labels);
        parameters.field_selector = self.selection.fields.as_ref().map(FieldSelector::to_string);

        let mut listing = Listing::default();
        loop {
            let page = self.source.list(&parameters).await?;
            for item in page.items {
                self.shared.compare_item(&mut listing, item);
                self.slice.yield_if_used_up().await;
            }

            match page.metadata.continue_.filter(|token| !token.is_empty()) {
                Some(token) => parameters.continue_token = Some(token),
                None => {
                    let version = page.metadata.resource_version.unwrap_or_default();
                    self.shared.replace(listing, parse_revision(Some(&version)));
                    return Ok(WatchStart { version, events: None });
                }
            }
        }
    }

    fn watch_parameters(&self) -> WatchParams {
        let mut parameters = WatchParams::default().timeout(WATCH_TIMEOUT_SECONDS);
        parameters.label_selector.clone_from(&self.selection.labels);
        parameters.field_selector = self.selection.fields.as_ref().map(FieldSelector::to_string);
        parameters
    }

    /// Follows an open watch or else a new one from `version`, and advances `version`.
    async fn watch(&self, version: &mut String, open: Option<Events>) -> WatchEnd {
        let mut events = match open {
            Some(events) => events,
            None => match self.source.watch(&self.watch_parameters(), version).await {
                Ok(events) => events,
                Err(error) => return watch_end(error),
            },
        };

        loop {
            let event = match events.try_next().await {
                Ok(Some(event)) => event,
                Ok(None) => return WatchEnd::Ended,
                Err(error) => return watch_end(error),
            };
            match event {
                WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                    self.apply_update(object, version)
                }
                WatchEvent::Deleted(object) => self.apply_deletion(object, version),
                WatchEvent::Bookmark(bookmark) => {
                    let revision = advance_version(version, Some(&bookmark.metadata.resource_version));
                    self.shared.advance_revision(revision);
                }
                WatchEvent::Error(status) => return watch_end(kube::Error::Api(status)),
            }
        }
    }

    fn apply_update(&self, received: Received, version: &mut String) {
        match received {
            Ok(stored) => {
                let object = stored.get();
                let revision = advance_version(version, object.object_meta().resource_version.as_deref());
                self.shared.apply(&object.key(), Some(stored), revision);
            }
            Err(undecodable) => {
                self.shared.record_undecodable(&undecodable);
                let revision = advance_version(version, undecodable.resource_version.as_deref());
                self.shared.advance_revision(revision);
            }
        }
    }

    fn apply_deletion(&self, received: Received, version: &mut String) {
        let (key, last_version) = match received {
            Ok(stored) => (stored.get().key(), stored.get().object_meta().resource_version.clone()),
            Err(undecodable) => (undecodable.key, undecodable.resource_version),
        };
        let revision = advance_version(version, last_version.as_deref());
        self.shared.apply(&key, None, revision);
    }
}

/// Advances the version to watch from, and returns it as a number.
fn advance_version(version: &mut String, to: Option<&str>) -> u64 {
    if let Some(to) = to.filter(|to| !to.is_empty()) {
        to.clone_into(version);
    }
    parse_revision(Some(version))
}

fn watch_end(error: kube::Error) -> WatchEnd {
    match &error {
        kube::Error::Api(status) if status.code == 410 => WatchEnd::Expired,
        _ => WatchEnd::Failed(error),
    }
}
