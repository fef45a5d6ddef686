//! The cache of one resource: current objects, recent history, and a ring buffer for each watched interest.
//!
//! An event goes only to the rings that may want it, so its cost is independent of uninterested watchers. Rings are
//! bounded; a watcher that falls behind its ring continues in the history, and behind that it must relist.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::resource::Resource;
use offload::{Mutex, MutexGuard};
use small_code::{CollectBTree, StableSort};
use tokio::sync::watch;
use tokio::time::Instant;

use super::field_index::{Attribute, FieldIndices};
use super::object::{CachedObject, Entry};
use super::retention::Retention;
use super::ring::{Capacity, Event, MIN_EVENTS, Ring};
use super::selection::{Interest, Selection};

/// A label selector scans up to this many objects. Only above that is an index worth its cost.
const MAX_SCANNED_OBJECTS: usize = 256;
/// The watchers of a ring that has fewer never wait for a batch.
const MIN_BATCHING_WATCHERS: u32 = 500;
/// How long a batch is gathered for each watcher of the ring: several times what a send to it costs.
const BATCH_DELAY_PER_WATCHER: Duration = Duration::from_micros(400);
const MAX_BATCH_DELAY: Duration = Duration::from_secs(2);
/// A batch is complete after so many events, well before even the smallest ring drops one.
const BATCH_EVENTS: u64 = MIN_EVENTS as u64 / 2;

/// The first objects of a list.
#[derive(Debug)]
pub struct Listing {
    /// In key order.
    pub objects: Vec<Arc<CachedObject>>,
    /// How many more are selected.
    pub remaining: usize,
    /// A revision of which this is the state.
    pub revision: u64,
}

/// The requested revision is older than the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooOld {
    /// The requested revision.
    pub requested: u64,
    /// The oldest one that can be watched from.
    pub oldest: u64,
}

#[derive(Debug)]
struct Channel {
    ring: Ring,
    wake: watch::Sender<u64>,
    /// Like `wake`, but only for the last event of each batch.
    batch_complete: watch::Sender<u64>,
    watchers: usize,
    /// The subscribers that have unread events.
    lagging_watchers: usize,
}

impl Channel {
    /// A subscriber has caught up. Events that all have read are dropped: otherwise per-node rings would keep every
    /// state of every pod.
    fn caught_up(&mut self) {
        self.lagging_watchers -= 1;
        if self.lagging_watchers == 0 {
            self.ring.clear();
        }
    }
}

#[derive(Debug, Default)]
struct Inner {
    objects: BTreeSet<Entry>,
    /// Their stored size.
    bytes: usize,
    /// Those of `objects` that the store could not read.
    unreadable: BTreeSet<Entry>,
    indexes: FieldIndices,
    history: Ring,
    /// Watching is possible from this revision on: the history holds every later event.
    oldest: u64,
    /// The newest change to this resource.
    changed: u64,
    /// Whether the cache was closed.
    ended: bool,
    channels: BTreeMap<Interest, Channel>,
}

/// The cache of one resource.
#[derive(Debug)]
pub struct ResourceCache {
    resource: Arc<Resource>,
    retention: Arc<Retention>,
    inner: Mutex<Inner>,
}

impl ResourceCache {
    /// An empty cache.
    pub fn new(resource: Arc<Resource>, retention: Arc<Retention>) -> ResourceCache {
        ResourceCache { resource, retention, inner: Mutex::default() }
    }

    /// The catalog entry that this cache is of.
    pub fn resource(&self) -> &Arc<Resource> {
        &self.resource
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// The current state of an object.
    pub fn get(&self, key: &str) -> Option<Arc<CachedObject>> {
        self.lock().objects.get(key).map(|entry| entry.0.clone())
    }

    /// The number of objects, and the average size in bytes of the first and last few.
    pub fn count_and_typical_size(&self) -> (usize, usize) {
        let inner = self.lock();
        let sample = inner.objects.iter().take(4).chain(inner.objects.iter().rev().take(4));
        let bytes: usize = sample.map(|entry| entry.0.size()).sum();
        (inner.objects.len(), bytes / (2 * inner.objects.len().clamp(1, 4)))
    }

    /// The revision of the newest change.
    pub fn changed_at(&self) -> u64 {
        self.lock().changed
    }

    /// The keys of the changes after a revision, oldest first; `None` if the history does not reach back to it.
    pub fn changed_keys(&self, after: u64) -> Option<Vec<Box<str>>> {
        let inner = self.lock();
        if after < inner.oldest {
            return None;
        }

        let start = inner.history.events.partition_point(|event| event.revision <= after);
        Some(inner.history.events.range(start..).map(|event| event.object.key.clone()).collect())
    }

    /// How many objects there are.
    pub fn object_count(&self) -> usize {
        self.lock().objects.len()
    }

    /// How many objects the store could not read.
    pub fn unreadable_count(&self) -> usize {
        self.lock().unreadable.len()
    }

    /// The mean stored size of an object.
    pub fn mean_bytes(&self) -> usize {
        let inner = self.lock();
        inner.bytes / inner.objects.len().max(1)
    }

    /// Shrinks the history to its capacity once a burst of events is no longer recent.
    pub(super) fn expire_history(&self) {
        self.lock().expire_history(Instant::now());
    }

    /// Shortens the history to `bytes`. Watches that start before what is left must relist.
    pub(super) fn trim_history(&self, bytes: usize) {
        let mut inner = self.lock();
        inner.oldest = inner.history.trim(bytes).unwrap_or(inner.oldest);
    }

    /// Drops unread events beyond `bytes` for each interest. Watchers that miss some depend on the history.
    pub(super) fn trim_channels(&self, bytes: usize) {
        for channel in self.lock().channels.values_mut() {
            channel.ring.trim(bytes);
        }
    }

    /// The revision before which nothing can be watched.
    pub fn oldest_revision(&self) -> u64 {
        self.lock().oldest
    }

    /// The selected objects in key order.
    pub fn list(&self, selection: &Selection) -> Vec<Arc<CachedObject>> {
        self.list_up_to(selection, usize::MAX).objects
    }

    /// Like [`ResourceCache::list`], for the first `limit` objects.
    pub fn list_up_to(&self, selection: &Selection, limit: usize) -> Listing {
        let mut inner = self.lock();
        let revision = inner.changed;
        // Selectors are evaluated outside the lock, so with one the limit can only be applied afterwards.
        let max_count = if selection.is_filtered() { usize::MAX } else { limit };
        let (found, omitted) = inner.candidates(&self.resource, selection, max_count);
        drop(inner);

        let mut objects = self.filter(selection, found);
        let remaining = omitted + objects.len().saturating_sub(limit);
        objects.truncate(limit);
        Listing { objects, remaining, revision }
    }

    fn filter(&self, selection: &Selection, mut objects: Vec<Arc<CachedObject>>) -> Vec<Arc<CachedObject>> {
        if selection.is_filtered() {
            objects.retain(|object| selection.matches(&self.resource, object));
        }
        objects
    }

    /// Fills an empty cache with what the store listed at `revision`.
    pub(super) fn fill(&self, objects: Vec<Arc<CachedObject>>, revision: u64) {
        let mut inner = self.lock();
        inner.oldest = revision;
        inner.changed = revision;
        inner.indexes.clear();
        inner.bytes = objects.iter().map(|object| object.size()).sum();
        // `collect` fills the nodes of the tree, where inserting in order leaves them half empty.
        inner.objects = objects.into_iter().map(Entry).collect();

        inner.unreadable =
            inner.objects.iter().filter(|entry| entry.0.is_unreadable()).cloned().collect_btree();
        for entry in &inner.unreadable {
            log_unreadable(&self.resource, &entry.0);
        }
    }

    /// Publishes the difference to a listing at `revision`, after the watch on the store was restarted.
    pub(super) fn catch_up_with(&self, mut changed: Vec<Arc<CachedObject>>, revision: u64) {
        let deleted_keys: Vec<String> = {
            let listed: BTreeSet<&str> = changed.iter().map(|object| &*object.key).collect_btree();
            let inner = self.lock();
            let keys = inner.objects.iter().map(|entry| &*entry.0.key);
            keys.filter(|key| !listed.contains(key)).map(str::to_owned).collect()
        };
        changed.retain(|object| self.get(&object.key).is_none_or(|old| old.revision != object.revision));
        // Watchers rely on revisions that never decrease.
        changed.stable_sort_by_key(|object| object.revision);

        // Deletions share one revision. Whoever saw only some of them would take `changed_at` for unchanged and miss the rest.
        let mut inner = self.lock();
        for object in changed {
            self.put_locked(&mut inner, object);
        }
        for key in deleted_keys {
            self.delete_locked(&mut inner, &key, revision);
        }
    }

    /// Closes all subscriptions, because the resource changed or was removed.
    pub(super) fn close(&self) {
        let mut inner = self.lock();
        inner.ended = true;
        for channel in inner.channels.values() {
            channel.wake.send_replace(u64::MAX);
        }
    }

    /// An object was written.
    pub(super) fn put(&self, object: Arc<CachedObject>) {
        self.put_locked(&mut self.lock(), object);
    }

    fn put_locked(&self, inner: &mut Inner, object: Arc<CachedObject>) {
        let previous = inner.objects.replace(Entry(object.clone())).map(|entry| entry.0);
        if let Some(previous) = &previous {
            self.retention.retire(previous);
        }

        let event = inner.next_event(object, previous);
        inner.publish(&self.resource, event);
    }

    /// An object was deleted.
    pub(super) fn delete(&self, key: &str, revision: u64) {
        self.delete_locked(&mut self.lock(), key, revision);
    }

    fn delete_locked(&self, inner: &mut Inner, key: &str, revision: u64) {
        let Some(previous) = inner.objects.take(key).map(|entry| entry.0) else { return };
        self.retention.retire(&previous);

        // A client resumes after the last revision that it saw, so the object must carry that of its
        // deletion.
        let object = Arc::new(previous.at_revision(revision));
        let event = inner.next_event(object, Some(previous));
        inner.publish(&self.resource, Event { deleted: true, ..event });
    }

    /// Starts a cursor for a selection: at `from`, or at the present.
    pub fn subscribe(
        self: &Arc<Self>,
        selection: &Selection,
        from: Option<u64>,
    ) -> Result<Subscription, TooOld> {
        let mut inner = self.lock();
        let interest = inner.interest(&self.resource, selection);
        let missed = match from {
            Some(from) if from < inner.oldest => {
                return Err(TooOld { requested: from, oldest: inner.oldest });
            }
            Some(from) => {
                let start = inner.history.events.partition_point(|event| event.revision <= from);
                inner.history.first + start as u64..inner.history.next_sequence()
            }
            None => 0..0,
        };

        let mut subscription = self.cursor(&mut inner, interest, missed);
        subscription.changed = from.unwrap_or(subscription.changed);
        Ok(subscription)
    }

    /// The selected objects and a cursor that continues exactly after them.
    pub fn list_and_subscribe(
        self: &Arc<Self>,
        selection: &Selection,
    ) -> (Vec<Arc<CachedObject>>, Subscription) {
        let mut inner = self.lock();
        let interest = inner.interest(&self.resource, selection);
        let (found, _) = inner.candidates(&self.resource, selection, usize::MAX);
        let subscription = self.cursor(&mut inner, interest, 0..0);
        drop(inner);
        (self.filter(selection, found), subscription)
    }

    fn cursor(self: &Arc<Self>, inner: &mut Inner, interest: Interest, missed: Range<u64>) -> Subscription {
        let channel = inner.channels.entry(interest.clone()).or_insert_with(|| Channel {
            ring: Ring::default(),
            wake: watch::Sender::new(0),
            batch_complete: watch::Sender::new(0),
            watchers: 0,
            lagging_watchers: 0,
        });
        channel.watchers += 1;

        let next = channel.ring.next_sequence();
        let wake = channel.wake.subscribe();
        Subscription {
            cache: self.clone(),
            interest,
            missed,
            next,
            next_in_history: inner.history.next_sequence(),
            wake,
            caught_up_at: None,
            changed: inner.changed,
        }
    }
}

impl Inner {
    /// A superset of the selection in key order, narrowed by keys and indexes. Objects after the first `max_count` are only
    /// counted.
    fn candidates(
        &mut self,
        resource: &Resource,
        selection: &Selection,
        max_count: usize,
    ) -> (Vec<Arc<CachedObject>>, usize) {
        let interest = selection.interest(resource);
        if let Interest::Object(key) = &interest {
            return (Vec::from_iter(self.objects.get(key.as_str()).map(|entry| entry.0.clone())), 0);
        }

        let namespace = selection.key_range();
        let range = match &namespace {
            Some([from, to]) => (Bound::Included(from.as_str()), Bound::Excluded(to.as_str())),
            None => (Bound::Unbounded, Bound::Unbounded),
        };

        let indexed = match &interest {
            Interest::Field { position, value } => {
                let attribute = Attribute::Field(*position);
                self.indexes
                    .prepare(resource, &self.objects, &attribute, value)
                    .map(|_| (attribute, value.as_str()))
            }
            _ => self.narrowest_label(resource, selection, range),
        };
        let entries = match &indexed {
            Some((attribute, value)) => self.indexes.find(attribute, value),
            None => Some(&self.objects),
        };

        // An unreadable object may have any labels and fields.
        let widened: Option<BTreeSet<Entry>> = if indexed.is_some() && !self.unreadable.is_empty() {
            Some(entries.into_iter().flatten().chain(&self.unreadable).cloned().collect_btree())
        } else {
            None
        };
        let Some(entries) = widened.as_ref().or(entries) else { return (Vec::new(), 0) };

        let mut found = entries.range::<str, _>(range);
        let first: Vec<_> = found.by_ref().take(max_count).map(|entry| entry.0.clone()).collect();
        let omitted = if namespace.is_none() { entries.len() - first.len() } else { found.count() };
        (first, omitted)
    }

    /// The required label that the fewest objects have, if an index of it pays.
    fn narrowest_label<'a>(
        &mut self,
        resource: &Resource,
        selection: &'a Selection,
        range: (Bound<&str>, Bound<&str>),
    ) -> Option<(Attribute, &'a str)> {
        let has_labels = selection.required_labels().next().is_some();
        if !has_labels || self.objects.range::<str, _>(range).nth(MAX_SCANNED_OBJECTS).is_none() {
            return None;
        }

        let counted = selection.required_labels().filter_map(|(key, value)| {
            let attribute = Attribute::Label(key.into());
            Some((self.indexes.prepare(resource, &self.objects, &attribute, value)?, attribute, value))
        });
        counted.min_by_key(|(count, ..)| *count).map(|(_, attribute, value)| (attribute, value))
    }

    /// The ring for a new watcher. Of several required labels, it takes the one that the fewest others watch, since a
    /// label that many selectors have in common is on many objects.
    fn interest(&self, resource: &Resource, selection: &Selection) -> Interest {
        let without_labels = selection.interest(resource);
        if !matches!(without_labels, Interest::All | Interest::Namespace(_)) {
            return without_labels;
        }

        let rings =
            selection.required_labels().map(|(key, value)| Interest::label(&selection.namespace, key, value));
        rings
            .min_by_key(|ring| self.channels.get(ring).map_or(0, |channel| channel.watchers))
            .unwrap_or(without_labels)
    }

    fn capacity(&self) -> Capacity {
        Capacity::of_resource(self.objects.len(), self.bytes)
    }

    fn next_event(&self, object: Arc<CachedObject>, previous: Option<Arc<CachedObject>>) -> Event {
        let sequence = self.history.next_sequence();
        Event {
            revision: object.revision,
            sequence,
            received: Instant::now(),
            object,
            previous,
            deleted: false,
        }
    }

    fn expire_history(&mut self, now: Instant) {
        self.oldest = self.history.expire(self.capacity(), now).unwrap_or(self.oldest);
    }

    fn publish(&mut self, resource: &Resource, event: Event) {
        let current = if event.deleted { None } else { Some(&event.object) };
        self.indexes.update(resource, self.objects.len(), event.previous.as_ref(), current);
        self.changed = event.revision;
        self.bytes += current.map_or(0, |object| object.size());
        self.bytes -= event.previous.as_ref().map_or(0, |previous| previous.size());

        let mut fields_unknown = self.unreadable.remove(&*event.object.key);
        if let Some(object) = current
            && object.is_unreadable()
        {
            log_unreadable(resource, object);
            self.unreadable.insert(Entry(object.clone()));
            fields_unknown = true;
        }

        let event = Arc::new(event);
        self.history.push(event.clone());
        self.expire_history(event.received);

        if self.channels.is_empty() {
            return;
        }
        self.deliver(&Interest::All, &event);
        self.deliver(&Interest::Object(event.object.key.to_string()), &event);
        if resource.namespaced() {
            self.deliver(&Interest::Namespace(event.object.namespace().to_owned()), &event);
        }

        // The old or the new state is unreadable, so the event may concern any field or label.
        if fields_unknown {
            let indexes = self
                .channels
                .keys()
                .filter(|interest| matches!(interest, Interest::Field { .. } | Interest::Label(_)));
            for interest in indexes.cloned().collect::<Vec<_>>() {
                self.deliver(&interest, &event);
            }
            return;
        }

        self.deliver_by_label(resource, "", &event);
        if !event.object.namespace().is_empty() {
            self.deliver_by_label(resource, event.object.namespace(), &event);
        }
        for position in 0..resource.selectable.len() {
            if self.is_field_watched(position) {
                self.deliver_by_field(resource, position, &event);
            }
        }
    }

    /// Whether any ring is for a value of the selectable field at this position.
    fn is_field_watched(&self, position: usize) -> bool {
        let lowest = Interest::Field { position, value: String::new() };
        let next = self.channels.range(lowest..).next();
        matches!(next, Some((Interest::Field { position: watched, .. }, _)) if *watched == position)
    }

    /// An event concerns the labels that its object has, and those that it had. `namespace` is that of the rings.
    fn deliver_by_label(&mut self, resource: &Resource, namespace: &str, event: &Arc<Event>) {
        let prefix = [namespace, "/"].concat();
        let next = self.channels.range(Interest::Label(prefix.clone())..).next();
        if !matches!(next, Some((Interest::Label(label), _)) if label.starts_with(&prefix)) {
            return;
        }

        let current = if event.deleted { None } else { Some(event.object.selector_index(resource)) };
        let before = event.previous.iter().flat_map(|previous| previous.selector_index(resource).labels());
        let removed =
            before.filter(|(key, value)| current.is_none_or(|current| current.label(key) != Some(*value)));
        for (key, value) in removed.chain(current.into_iter().flat_map(|current| current.labels())) {
            self.deliver(&Interest::label(namespace, key, value), event);
        }
    }

    /// An event concerns the value that a field has, and the one that it had.
    fn deliver_by_field(&mut self, resource: &Resource, position: usize, event: &Arc<Event>) {
        let value =
            |object: &CachedObject| object.selector_index(resource).field(position).map(str::to_owned);
        let current = if event.deleted { None } else { value(&event.object) };
        let before = event.previous.as_deref().and_then(value);

        if before != current
            && let Some(before) = before
        {
            self.deliver(&Interest::Field { position, value: before }, event);
        }
        if let Some(current) = current {
            self.deliver(&Interest::Field { position, value: current }, event);
        }
    }

    fn deliver(&mut self, interest: &Interest, event: &Arc<Event>) {
        let capacity = self.capacity().for_unread_events();
        let Some(channel) = self.channels.get_mut(interest) else { return };
        channel.ring.push(event.clone());
        channel.ring.limit(capacity);
        channel.lagging_watchers = channel.watchers;

        let sequence = channel.ring.next_sequence();
        channel.wake.send_replace(sequence);
        if sequence.is_multiple_of(BATCH_EVENTS) {
            channel.batch_complete.send_replace(sequence);
        }
    }
}

fn log_unreadable(resource: &Resource, object: &CachedObject) {
    let error = object.read_error(resource);
    tracing::error!(revision = object.revision, error = error.message(), "isolating an unreadable object");
}

/// The result of reading from a subscription.
#[derive(Debug)]
pub enum NextEvents {
    /// Events, oldest first; empty when there are none yet.
    Events(Vec<Arc<Event>>),
    /// The history has moved past the cursor.
    Lost(TooOld),
    /// There will be no more.
    Ended,
}

/// A cursor into a ring of events.
#[derive(Debug)]
pub struct Subscription {
    cache: Arc<ResourceCache>,
    interest: Interest,
    /// The sequence numbers in the history of the events between the requested revision and the cursor.
    missed: Range<u64>,
    next: u64,
    /// Where the history continues after the events that were taken from the ring.
    next_in_history: u64,
    wake: watch::Receiver<u64>,
    /// When it last took the ring's newest event, unless it has waited since.
    caught_up_at: Option<Instant>,
    changed: u64,
}

impl Subscription {
    /// Up to `max_count` further events of at most `bytes` together, or one that is larger.
    pub fn take(&mut self, max_count: usize, bytes: usize) -> NextEvents {
        let inner = &mut *self.cache.lock();
        let Some(channel) = inner.channels.get_mut(&self.interest) else {
            return NextEvents::Events(Vec::new());
        };

        // Upstream closes a watch that falls behind, and its client resumes from the history. This saves it the request.
        if self.missed.is_empty() && self.next < channel.ring.first {
            self.missed = self.next_in_history..inner.history.next_sequence();
            self.next_in_history = self.missed.end;
            self.next = channel.ring.next_sequence();
            channel.caught_up();
        }

        if !self.missed.is_empty() {
            let max_count =
                max_count.min(usize::try_from(self.missed.end - self.missed.start).unwrap_or(usize::MAX));
            let Some(events) = inner.history.read(self.missed.start, max_count, bytes) else {
                return NextEvents::Lost(TooOld { requested: self.changed, oldest: inner.oldest });
            };

            self.missed.start += events.len() as u64;
            self.changed = events.last().map_or(self.changed, |last| last.revision);
            return NextEvents::Events(events);
        }

        if inner.ended && self.next >= channel.ring.next_sequence() {
            return NextEvents::Ended;
        }

        let events =
            channel.ring.read(self.next, max_count, bytes).expect("the cursor was moved into the ring above");
        self.next += events.len() as u64;
        self.next_in_history = events.last().map_or(inner.history.next_sequence(), |last| last.sequence + 1);
        if let Some(last) = events.last() {
            self.changed = last.revision;
            if self.next == channel.ring.next_sequence() {
                self.caught_up_at = Some(Instant::now());
                channel.caught_up();
            }
        }
        NextEvents::Events(events)
    }

    /// Lets events gather if the ring has very many watchers, as when every node watches all EndpointSlices. A send costs much the
    /// same for one event as for several, and a round of sends for each event would leave no time for anything else.
    async fn wait_for_batch(&self, last_sent: Instant) {
        let (watchers, mut batch_complete) = {
            let inner = self.cache.lock();
            let Some(channel) = inner.channels.get(&self.interest) else { return };
            let watchers = u32::try_from(channel.watchers).unwrap_or(u32::MAX);
            if watchers < MIN_BATCHING_WATCHERS {
                return;
            }
            (watchers, channel.batch_complete.subscribe())
        };

        let delay = BATCH_DELAY_PER_WATCHER.saturating_mul(watchers).min(MAX_BATCH_DELAY);
        tokio::select! {
            biased;
            _ = batch_complete.wait_for(|sequence| *sequence > self.next) => {}
            () = tokio::time::sleep_until(last_sent + delay) => {}
        }
    }

    /// Waits until `take` may find something. An event that follows a quiet time is never delayed.
    pub async fn wait(&mut self) {
        if let Some(last_sent) = self.caught_up_at.take() {
            self.wait_for_batch(last_sent).await;
        }

        // The sender lives in the channel, and the channel lives as long as this cursor.
        if self.wake.wait_for(|next| *next > self.next).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut inner = self.cache.lock();
        let Some(channel) = inner.channels.get_mut(&self.interest) else { return };

        // Otherwise the ring would keep events for a reader that is gone.
        if self.next < channel.ring.next_sequence() {
            channel.caught_up();
        }

        channel.watchers -= 1;
        if channel.watchers == 0 {
            inner.channels.remove(&self.interest);
        }
    }
}

#[cfg(test)]
#[path = "resource_tests.rs"]
mod tests;
