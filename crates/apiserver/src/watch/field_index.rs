//! Indexes objects by their selectable fields, so that a selector such as `spec.nodeName=x` costs time in proportion to
//! its result.
//!
//! An index is built on first use, and dropped once maintaining it unused has cost more than a rebuild. Labels are not
//! indexed: a label selector scans its namespace.

#![expect(clippy::mutable_key_type, reason = "entries are ordered by their keys, which never change")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_machinery::resource::Resource;

use super::object::{Cached, Entry};

/// The number of changes that an unused index survives at least.
const MIN_UNUSED_CHANGES: usize = 1024;

/// The indexes of one resource, by the position of their field.
#[derive(Debug, Default)]
pub(super) struct FieldIndices(BTreeMap<usize, FieldIndex>);

#[derive(Debug, Default)]
struct FieldIndex {
    by_value: BTreeMap<Box<str>, BTreeSet<Entry>>,
    /// Changes since the index was last used.
    unasked: usize,
}

impl FieldIndices {
    /// The objects among `all` whose field at position `at` has this value.
    pub(super) fn find(
        &mut self,
        resource: &Resource,
        all: &BTreeSet<Entry>,
        at: usize,
        value: &str,
    ) -> Option<&BTreeSet<Entry>> {
        let index = self.0.entry(at).or_insert_with(|| {
            let mut index = FieldIndex::default();
            for entry in all {
                index.insert(resource, at, &entry.0);
            }
            index
        });
        index.unasked = 0;
        index.by_value.get(value)
    }

    /// One object was `before` and is `now`. `total` is how many there are.
    pub(super) fn change(
        &mut self,
        resource: &Resource,
        total: usize,
        before: Option<&Arc<Cached>>,
        now: Option<&Arc<Cached>>,
    ) {
        let patience = MIN_UNUSED_CHANGES.max(2 * total);
        self.0.retain(|at, index| {
            index.unasked += 1;
            if index.unasked > patience {
                return false;
            }
            if let Some(before) = before {
                index.remove(resource, *at, before);
            }
            if let Some(now) = now {
                index.insert(resource, *at, now);
            }
            true
        });
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

impl FieldIndex {
    fn insert(&mut self, resource: &Resource, at: usize, object: &Arc<Cached>) {
        let Some(value) = object.selected(resource).field(at) else { return };
        let entry = Entry(object.clone());
        match self.by_value.get_mut(value) {
            Some(entries) => drop(entries.insert(entry)),
            None => drop(self.by_value.insert(value.into(), BTreeSet::from([entry]))),
        }
    }

    fn remove(&mut self, resource: &Resource, at: usize, object: &Cached) {
        let Some(value) = object.selected(resource).field(at) else { return };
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
        let resource = crate::catalog::Catalog::built_in().find("", "v1", "pods").expect("pods").clone();
        let pod = |node: &str, revision| {
            let text =
                format!(r#"{{"metadata":{{"name":"p","namespace":"n"}},"spec":{{"nodeName":"{node}"}}}}"#);
            Arc::new(Cached::new("n/p", text.into(), revision))
        };
        let at =
            resource.selectable.iter().position(|field| field.field == "spec.nodeName").expect("a field");
        let mut indices = FieldIndices::default();
        let first = pod("a", 1);
        let all = BTreeSet::from([Entry(first.clone())]);
        let found = |indices: &mut FieldIndices, node: &str| {
            indices.find(&resource, &all, at, node).map_or(0, BTreeSet::len)
        };
        assert_eq!((found(&mut indices, "a"), found(&mut indices, "b")), (1, 0));
        let second = pod("b", 2);
        indices.change(&resource, 1, Some(&first), Some(&second));
        assert_eq!((found(&mut indices, "a"), found(&mut indices, "b")), (0, 1));
        for _ in 0..MIN_UNUSED_CHANGES {
            indices.change(&resource, 1, Some(&second), Some(&second));
        }
        assert_eq!(indices.0.len(), 1);
        indices.change(&resource, 1, Some(&second), None);
        assert_eq!(indices.0.len(), 0);
    }
}
