//! The dependency graph: for each owner UID, seen or not, the objects that reference it. Everything else stays in the
//! informers. Pure.

use std::collections::{BTreeMap, BTreeSet};

use kube::core::ObjectMeta;
use small_code::CollectBTree;

use super::plan::{is_waiting, owners, propagation};
use crate::resources::Item;

/// The reverse of all owner references.
#[derive(Debug, Default)]
pub struct Graph {
    dependents: BTreeMap<String, BTreeSet<Item>>,
    /// Those of the owners whose deletion was observed.
    deleted: BTreeSet<String>,
}

/// The objects to requeue after a change.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Affected {
    /// The changed object.
    pub itself: bool,
    /// The object's current and former dependents.
    pub dependents: Vec<Item>,
    /// Its owners, which may be waiting for its deletion or orphaning.
    pub owners: bool,
}

impl Graph {
    /// The objects that name this owner.
    pub fn dependents(&self, uid: &str) -> Vec<Item> {
        self.dependents.get(uid).into_iter().flatten().cloned().collect()
    }

    /// Whether an owner that still has dependents was seen to be deleted.
    pub fn saw_deleted(&self, uid: &str) -> bool {
        self.deleted.contains(uid)
    }

    /// Records that an object was added, updated or deleted.
    pub fn record_change(
        &mut self,
        item: &Item,
        old: Option<&ObjectMeta>,
        new: Option<&ObjectMeta>,
    ) -> Affected {
        if old.map(owners) != new.map(owners) {
            // An owner that stays is not unlinked, which would forget that it was seen deleted.
            let staying: BTreeSet<&str> =
                new.into_iter().flat_map(owners).map(|owner| &*owner.uid).collect_btree();
            for owner in old.into_iter().flat_map(owners).filter(|owner| !staying.contains(&*owner.uid)) {
                self.unlink(&owner.uid, item);
            }
            for owner in new.into_iter().flat_map(owners) {
                self.dependents.entry(owner.uid.clone()).or_default().insert(item.clone());
            }
        }
        let uid = |meta: &ObjectMeta| meta.uid.clone().unwrap_or_default();
        let mut affected = Affected::default();
        // Another object under the old name: the old one is gone.
        let old = match (old, new) {
            (Some(before), Some(after)) if uid(before) == uid(after) => old,
            (Some(before), _) => {
                affected.owners = !owners(before).is_empty();
                affected.dependents = self.dependents(&uid(before));
                if !affected.dependents.is_empty() {
                    self.deleted.insert(uid(before));
                }
                None
            }
            (None, _) => None,
        };
        let Some(new) = new else { return affected };
        let deleting = |meta: &ObjectMeta| meta.deletion_timestamp.is_some();
        match old {
            None => {
                affected.itself = !owners(new).is_empty() || (deleting(new) && propagation(new).is_some())
            }
            Some(old) => {
                let changed = owners(old) != owners(new)
                    || deleting(old) != deleting(new)
                    || propagation(old) != propagation(new);
                affected.itself = changed;
                affected.owners = changed && !owners(old).is_empty();
            }
        }
        if is_waiting(new) && !old.is_some_and(is_waiting) {
            affected.dependents.extend(self.dependents(&uid(new)));
        }
        affected
    }

    /// Drops an object whose kind is no longer served. It may still exist, so its dependents are not affected.
    pub fn forget(&mut self, item: &Item, object: &ObjectMeta) -> Affected {
        for owner in owners(object) {
            self.unlink(&owner.uid, item);
        }
        Affected { owners: true, ..Affected::default() }
    }

    fn unlink(&mut self, uid: &str, item: &Item) {
        if let Some(items) = self.dependents.get_mut(uid) {
            items.remove(item);
            if items.is_empty() {
                self.dependents.remove(uid);
                self.deleted.remove(uid);
            }
        }
    }
}
