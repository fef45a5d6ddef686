//! The in-memory MVCC index: every key's versions since the compacted revision, and the event history.
//!
//! It does no I/O and no locking. Only durable transactions are applied to it.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use crate::api::{Batch, Event, Item, Op};
use crate::error::StoreError;
use crate::packed::{BaseId, BaseLedger, Packed, Packer};
use crate::retention::Retention;
use crate::revision::Revision;
use crate::versions::Versions;

/// The memory of an event besides its key and value.
const EVENT_OVERHEAD: u64 = 160;
/// The limits on history are granted again for each so many keys. A paginated list fails if its revision is compacted before
/// its last page, and both its duration and the rate of heartbeats grow with the cluster.
const KEYS_PER_HISTORY_LIMIT: u64 = 500_000;

/// An entry of the event history.
#[derive(Debug)]
struct Change {
    revision: Revision,
    key: Arc<str>,
    /// Shared with the key's versions, so that a watch need not look it up; `None` for a deletion.
    value: Option<Packed>,
    /// An upper bound of its memory, in bytes.
    weight: u64,
}

/// The size of the current state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) keys: u64,
    /// The bytes of the keys and their values.
    pub(crate) bytes: u64,
    /// How many of the keys have a delta in memory, and their part of `bytes`.
    pub(crate) shared_keys: u64,
    pub(crate) shared_bytes: u64,
    /// The bytes of the bases of those deltas.
    pub(crate) base_bytes: u64,
}

impl Usage {
    /// The usage of one key.
    pub(crate) fn of(key: &str, value: &Packed) -> Usage {
        Usage::of_size((key.len() + value.size()) as u64, value.as_whole().is_none())
    }

    pub(crate) fn of_size(bytes: u64, is_shared: bool) -> Usage {
        let shared_keys = u64::from(is_shared);
        Usage { keys: 1, bytes, shared_keys, shared_bytes: shared_keys * bytes, base_bytes: 0 }
    }

    /// Accounts for the change of one key.
    pub(crate) fn replace(&mut self, old: Usage, new: Usage) {
        self.keys = self.keys + new.keys - old.keys;
        self.bytes = self.bytes + new.bytes - old.bytes;
        self.shared_keys = self.shared_keys + new.shared_keys - old.shared_keys;
        self.shared_bytes = self.shared_bytes + new.shared_bytes - old.shared_bytes;
    }
}

/// The items of a snapshot, which are packed as they are read.
#[derive(Default)]
pub(crate) struct IndexBuilder {
    keys: Vec<(Arc<str>, Versions)>,
    usage: Usage,
    bases: BaseLedger,
    packer: Packer,
}

impl IndexBuilder {
    pub(crate) fn add(&mut self, item: Item) {
        let value = self.packer.pack(&item.key, item.value, None);
        let mut versions = Versions::default();
        self.usage.replace(Usage::default(), Usage::of(&item.key, &value));
        self.bases.add(&value);
        versions.push(item.mod_revision, Some(value));
        self.keys.push((item.key, versions));
    }

    /// Keys in order make a densely packed tree.
    pub(crate) fn into_index(self, revision: Revision) -> Index {
        let IndexBuilder { keys, usage, bases, packer } = self;
        Index { keys: keys.into_iter().collect(), usage, bases, packer, ..Index::new(revision) }
    }
}

/// The multi-version state.
#[derive(Debug)]
pub(crate) struct Index {
    keys: BTreeMap<Arc<str>, Versions>,
    /// In revision order. Reaches back to `compacted`, or further while garbage collection is deferred.
    history: VecDeque<Change>,
    history_bytes: u64,
    usage: Usage,
    bases: BaseLedger,
    packer: Packer,
    revision: Revision,
    compacted: Revision,
}

/// The part of a list page that one scan returns.
#[derive(Debug, Default)]
pub(crate) struct Page {
    pub(crate) items: Vec<Item>,
    /// The number of keys scanned, which bounds how long a reader holds the lock.
    pub(crate) visited: usize,
    /// Where to continue; `None` at the end of the prefix.
    pub(crate) next: Option<Arc<str>>,
}

impl Index {
    pub(crate) fn new(revision: Revision) -> Index {
        Index {
            keys: BTreeMap::new(),
            history: VecDeque::new(),
            history_bytes: 0,
            usage: Usage::default(),
            bases: BaseLedger::default(),
            packer: Packer::default(),
            revision,
            compacted: revision,
        }
    }

    pub(crate) fn revision(&self) -> Revision {
        self.revision
    }

    pub(crate) fn usage(&self) -> Usage {
        Usage { base_bytes: self.bases.bytes(), ..self.usage }
    }

    /// Whether a key's value is a delta against a base that other keys use too.
    pub(crate) fn shares_base(&self, key: &str) -> bool {
        let base = self.keys.get(key).and_then(Versions::current).and_then(BaseId::of);
        base.is_some_and(|base| self.bases.has_several_users(&base))
    }

    pub(crate) fn compacted(&self) -> Revision {
        self.compacted
    }

    pub(crate) fn get(&self, key: &str) -> Option<Item> {
        let (key, versions) = self.keys.get_key_value(key)?;
        item_at(key, versions, self.revision)
    }

    /// A key's value at a revision, without expanding it.
    pub(crate) fn packed(&self, key: &str, at: Revision) -> Option<Packed> {
        // Callers ask for what a watch has just delivered, and most transactions have one event.
        if let Some(behind) = self.revision.checked_sub(at)
            && let Ok(behind) = usize::try_from(behind)
            && let Some(event) = self.history.iter().nth_back(behind)
            && event.revision == at
            && *event.key == *key
        {
            return event.value.clone();
        }

        let (value, _) = self.keys.get(key)?.at(at)?;
        Some(value.clone())
    }

    /// All current keys and values.
    pub(crate) fn entries(&self) -> Vec<(Arc<str>, Packed)> {
        self.keys
            .iter()
            .filter_map(|(key, versions)| Some((key.clone(), versions.current()?.clone())))
            .collect()
    }

    /// Applies a transaction at the next revision. Its operations must be effective and have distinct keys.
    pub(crate) fn apply(&mut self, ops: Vec<Op>) {
        self.revision += 1;
        for op in ops {
            let (key, value) = match op {
                Op::Put(key, value) => (key, Some(value)),
                Op::Delete(key) => (key, None),
            };
            self.apply_one(key, value);
        }
    }

    fn apply_one(&mut self, key: Arc<str>, value: Option<Bytes>) {
        let entry = self.keys.entry(key);
        // One allocation of a key serves the index and all events.
        let key = Arc::clone(entry.key());
        let versions = entry.or_default();
        let value = value.map(|value| self.packer.pack(&key, value, versions.current()));

        let usage = |value: Option<&Packed>| value.map(|value| Usage::of(&key, value)).unwrap_or_default();
        self.usage.replace(usage(versions.current()), usage(value.as_ref()));
        if let Some(value) = &value {
            self.bases.add(value);
        }
        if let Some(old_base) = versions.current().and_then(BaseId::of) {
            self.bases.remove(&old_base);
        }

        let weight = EVENT_OVERHEAD + (key.len() + value.as_ref().map_or(0, Packed::footprint)) as u64;
        versions.push(self.revision, value.clone());
        self.history.push_back(Change { revision: self.revision, key, value, weight });
        self.history_bytes += weight;
    }

    /// Whether the state at this revision can be read, and everything after it be watched.
    pub(crate) fn check_readable(&self, revision: Revision) -> Result<(), StoreError> {
        if revision < self.compacted {
            return Err(StoreError::Compacted { requested: revision, oldest: self.compacted });
        }
        if revision > self.revision {
            return Err(StoreError::Future { requested: revision, current: self.revision });
        }
        Ok(())
    }

    /// Items under the prefix after a key, as of a readable revision: at most `limit` items from `max_scanned` keys.
    pub(crate) fn page(
        &self,
        prefix: &str,
        after: Option<&str>,
        at: Revision,
        limit: usize,
        max_scanned: usize,
    ) -> Page {
        let begin = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };

        let mut page = Page::default();
        let mut last: Option<&Arc<str>> = None;
        for (key, versions) in self.keys.range::<str, _>((begin, Bound::Unbounded)) {
            if !key.starts_with(prefix) {
                return page;
            }
            if page.items.len() == limit || page.visited == max_scanned {
                page.next = last.cloned();
                return page;
            }

            page.visited += 1;
            page.items.extend(item_at(key, versions, at));
            last = Some(key);
        }
        page
    }

    /// Like [`page`](Index::page), but only counts, and without a limit of items.
    pub(crate) fn count(
        &self,
        prefix: &str,
        after: &str,
        at: Revision,
        max_scanned: usize,
    ) -> (u64, Option<Arc<str>>) {
        let mut count = 0;
        let mut last = None;
        let range = self.keys.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        for (visited, (key, versions)) in range.enumerate() {
            if !key.starts_with(prefix) {
                return (count, None);
            }
            if visited == max_scanned {
                return (count, last);
            }

            count += u64::from(versions.at(at).is_some());
            last = Some(Arc::clone(key));
        }
        (count, None)
    }

    /// The transactions after a readable revision, whole ones, looking at about `max_scanned` events.
    pub(crate) fn events(&self, prefix: &str, after: Revision, max_scanned: usize) -> Batch {
        let begin = self.history.partition_point(|event| event.revision <= after);
        let mut batch = Batch { events: Vec::new(), revision: after };
        for (visited, event) in self.history.range(begin..).enumerate() {
            // A watch resumes by revision, so a batch must not end inside a transaction.
            if visited >= max_scanned && event.revision != batch.revision {
                return batch;
            }

            batch.revision = event.revision;
            if event.key.starts_with(prefix) {
                let value = event.value.as_ref().map(Packed::bytes);
                batch.events.push(Event { revision: event.revision, key: Arc::clone(&event.key), value });
            }
        }
        batch
    }

    /// Compacts and frees the history that exceeds the limits on its size. All watches have read up to `read`.
    pub(crate) fn trim(&mut self, retention: &Retention, read: Revision) {
        // Beyond a reserve for lists and new watches, events that every watch has read are of no use.
        let wanted = retention.min_events.max(usize::try_from(self.usage.keys / 2).unwrap_or(usize::MAX));
        let spare = self.history.len().saturating_sub(wanted);
        if spare > 0 {
            self.compact(self.history[spare - 1].revision.min(read));
        }

        // The hard limits hold even if a slow watch loses its place.
        let scale = 1 + self.usage.keys / KEYS_PER_HISTORY_LIMIT;
        let max_events = retention.max_events.saturating_mul(scale as usize);
        let max_bytes = retention.max_bytes.saturating_mul(scale);
        if let Some(excess) = self.revision_within_limits(max_events, max_bytes) {
            self.compact(excess);
        }

        self.collect_garbage();
    }

    /// The revision to compact at in order to stay within both limits.
    fn revision_within_limits(&self, max_events: usize, max_bytes: u64) -> Option<Revision> {
        let mut events = self.history.len();
        let mut bytes = self.history_bytes;
        let mut until = None;
        for event in &self.history {
            if events <= max_events && bytes <= max_bytes {
                break;
            }
            events -= 1;
            bytes -= event.weight;
            until = Some(event.revision);
        }
        until
    }

    /// Makes revisions before this one, which must not be in the future, unreadable.
    pub(crate) fn compact(&mut self, revision: Revision) {
        debug_assert!(revision <= self.revision, "compacted into the future");
        self.compacted = self.compacted.max(revision);
    }

    /// Frees what compaction made unreachable, in time proportional to the compacted events.
    fn collect_garbage(&mut self) {
        while self.history.front().is_some_and(|event| event.revision <= self.compacted) {
            if let Some(event) = self.history.pop_front() {
                self.history_bytes -= event.weight;
                self.forget_before(&event);
            }
        }

        // Otherwise one burst of writes would keep its memory for good.
        if self.history.capacity() > 4096 && self.history.len() < self.history.capacity() / 4 {
            self.history.shrink_to(self.history.len() * 2);
        }
    }

    /// Drops the versions that became unreachable when this event was compacted.
    fn forget_before(&mut self, event: &Change) {
        let Some(versions) = self.keys.get_mut(&event.key) else { return };
        versions.forget_before(event.revision);
        if versions.count() == 0 {
            self.keys.remove(&event.key);
        }
    }
}

fn item_at(key: &Arc<str>, versions: &Versions, at: Revision) -> Option<Item> {
    let (value, mod_revision) = versions.at(at)?;
    Some(Item { key: Arc::clone(key), value: value.bytes(), mod_revision })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str, value: &str) -> Op {
        Op::Put(key.into(), Bytes::copy_from_slice(value.as_bytes()))
    }

    /// Revisions 2 to 6.
    fn sample() -> Index {
        let mut index = Index::new(crate::revision::FIRST_REVISION);
        index.apply(vec![put("/a/1", "one")]);
        index.apply(vec![put("/a/2", "two"), put("/b/1", "other")]);
        index.apply(vec![put("/a/1", "uno")]);
        index.apply(vec![Op::Delete("/a/2".into())]);
        index.apply(vec![put("/a/2", "due")]);
        index
    }

    fn state(index: &Index, at: Revision) -> Vec<String> {
        let page = index.page("/a/", None, at, usize::MAX, usize::MAX);
        let text = |item: &Item| format!("{}={}@{}", item.key, item.value.escape_ascii(), item.mod_revision);
        page.items.iter().map(text).collect()
    }

    #[test]
    fn a_very_large_store_keeps_more_history() {
        let retention = Retention { max_events: 1, ..Retention::default() };
        for (further_keys, compacted) in [(0, 5), (2 * KEYS_PER_HISTORY_LIMIT, 3)] {
            let mut index = sample();
            index.usage.keys += further_keys;
            index.trim(&retention, Revision::MAX);
            assert_eq!(index.compacted(), compacted);
        }
    }

    #[test]
    fn each_revision_has_its_state() {
        let index = sample();
        assert_eq!(state(&index, 1), [""; 0]);
        assert_eq!(state(&index, 3), ["/a/1=one@2", "/a/2=two@3"]);
        assert_eq!(state(&index, 4), ["/a/1=uno@4", "/a/2=two@3"]);
        assert_eq!(state(&index, 5), ["/a/1=uno@4"]);
        assert_eq!(state(&index, 6), ["/a/1=uno@4", "/a/2=due@6"]);
    }

    #[test]
    fn compaction_changes_no_state_that_can_be_read_and_frees_the_rest() {
        for compacted in 1..=6 {
            let mut index = sample();
            let before: Vec<_> = (compacted..=6).map(|at| state(&index, at)).collect();
            index.compact(compacted);
            index.collect_garbage();
            let after: Vec<_> = (compacted..=6).map(|at| state(&index, at)).collect();
            assert_eq!(before, after, "compacted at {compacted}");
            assert!(index.check_readable(compacted - 1).is_err() && index.check_readable(compacted).is_ok());
            assert!(index.history.iter().all(|event| event.revision > compacted));
        }
        let mut index = sample();
        index.apply(vec![Op::Delete("/a/1".into())]);
        index.compact(7);
        index.collect_garbage();
        assert!(!index.keys.contains_key("/a/1"), "a removed key is gone");
        assert!(index.keys.values().all(|versions| versions.count() == 1));
        assert_eq!(index.history_bytes, 0);
    }

    #[test]
    fn events_are_whole_transactions() {
        let index = sample();
        let batch = index.events("/", 1, 2);
        assert_eq!((batch.events.len(), batch.revision), (3, 3), "a transaction is not split");
        let batch = index.events("/a/2", 3, usize::MAX);
        let kinds: Vec<_> = batch.events.iter().map(|event| (event.revision, event.value.clone())).collect();
        assert_eq!(kinds, [(5, None), (6, Some("due".into()))]);
        assert_eq!(
            index.events("/b/", 3, 1),
            Batch { events: vec![], revision: 4 },
            "progress without events"
        );
    }

    #[test]
    fn packed_values_are_those_of_their_revision() {
        let index = sample();
        for (key, at) in
            ["/a/1", "/a/2", "/b/1", "/c"].iter().flat_map(|key| (1..=7).map(move |at| (key, at)))
        {
            let listed = index.page(key, None, at, 1, usize::MAX).items.pop().map(|item| item.value);
            assert_eq!(index.packed(key, at).map(|packed| packed.bytes()), listed, "{key} at {at}");
        }
    }

    #[test]
    fn pages_stop_at_limits_and_continue() {
        let index = sample();
        let page = index.page("/a/", None, 6, 1, usize::MAX);
        assert_eq!(page.items.len(), 1);
        let rest = index.page("/a/", page.next.as_deref(), 6, 9, usize::MAX);
        assert_eq!((rest.items.len(), rest.next), (1, None));
        assert_eq!(index.count("/a/", "/a/1", 6, usize::MAX), (1, None));
        assert_eq!(index.count("/", "/a/1", 6, 1), (1, Some("/a/2".into())));
    }

    #[test]
    fn a_small_store_keeps_little_history_unless_a_watch_needs_it() {
        let mut index = sample();
        let retention = Retention { min_events: 2, ..Retention::manual() };
        index.trim(&retention, 2);
        assert_eq!(index.compacted(), 2);
        index.trim(&retention, Revision::MAX);
        assert_eq!((index.compacted(), index.history.len()), (4, 2));
        (0..20).for_each(|key| index.apply(vec![put(&format!("/c/{key}"), "")]));
        index.trim(&retention, Revision::MAX);
        assert_eq!(index.history.len(), 11, "half as many events as keys");
    }

    #[test]
    fn usage_follows_the_current_values() {
        let mut index = Index::new(1);
        let key = |number: u32| Arc::<str>::from(format!("/registry/pods/a/app-{number}"));
        let value = |number| crate::packed::tests::replica(1, number);
        for number in [1, 2, 3, 2] {
            index.apply(vec![Op::Put(key(number), value(number))]);
        }
        let each = (key(1).len() + value(1).len()) as u64;
        assert_eq!(
            index.usage(),
            Usage {
                keys: 3,
                bytes: 3 * each,
                shared_keys: 2,
                shared_bytes: 2 * each,
                base_bytes: value(1).len() as u64
            }
        );
        index.apply(vec![Op::Delete(key(1)), Op::Delete(key(2))]);
        index.trim(&Retention { max_events: 0, ..Retention::manual() }, 0);
        assert_eq!(index.get(&key(3)).map(|item| item.value), Some(value(3)), "its base has been deleted");
        index.apply(vec![Op::Delete(key(3))]);
        assert_eq!(index.usage(), Usage::default());
    }

    #[test]
    fn history_beyond_the_limits_is_compacted() {
        let index = sample();
        assert_eq!(index.revision_within_limits(6, u64::MAX), None);
        assert_eq!(index.revision_within_limits(5, u64::MAX), Some(2));
        assert_eq!(index.revision_within_limits(0, u64::MAX), Some(6));
        assert_eq!(index.revision_within_limits(usize::MAX, 0), Some(6));
    }
}
