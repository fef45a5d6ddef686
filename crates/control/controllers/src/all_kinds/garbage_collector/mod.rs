//! The garbage collector: deletes dependents before their owner (foreground) or after it (background), or orphans them.
//!
//! Reads only the metadata of all kinds. Deletes objects, and removes owner references and its own two finalizers.
//! Triggered by changes of an object, its owners or its dependents. An owner counts as deleted only after a live read
//! by name and UID, so a stale cache can delay a deletion but not cause one.

mod act;
mod graph;
mod owners;
mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use api_client::events::Recorder;
use api_client::informer::Change;
use api_client::workqueue::WorkQueue;
use api_client::{Context, ObjectKey};
use futures::future::{BoxFuture, FutureExt};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use parking_lot::{Mutex, MutexGuard};

use crate::framework::any_kind::AnyObject;
use crate::framework::resources::{Item, Resources, WatchedKind};
use crate::framework::wiring::{self, Cache, Workers};
use graph::{Affected, Graph};
use owners::AbsentOwners;
pub use plan::is_collected_without;

/// The number of concurrent reconciles.
const WORKERS: usize = 8;
/// How long the collector waits for all kinds before it starts without those that cannot be listed.
const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// Why an object could not be reconciled.
#[derive(Debug, thiserror::Error)]
enum Error {
    /// A request failed.
    #[error(transparent)]
    Api(#[from] kube::Error),
    /// An owner's kind is not served, or not in the version that the reference names.
    #[error("an owner reference names the unknown kind {kind} in {api_version}")]
    UnknownKind { api_version: String, kind: String },
    /// The cache of owners is far behind.
    #[error("the owner {0} exists, but was not observed yet")]
    NotObserved(Item),
}

#[derive(Clone)]
struct Collector {
    client: kube::Client,
    resources: Resources,
    graph: Arc<Mutex<Graph>>,
    queue: WorkQueue<Item>,
    recorder: Recorder,
    absent: Arc<Mutex<AbsentOwners>>,
}

/// The caches of all kinds. An owner must not be finalized before its dependents are known.
struct AllKinds(Resources);

impl Cache for AllKinds {
    fn wait_for_sync(&self) -> BoxFuture<'static, ()> {
        let resources = self.0.clone();
        let sync = async move {
            for kind in resources.wait_for_sync(INITIAL_SYNC_TIMEOUT).await {
                tracing::warn!(%kind, "failed to list a kind in time; collecting garbage without it until it can be listed");
            }
        };
        sync.boxed()
    }
}

/// Starts the collector on all present and future kinds of `resources`.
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
    resources.on_kind_retired(move |stopped, successor| listener.kind_retired(stopped, successor));
    let listener = collector.clone();
    resources.on_kind(move |watched| listener.watch_kind(watched));

    let workers = Workers { name: "garbage-collector", queue: collector.queue.clone(), count: WORKERS };
    wiring::run(context, workers, &[&AllKinds(resources.clone())], collector, wiring::call!(reconcile));
}

/// Whether an update changes nothing that the collector reads, as most do.
fn same_for_collection(old: &ObjectMeta, new: &ObjectMeta) -> bool {
    (&old.uid, &old.owner_references, &old.finalizers) == (&new.uid, &new.owner_references, &new.finalizers)
        && old.deletion_timestamp.is_some() == new.deletion_timestamp.is_some()
}

impl Collector {
    fn graph(&self) -> MutexGuard<'_, Graph> {
        self.graph.lock()
    }

    fn watch_kind(&self, watched: &WatchedKind) {
        let collector = self.clone();
        let kind = watched.name.clone();
        watched.objects.on_change(Box::new(move |change| collector.object_changed(&kind, &change)));
    }

    /// Updates the graph and queues the affected objects.
    fn object_changed(&self, kind: &Arc<str>, change: &Change<'_, dyn AnyObject>) {
        let old = change.old.map(|object| object.metadata());
        let new = change.new.map(|object| object.metadata());
        if old.zip(new).is_some_and(|(old, new)| same_for_collection(old, new)) {
            return;
        }

        let item = Item { kind: kind.clone(), key: change.latest().key() };
        let affected = self.graph().record_change(&item, old, new);
        self.enqueue(item, old, affected);
    }

    /// Catches up with what happened to the objects of a stopped informer.
    fn kind_retired(&self, stopped: &WatchedKind, successor: Option<&WatchedKind>) {
        for object in stopped.objects.list() {
            let item = Item { kind: stopped.name.clone(), key: object.key() };
            let old = object.metadata();

            // The successor is read under the lock, so that its handler cannot apply a newer state in between.
            let mut graph = self.graph();
            let affected = match successor {
                Some(successor) => {
                    let current = successor.objects.get(&item.key);
                    graph.record_change(&item, Some(old), current.as_ref().map(|current| current.metadata()))
                }
                None => graph.forget(&item, old),
            };
            drop(graph);

            // Its owners may have waited for the successor.
            self.enqueue(item, Some(old), Affected { owners: true, ..affected });
        }
    }

    fn enqueue(&self, item: Item, old: Option<&ObjectMeta>, affected: Affected) {
        if affected.owners {
            for reference in old.into_iter().flat_map(plan::owners) {
                if let Some(owner) = self.owner_item(reference, &item.key.namespace) {
                    self.queue.add(owner);
                }
            }
        }
        for dependent in affected.dependents {
            self.queue.add(dependent);
        }
        if affected.itself {
            self.queue.add(item);
        }
    }

    /// The key of an owner; `None` if its kind is not watched.
    fn owner_item(&self, reference: &OwnerReference, namespace: &str) -> Option<Item> {
        let watched = self.resources.of_kind(&reference.api_version, &reference.kind)?;
        let namespace = if watched.kind.namespaced { namespace } else { "" };
        Some(Item { kind: watched.name.clone(), key: ObjectKey::new(namespace, &reference.name) })
    }
}
