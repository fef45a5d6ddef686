//! The keys of changed objects. Informers add them on their own tasks, and the event loop takes them between cycles.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_client::ObjectKey;
use api_client::api::Object;
use api_client::informer::{Change, Informer};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::dra::bind as dra;
use crate::volumes::bind as volumes;

/// The keys of objects that changed since the last cycle. Bounded by the number of objects.
#[derive(Default)]
pub(super) struct DirtyKeys {
    keys: Mutex<Keys>,
    pub changed: Notify,
}

#[derive(Default)]
pub(super) struct Keys {
    pub nodes: BTreeSet<String>,
    pub namespaces: BTreeSet<String>,
    pub budgets: BTreeSet<ObjectKey>,
    pub services: BTreeSet<ObjectKey>,
    pub pods: BTreeSet<ObjectKey>,
    pub storage: BTreeSet<volumes::ChangedObject>,
    pub dra: BTreeSet<dra::ChangedObject>,
}

impl DirtyKeys {
    pub(super) fn mark(&self, add: impl FnOnce(&mut Keys)) {
        add(&mut self.keys.lock());
        self.changed.notify_one();
    }

    pub(super) fn mark_pod(&self, pod: ObjectKey) {
        self.mark(|keys| {
            keys.pods.insert(pod);
        });
    }

    pub(super) fn take(&self) -> Keys {
        std::mem::take(&mut *self.keys.lock())
    }
}

pub(super) fn mark_changed<K: Object>(
    dirty: &Arc<DirtyKeys>,
    objects: &Informer<K>,
    insert_key: fn(&mut Keys, ObjectKey) -> bool,
) {
    let dirty = dirty.clone();
    objects.on_change(move |change: Change<'_, K>| {
        let key = ObjectKey::of(&**change.latest());
        dirty.mark(|keys| {
            insert_key(keys, key);
        });
    });
}
