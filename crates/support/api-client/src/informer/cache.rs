//! An informer's store: objects by key, and indices that are updated in the same step, so a revision that was seen is
//! visible in every index. The informer does the locking and calls the handlers.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use offload::{Mutex, MutexGuard};
use small_code::StableSort;

use crate::ObjectKey;
use crate::objects::packing::Stored;
use crate::objects::untyped::Untyped;

/// The current revision of an object. The indices share it, so an update changes only those whose values differ.
struct Slot(Mutex<Arc<Stored>>);

impl Slot {
    fn current(&self) -> MutexGuard<'_, Arc<Stored>> {
        self.0.lock()
    }
}

/// One allocation of a key serves the cache and all its indices.
type Objects = BTreeMap<Arc<ObjectKey>, Arc<Slot>>;
pub(crate) type IndexFunction = Box<dyn Fn(&dyn Untyped) -> Vec<String> + Send + Sync>;

/// One index: objects by their index values.
struct IndexEntries {
    values: IndexFunction,
    /// Only looked up, never iterated.
    objects: HashMap<Box<str>, Objects>,
}

impl IndexEntries {
    fn update(
        &mut self,
        key: &Arc<ObjectKey>,
        slot: &Arc<Slot>,
        old: Option<&dyn Untyped>,
        new: Option<&dyn Untyped>,
    ) {
        let old_values = old.map(&self.values).unwrap_or_default();
        let mut new_values = new.map(&self.values).unwrap_or_default();
        if old_values == new_values {
            return;
        }

        new_values.stable_sort();
        for value in old_values.iter().filter(|value| new_values.binary_search(value).is_err()) {
            let Some(objects) = self.objects.get_mut(value.as_str()) else { continue };
            objects.remove(key);
            if objects.is_empty() {
                self.objects.remove(value.as_str());
            }
        }

        for value in new_values {
            self.objects.entry(value.into()).or_default().insert(key.clone(), slot.clone());
        }
    }
}

#[derive(Default)]
pub(crate) struct Cache {
    /// Only looked up, never iterated. Searching a tree of a large cluster's keys misses the CPU's cache at every comparison.
    objects: HashMap<Arc<ObjectKey>, Arc<Slot>>,
    ordered: Objects,
    indices: Vec<IndexEntries>,
}

impl Cache {
    pub(crate) fn get(&self, key: &ObjectKey) -> Option<Arc<Stored>> {
        self.objects.get(key).map(|slot| slot.current().clone())
    }

    /// The objects from a key on, while `within` holds.
    pub(crate) fn range(&self, from: ObjectKey, within: impl Fn(&ObjectKey) -> bool) -> Vec<Arc<Stored>> {
        let objects = self.ordered.range::<ObjectKey, _>(from..).take_while(|(key, _)| within(key));
        objects.map(|(_, slot)| slot.current().clone()).collect()
    }

    pub(crate) fn keys(&self) -> impl ExactSizeIterator<Item = &ObjectKey> {
        self.ordered.keys().map(|key| &**key)
    }

    /// Inserts or replaces an object, and returns its previous state.
    pub(crate) fn insert(&mut self, key: &ObjectKey, stored: Arc<Stored>) -> Option<Arc<dyn Untyped>> {
        let new = stored.get();
        let (key, slot, old) = match self.objects.get_key_value(key) {
            Some((key, slot)) => {
                let old = std::mem::replace(&mut *slot.current(), stored);
                (key.clone(), slot.clone(), Some(old.get()))
            }
            None => {
                let key = Arc::new(key.clone());
                let slot = Arc::new(Slot(Mutex::new(stored)));
                self.objects.insert(key.clone(), slot.clone());
                self.ordered.insert(key.clone(), slot.clone());
                (key, slot, None)
            }
        };

        for index in &mut self.indices {
            index.update(&key, &slot, old.as_deref(), Some(&*new));
        }
        old
    }

    /// Removes an object, and returns its last state.
    pub(crate) fn remove(&mut self, key: &ObjectKey) -> Option<Arc<dyn Untyped>> {
        let (key, slot) = self.objects.remove_entry(key)?;
        self.ordered.remove(&key);

        let old = slot.current().get();
        for index in &mut self.indices {
            index.update(&key, &slot, Some(&*old), None);
        }
        Some(old)
    }

    /// Adds an index and returns its number.
    pub(crate) fn add_index(&mut self, values: IndexFunction) -> usize {
        let mut entries = IndexEntries { values, objects: HashMap::new() };
        for (key, slot) in &self.ordered {
            let object = slot.current().get();
            entries.update(key, slot, None, Some(&*object));
        }

        self.indices.push(entries);
        self.indices.len() - 1
    }

    pub(crate) fn indexed(&self, index: usize, value: &str) -> Vec<Arc<Stored>> {
        let Some(objects) = self.indices[index].objects.get(value) else { return Vec::new() };
        objects.values().map(|slot| slot.current().clone()).collect()
    }

    pub(crate) fn count(&self, index: usize, value: &str) -> usize {
        self.indices[index].objects.get(value).map_or(0, BTreeMap::len)
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;

    use super::*;

    /// An object whose finalizers are its index values.
    fn stored(version: &str, values: &[&str]) -> Arc<Stored> {
        let mut object = ConfigMap::default();
        object.metadata.resource_version = Some(version.to_owned());
        object.metadata.finalizers = Some(values.iter().map(|value| (*value).to_owned()).collect());
        Arc::new(Stored::new(Arc::new(object)))
    }

    fn found(cache: &Cache, index: usize, value: &str) -> Vec<String> {
        let objects = cache.indexed(index, value);
        objects.iter().filter_map(|stored| stored.get().object_meta().resource_version.clone()).collect()
    }

    #[test]
    fn an_index_follows_adds_updates_and_deletes() {
        let mut cache = Cache::default();
        let a = ObjectKey::new("x", "a");
        let b = ObjectKey::new("x", "b");
        cache.insert(&b, stored("b1", &["n1"]));
        let index =
            cache.add_index(Box::new(|object| object.object_meta().finalizers.clone().unwrap_or_default()));
        assert_eq!(found(&cache, index, "n1"), ["b1"], "what was there before the index");
        cache.insert(&a, stored("a1", &["n1", "n2"]));
        assert_eq!(found(&cache, index, "n1"), ["a1", "b1"], "in the order of keys");
        cache.insert(&a, stored("a2", &["n1", "n2"]));
        assert_eq!(found(&cache, index, "n2"), ["a2"], "an update with the same values");
        cache.insert(&a, stored("a3", &["n2"]));
        assert_eq!((cache.count(index, "n1"), found(&cache, index, "n2")), (1, vec!["a3".to_owned()]));
        cache.remove(&a);
        cache.remove(&b);
        assert!(cache.indices[index].objects.is_empty(), "nothing is left behind");
    }
}
