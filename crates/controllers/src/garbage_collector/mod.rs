//! The garbage collector: deletes dependents before their owner (foreground) or after it (background), or orphans them.
//!
//! Reads only the metadata of all kinds. Deletes objects, and removes owner references and its own two finalizers.
//! Triggered by changes of an object, its owners or its dependents. An owner counts as deleted only after a live read
//! by name and UID, so a stale cache can delay a deletion but not cause one.

mod act;
mod graph;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use component::events::Recorder;
use component::informer::Change;
use component::workqueue::WorkQueue;
use component::{Context, ObjectKey};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::any_kind::AnyObject;
use crate::resources::{Item, Resources, WatchedKind};
use crate::wiring;
use graph::Graph;

/// The number of concurrent reconciles.
const WORKERS: usize = 8;

#[derive(Clone)]
struct Collector {
    client: kube::Client,
    resources: Resources,
    graph: Arc<Mutex<Graph>>,
    queue: WorkQueue<Item>,
    recorder: Recorder,
    /// Owners that are verified to be gone. A uid is never used again, so they stay gone.
    absent: Arc<Mutex<BTreeSet<(Item, String)>>>,
}

/// Starts the collector on all present and future kinds of `resources`, once the present ones have synced.
pub fn start(context: &Context, resources: &Resources) {
    let collector = Collector {
        client: context.client.clone(),
        resources: resources.clone(),
        graph: Arc::default(),
        queue: WorkQueue::new(),
        recorder: Recorder::new(context, "garbage-collector-controller", None),
        absent: Arc::default(),
    };
    let listener = collector.clone();
    resources.on_kind(move |followed| listener.listen(followed));
    let queue = collector.queue.clone();
    wiring::run(
        context,
        ("garbage-collector", queue, WORKERS),
        &[resources],
        collector,
        wiring::call!(reconcile),
    );
}

/// Whether an update changes nothing that the collector reads, as most do.
fn same_for_collection(old: &ObjectMeta, new: &ObjectMeta) -> bool {
    (&old.uid, &old.owner_references, &old.finalizers) == (&new.uid, &new.owner_references, &new.finalizers)
        && old.deletion_timestamp.is_some() == new.deletion_timestamp.is_some()
}

impl Collector {
    fn graph(&self) -> MutexGuard<'_, Graph> {
        self.graph.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn listen(&self, followed: &Arc<WatchedKind>) {
        let (collector, kind) = (self.clone(), followed.name.clone());
        followed.objects.on_change(Box::new(move |change| collector.changed(&kind, &change)));
    }

    /// Updates the graph and queues the affected objects.
    fn changed(&self, kind: &Arc<str>, change: &Change<'_, dyn AnyObject>) {
        let old = change.old.map(|object| object.metadata());
        if old.zip(change.new).is_some_and(|(old, new)| same_for_collection(old, new.metadata())) {
            return;
        }
        let item = Item { kind: kind.clone(), key: change.latest().key() };
        let woken = self.graph().change(&item, old, change.new.map(|object| object.metadata()));
        if woken.owners {
            for reference in old.into_iter().flat_map(plan::owners) {
                if let Some(owner) = self.owner_item(reference, &item.key.namespace) {
                    self.queue.add(owner);
                }
            }
        }
        for dependent in woken.dependents {
            self.queue.add(dependent);
        }
        if woken.itself {
            self.queue.add(item);
        }
    }

    /// The key of an owner; `None` if the reference cannot be resolved.
    fn owner_item(&self, reference: &OwnerReference, namespace: &str) -> Option<Item> {
        let followed = self.resources.of_kind(&reference.api_version, &reference.kind)?;
        let namespace = if followed.kind.namespaced { namespace } else { "" };
        Some(Item { kind: followed.name.clone(), key: ObjectKey::new(namespace, &reference.name) })
    }
}
