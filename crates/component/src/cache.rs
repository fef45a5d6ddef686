//! An informer's store: objects by key, and indices that are updated in the same step, so a revision that was seen is
//! visible in every index. The informer does the locking and calls the handlers.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use crate::ObjectKey;
use crate::packing::{Packer, Stored};

/// One allocation of a key serves the cache and all its indices.
type Objects<K> = BTreeMap<Arc<ObjectKey>, Arc<Stored<K>>>;
pub(crate) type Values<K> = Box<dyn Fn(&K) -> Vec<String> + Send + Sync>;

/// One index: objects by their index values.
struct Entries<K: ?Sized> {
    values: Values<K>,
    objects: BTreeMap<String, Objects<K>>,
}

impl<K: ?Sized> Entries<K> {
    fn change(&mut self, key: &Arc<ObjectKey>, old: Option<&K>, new: Option<&Arc<Stored<K>>>) {
        let [before, mut now] = [old, new.map(|new| new.get()).as_deref()]
            .map(|object| object.map(|object| (self.values)(object)).unwrap_or_default());
        now.sort_unstable();
        for value in before.iter().filter(|value| now.binary_search(value).is_err()) {
            let Some(objects) = self.objects.get_mut(value) else { continue };
            objects.remove(key);
            if objects.is_empty() {
                self.objects.remove(value);
            }
        }
        let Some(new) = new else { return };
        for value in now {
            self.objects.entry(value).or_default().insert(key.clone(), new.clone());
        }
    }
}

pub(crate) struct Cache<K: ?Sized> {
    objects: Objects<K>,
    indices: Vec<Entries<K>>,
    packer: Arc<Packer<K>>,
}

impl<K: ?Sized> Cache<K> {
    pub(crate) fn new(packer: Arc<Packer<K>>) -> Self {
        Self { objects: BTreeMap::new(), indices: Vec::new(), packer }
    }

    /// The objects from a key on, while `within` holds.
    pub(crate) fn range(&self, from: ObjectKey, within: impl Fn(&ObjectKey) -> bool) -> Vec<Arc<K>> {
        let objects = self.objects.range::<ObjectKey, _>(from..).take_while(|(key, _)| within(key));
        objects.map(|(_, held)| self.packer.get_and_keep(held)).collect()
    }

    pub(crate) fn objects(&self) -> &Objects<K> {
        &self.objects
    }

    /// Inserts or removes an object, and returns its previous state.
    pub(crate) fn store(&mut self, key: ObjectKey, new: Option<Arc<K>>) -> Option<Arc<K>> {
        let new = new.map(|object| self.packer.hold(object));
        let entry = self.objects.entry(Arc::new(key));
        let key = entry.key().clone();
        let old = match (entry, new.clone()) {
            (Entry::Occupied(mut known), Some(new)) => Some(known.insert(new).get()),
            (Entry::Occupied(known), None) => Some(known.remove().get()),
            (Entry::Vacant(place), new) => {
                place.insert(new?);
                None
            }
        };
        for index in &mut self.indices {
            index.change(&key, old.as_deref(), new.as_ref());
        }
        old
    }

    /// Adds an index and returns its number.
    pub(crate) fn index(&mut self, values: Values<K>) -> usize {
        let mut entries = Entries { values, objects: BTreeMap::new() };
        for (key, object) in &self.objects {
            entries.change(key, None, Some(object));
        }
        self.indices.push(entries);
        self.indices.len() - 1
    }

    pub(crate) fn indexed(&self, index: usize, value: &str) -> Vec<Arc<K>> {
        let objects = self.indices[index].objects.get(value);
        objects.into_iter().flat_map(BTreeMap::values).map(|held| self.packer.get_and_keep(held)).collect()
    }

    pub(crate) fn count(&self, index: usize, value: &str) -> usize {
        self.indices[index].objects.get(value).map_or(0, BTreeMap::len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(cache: &Cache<Vec<&'static str>>, index: usize, value: &str) -> Vec<Vec<&'static str>> {
        cache.indexed(index, value).iter().map(|object| (**object).clone()).collect()
    }

    #[test]
    fn an_index_follows_adds_updates_and_deletes() {
        let mut cache: Cache<Vec<&'static str>> = Cache::new(Arc::new(Packer::new(None)));
        let (a, b) = (ObjectKey::new("x", "a"), ObjectKey::new("x", "b"));
        cache.store(b.clone(), Some(Arc::new(vec!["n1"])));
        let index = cache.index(Box::new(|words| words.iter().map(|word| (*word).to_owned()).collect()));
        assert_eq!(found(&cache, index, "n1"), [["n1"]], "what was there before the index");
        cache.store(a.clone(), Some(Arc::new(vec!["n1", "n2"])));
        assert_eq!(found(&cache, index, "n1"), [vec!["n1", "n2"], vec!["n1"]], "in the order of keys");
        cache.store(a.clone(), Some(Arc::new(vec!["n2"])));
        assert_eq!((cache.count(index, "n1"), found(&cache, index, "n2")), (1, vec![vec!["n2"]]));
        cache.store(a, None);
        cache.store(b, None);
        assert!(cache.indices[index].objects.is_empty(), "nothing is left behind");
    }
}
