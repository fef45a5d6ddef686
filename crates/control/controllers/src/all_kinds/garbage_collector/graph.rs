//! The dependency graph: for each owner UID, seen or not, the objects that reference it. Everything else stays in the
//! informers. Pure.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::core::ObjectMeta;
use small_code::CollectBTree;

use super::plan::{is_waiting, owners, propagation};
use crate::framework::resources::Item;

/// The reverse of all owner references.
#[derive(Debug, Default)]
pub struct Graph {
    dependents: BTreeMap<String, BTreeSet<Item>>,
    /// The UIDs in `dependents` whose deletion was observed.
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

fn uid(object: &ObjectMeta) -> &str {
    object.uid.as_deref().unwrap_or_default()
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
        mut old: Option<&ObjectMeta>,
        new: Option<&ObjectMeta>,
    ) -> Affected {
        if old.map(owners) != new.map(owners) {
            self.relink(item, old.map(owners).unwrap_or_default(), new.map(owners).unwrap_or_default());
        }

        // Another object under the old name also means that the old one was deleted.
        let mut affected = Affected::default();
        if let Some(deleted) = old
            && new.map(uid) != Some(uid(deleted))
        {
            affected = self.record_deletion(deleted);
            old = None;
        }
        let Some(new) = new else { return affected };

        let is_deleting = new.deletion_timestamp.is_some();
        if let Some(old) = old {
            affected.itself = owners(old) != owners(new)
                || old.deletion_timestamp.is_some() != is_deleting
                || propagation(old) != propagation(new);
            affected.owners = affected.itself && !owners(old).is_empty();
        } else {
            affected.itself = !owners(new).is_empty() || (is_deleting && propagation(new).is_some());
        }

        if is_waiting(new) && !old.is_some_and(is_waiting) {
            affected.dependents.extend(self.dependents(uid(new)));
        }
        affected
    }

    fn record_deletion(&mut self, object: &ObjectMeta) -> Affected {
        let dependents = self.dependents(uid(object));
        if !dependents.is_empty() {
            self.deleted.insert(uid(object).to_owned());
        }
        Affected { itself: false, dependents, owners: !owners(object).is_empty() }
    }

    fn relink(&mut self, item: &Item, old_owners: &[OwnerReference], new_owners: &[OwnerReference]) {
        // An owner that stays is not unlinked, which would forget that it was seen deleted.
        let staying: BTreeSet<&str> = new_owners.iter().map(|owner| &*owner.uid).collect_btree();
        for owner in old_owners.iter().filter(|owner| !staying.contains(&*owner.uid)) {
            self.unlink(&owner.uid, item);
        }

        for owner in new_owners {
            self.dependents.entry(owner.uid.clone()).or_default().insert(item.clone());
        }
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
