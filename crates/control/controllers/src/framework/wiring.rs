//! Wires a controller: the event handlers that queue its keys, and the informers that must sync before its workers
//! start.

use std::fmt::Display;
use std::future::Future;

use api_client::api::Object;
use api_client::controller::{self, Next};
use api_client::informer::{Change, Informer};
use api_client::workqueue::{QueueKey, WorkQueue};
use api_client::{Context, ObjectKey};
use futures::future::{BoxFuture, FutureExt, join_all};
use instrumentation::Component;
use small_code::SpawnBoxed;

use crate::framework::controller_ref;
use crate::framework::indices::{BySelector, SelectorOf};
use crate::framework::resources::Resources;

/// A cache that must sync before the first reconcile.
pub(crate) trait Cache {
    /// Waits until it has synced.
    fn wait_for_sync(&self) -> BoxFuture<'static, ()>;
}

impl<K: Object> Cache for Informer<K> {
    fn wait_for_sync(&self) -> BoxFuture<'static, ()> {
        let informer = self.clone();
        async move { informer.synced().await }.boxed()
    }
}

/// Only discovery is awaited: a kind that cannot be listed must not hold up the controllers of other kinds.
impl Cache for Resources {
    fn wait_for_sync(&self) -> BoxFuture<'static, ()> {
        let resources = self.clone();
        async move { resources.wait_for_discovery().await }.boxed()
    }
}

/// The `reconcile` argument of [`run`] that calls this method of the controller with a reference to the key.
macro_rules! call {
    ($method:ident) => {
        |controller, key| async move { controller.$method(&key).await }
    };
}
pub(crate) use call;

/// Upstream's names of the workqueues that are not named after their controller here.
const QUEUE_NAMES: [(&str, &str); 18] = [
    ("bootstrap-signer", "bootstrap_signer_queue"),
    ("claim-protection", "pvcprotection"),
    ("class-protection", "vacprotection"),
    ("clusterrole-aggregation", "ClusterRoleAggregator"),
    ("endpoints", "endpoint"),
    ("endpointslice", "endpoint_slice"),
    ("endpointslice-mirroring", "endpoint_slice_mirroring"),
    ("garbage-collector", "garbage_collector_attempt_to_delete"),
    ("node-lifecycle", "node_lifecycle_controller"),
    ("replicationcontroller", "replicationmanager"),
    ("resource-quota", "resourcequota_primary"),
    ("resourceclaim", "resource_claim"),
    ("root-ca", "root_ca_cert_publisher"),
    ("service-account", "serviceaccount"),
    ("service-account-token", "serviceaccount_tokens_secret"),
    ("taint-eviction", "noexec_taint_pod"),
    ("ttl-after-finished", "ttl_jobs_to_delete"),
    ("volume-protection", "pvprotection"),
];

/// The `name` of a controller's workqueue in metrics.
fn queue_name(controller: &str) -> String {
    match QUEUE_NAMES.iter().find(|(own, _)| *own == controller) {
        Some((_, upstream)) => (*upstream).to_owned(),
        None => controller.replace('-', "_"),
    }
}

/// A workqueue and the workers that drain it.
pub(crate) struct Workers<T> {
    /// The controller's name in logs. The queue's name in metrics is derived from it.
    pub name: &'static str,
    pub queue: WorkQueue<T>,
    /// The number of concurrent reconciles.
    pub count: usize,
}

/// Runs a controller's workers from when the caches have synced until shutdown.
pub(crate) fn run<C, T, F, E>(
    context: &Context,
    workers: Workers<T>,
    caches: &[&dyn Cache],
    controller: C,
    reconcile: impl Fn(C, T) -> F + Send + Sync + 'static,
) where
    C: Clone + Send + Sync + 'static,
    T: QueueKey + Display + Send + Sync + 'static,
    F: Future<Output = Result<Next, E>> + Send + 'static,
    E: Into<anyhow::Error>,
{
    let Workers { name, queue, count } = workers;
    queue.report_as(Component::ControllerManager, &queue_name(name));

    let caches_synced = join_all(caches.iter().map(|cache| cache.wait_for_sync()));
    let tasks = context.tasks.clone();
    let shutdown = context.shutdown.clone();
    let work: BoxFuture<'static, ()> = Box::pin(async move {
        if shutdown.run_until_cancelled(caches_synced).await.is_some() {
            let work = move |key| reconcile(controller.clone(), key);
            controller::run(&tasks, shutdown, name, queue, count, work);
        }
    });
    context.tasks.spawn_boxed(work);
}

/// Keeps a deadline of a reconcile that is about to fail: the backoff of its error may be far longer.
pub(crate) fn keep_deadline(queue: &WorkQueue<ObjectKey>, key: &ObjectKey, next: Next) {
    if let Next::After(delay) = next {
        queue.add_after(key.clone(), delay);
    }
}

pub(crate) fn enqueue_on_change<K: Object>(queue: &WorkQueue<ObjectKey>, objects: &Informer<K>) {
    let keys = queue.clone();
    objects.on_change(move |change: Change<'_, K>| keys.add(ObjectKey::of(&**change.latest())));
}

/// Queues the controller, of kind `O`, of a changed dependent; for an orphan, every owner that might adopt it.
pub(crate) fn enqueue_owners<O, D>(
    queue: &WorkQueue<ObjectKey>,
    owners: &Informer<O>,
    dependents: &Informer<D>,
    selector_of: SelectorOf<O>,
) where
    O: Object + kube::Resource<DynamicType = ()>,
    D: Object,
{
    enqueue_owners_if(queue, owners, dependents, selector_of, |_, _| true);
}

/// As [`enqueue_owners`]. An update that keeps the dependent's UID, labels and owners counts only if `matters` says so.
pub(crate) fn enqueue_owners_if<O, D>(
    queue: &WorkQueue<ObjectKey>,
    owners: &Informer<O>,
    dependents: &Informer<D>,
    selector_of: SelectorOf<O>,
    matters: fn(&D, &D) -> bool,
) where
    O: Object + kube::Resource<DynamicType = ()>,
    D: Object,
{
    let keys = queue.clone();
    let adopters = BySelector::add_to(owners, selector_of);
    dependents.on_change(move |change: Change<'_, D>| {
        // The old state counts only if it may have had another owner.
        let old = match (change.old, change.new) {
            (Some(old), Some(new)) if controller_ref::same_for_ownership(old.meta(), new.meta()) => {
                if !matters(old, new) {
                    return;
                }
                None
            }
            (old, _) => old,
        };

        for dependent in [old, change.new].into_iter().flatten() {
            let meta = dependent.meta();
            match controller_ref::controller_of(meta) {
                Some(owner) if owner.kind == O::kind(&()) => {
                    keys.add(ObjectKey::new(meta.namespace.clone().unwrap_or_default(), owner.name.clone()));
                }
                None if change.new.is_some() => adopters.each_selecting(meta, |owner| keys.add(owner)),
                Some(_) | None => {}
            }
        }
    });
}
