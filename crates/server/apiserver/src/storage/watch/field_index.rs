//! Indexes objects by their selectable fields and labels, so that a selector such as `spec.nodeName=x` or `app=y` costs
//! time in proportion to its result.
//!
//! An index is built on first use, and dropped once maintaining it unused has cost more than a rebuild.

#![expect(clippy::mutable_key_type, reason = "entries are ordered by their keys, which never change")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_machinery::resource::Resource;

use super::object::{CachedObject, Entry};

/// The number of changes that an unused index survives at least.
const MIN_UNUSED_CHANGES: usize = 1024;
/// The most labels of one resource that are indexed at a time. Selectors of other labels scan their namespace.
const MAX_LABEL_INDEXES: usize = 8;

/// The field or label that an index covers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Attribute {
    /// The selectable field at this position.
    Field(usize),
    /// The label with this key.
    Label(Box<str>),
}

impl Attribute {
    fn is_label(&self) -> bool {
        matches!(self, Attribute::Label(_))
    }

    fn value_of<'a>(&self, resource: &Resource, object: &'a CachedObject) -> Option<&'a str> {
        match self {
            Attribute::Field(position) => object.selector_index(resource).field(*position),
            Attribute::Label(key) => object.selector_index(resource).label(key),
        }
    }
}

/// The indexes of one resource.
#[derive(Debug, Default)]
pub(super) struct FieldIndices(BTreeMap<Attribute, FieldIndex>);

#[derive(Debug, Default)]
struct FieldIndex {
    by_value: BTreeMap<Box<str>, BTreeSet<Entry>>,
    /// Changes since the index was last used.
    changes_since_use: usize,
}

impl FieldIndices {
    /// Builds or keeps the index of an attribute over `all`, and counts the objects with this value. `None` if there are
    /// too many indexes.
    pub(super) fn prepare(
        &mut self,
        resource: &Resource,
        all: &BTreeSet<Entry>,
        attribute: &Attribute,
        value: &str,
    ) -> Option<usize> {
        if !self.0.contains_key(attribute) {
            let label_indexes = self.0.keys().filter(|indexed| indexed.is_label()).count();
            if attribute.is_label() && label_indexes >= MAX_LABEL_INDEXES {
                return None;
            }

            let mut index = FieldIndex::default();
            for entry in all {
                index.insert(attribute.value_of(resource, &entry.0), &entry.0);
            }
            self.0.insert(attribute.clone(), index);
        }

        self.0.get_mut(attribute)?.changes_since_use = 0;
        Some(self.find(attribute, value).map_or(0, BTreeSet::len))
    }

    /// The objects with this value in a prepared index.
    pub(super) fn find(&self, attribute: &Attribute, value: &str) -> Option<&BTreeSet<Entry>> {
        self.0.get(attribute)?.by_value.get(value)
    }

    /// Records that an object changed from `previous` to `current`. `total` is the number of objects of the resource.
    pub(super) fn update(
        &mut self,
        resource: &Resource,
        total: usize,
        previous: Option<&Arc<CachedObject>>,
        current: Option<&Arc<CachedObject>>,
    ) {
        let max_unused_changes = MIN_UNUSED_CHANGES.max(2 * total);
        self.0.retain(|attribute, index| {
            index.changes_since_use += 1;
            if index.changes_since_use > max_unused_changes {
                return false;
            }

            let value = current.and_then(|current| attribute.value_of(resource, current));
            if let Some(previous) = previous
                && let Some(old_value) = attribute.value_of(resource, previous)
                && Some(old_value) != value
            {
                index.remove(old_value, previous);
            }
            if let Some(current) = current {
                index.insert(value, current);
            }
            true
        });
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

impl FieldIndex {
    /// Adds an object, or replaces the one with its key.
    fn insert(&mut self, value: Option<&str>, object: &Arc<CachedObject>) {
        let Some(value) = value else { return };
        let entry = Entry(object.clone());
        match self.by_value.get_mut(value) {
            Some(entries) => {
                entries.replace(entry);
            }
            None => {
                self.by_value.insert(value.into(), BTreeSet::from([entry]));
            }
        }
    }

    fn remove(&mut self, value: &str, object: &CachedObject) {
        let Some(entries) = self.by_value.get_mut(value) else { return };
        entries.remove(&*object.key);
        if entries.is_empty() {
            self.by_value.remove(value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unused_index_is_dropped() {
        let resource =
            crate::storage::catalog::Catalog::built_in().find("", "v1", "pods").expect("pods").clone();
        let pod = |node: &str, revision| {
            let text =
                format!(r#"{{"metadata":{{"name":"p","namespace":"n"}},"spec":{{"nodeName":"{node}"}}}}"#);
            Arc::new(CachedObject::new("n/p", text.into(), revision))
        };
        let at =
            resource.selectable.iter().position(|field| field.field == "spec.nodeName").expect("a field");
        let mut indices = FieldIndices::default();
        let first = pod("a", 1);
        let all = BTreeSet::from([Entry(first.clone())]);
        let found = |indices: &mut FieldIndices, node: &str| {
            indices.prepare(&resource, &all, &Attribute::Field(at), node).expect("fields are always indexed")
        };
        assert_eq!((found(&mut indices, "a"), found(&mut indices, "b")), (1, 0));
        let second = pod("b", 2);
        indices.update(&resource, 1, Some(&first), Some(&second));
        assert_eq!((found(&mut indices, "a"), found(&mut indices, "b")), (0, 1));
        for _ in 0..MIN_UNUSED_CHANGES {
            indices.update(&resource, 1, Some(&second), Some(&second));
        }
        assert_eq!(indices.0.len(), 1);
        indices.update(&resource, 1, Some(&second), None);
        assert_eq!(indices.0.len(), 0);
    }
}
