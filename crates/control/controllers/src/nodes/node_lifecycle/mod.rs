//! The node lifecycle controller: marks and taints nodes without heartbeats, and later evicts their pods.
//!
//! Reads Nodes, their Leases and pods. Writes node conditions and taints and the `Ready` condition of pods, and deletes
//! pods that do not tolerate a `NoExecute` taint. There are two workqueues, for nodes (`health`) and pods
//! (`eviction`), driven by changes and deadlines rather than polling.
//!
//! The cloud controller deletes nodes, and pod GC the pods of deleted nodes.

mod eviction;
mod health;
mod plan;
mod policy;
mod reconnection;
#[cfg(test)]
mod tests;
mod zones;

use std::sync::Arc;
use std::time::Duration;

use api_client::informer::Change;
use api_client::workqueue::WorkQueue;
use api_client::{Context, ObjectKey};
use k8s_openapi::api::core::v1::Node;
use pod_rules::partial::PartialPod;
use pod_rules::status::{is_deleting, is_ready, node_name};
use pod_rules::taints::tolerations;
use small_code::SpawnBoxed;

use crate::framework::informers::Informers;
use crate::framework::wiring::{self, Cache, Workers};
use eviction::Evictor;
use health::Monitor;

pub use policy::Policy;

/// The number of concurrent reconciles per workqueue.
const WORKERS: usize = 4;
/// Upstream's monitor period. Until a failed write is repeated, a dead node gets traffic, or a healthy one stays tainted.
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// Starts the node lifecycle controller.
pub fn start(context: &Context, informers: &Informers, policy: &Policy) {
    let queue: WorkQueue<String> = WorkQueue::with_max_backoff(MAX_BACKOFF);
    let monitor = Monitor::new(context, informers, &queue, policy);
    register_monitor_handlers(informers, &monitor, &queue);
    let pauses = monitor.clone().watch_for_pauses();
    context.tasks.spawn_boxed(context.shutdown.clone().run_until_cancelled_owned(pauses));

    let caches: [&dyn Cache; 3] = [&informers.nodes, &informers.node_leases, &informers.pods];
    let workers = Workers { name: "node-lifecycle", queue, count: WORKERS };
    wiring::run(context, workers, &caches, monitor, wiring::call!(reconcile));
}

/// Starts the taint eviction controller.
pub fn start_taint_eviction(context: &Context, informers: &Informers) {
    let queue: WorkQueue<ObjectKey> = WorkQueue::new();
    register_evictor_handlers(informers, &queue);

    let evictor = Evictor::new(context, informers);
    let caches: [&dyn Cache; 2] = [&informers.nodes, &informers.pods];
    let workers = Workers { name: "taint-eviction", queue, count: WORKERS };
    wiring::run(context, workers, &caches, evictor, wiring::call!(reconcile));
}

fn register_monitor_handlers(informers: &Informers, monitor: &Monitor, queue: &WorkQueue<String>) {
    let keys = queue.clone();
    let observer = monitor.clone();
    informers.nodes.on_change(move |change: Change<'_, Node>| {
        let name = ObjectKey::of(&**change.latest()).name;
        observer.observe_node(&name, change.new.map(|node| &**node));
        observer.report_membership(&change);
        keys.add(name);
    });

    let keys = queue.clone();
    let observer = monitor.clone();
    informers.node_leases.on_change(move |change| {
        let name = ObjectKey::of(&**change.latest()).name;
        // A renewal only moves the node's deadline, which is noticed when it is reached. The first Lease queues the
        // node.
        observer.observe_lease(&name, change.new.map(|lease| &**lease));
        if change.old.is_none() {
            keys.add(name);
        }
    });

    let keys = queue.clone();
    let nodes = informers.nodes.clone();
    informers.pods.on_change(move |change: Change<'_, PartialPod>| {
        let Some(pod) = change.new else { return };
        if !is_ready(pod) || change.old.is_some_and(is_ready) {
            return;
        }

        // The pod has just become Ready, perhaps on an unreachable node.
        if let Some(node) = nodes.get(&ObjectKey::new("", node_name(pod)))
            && plan::is_stale_ready(pod, &node)
        {
            keys.add(node_name(pod).to_owned());
        }
    });
}

fn register_evictor_handlers(informers: &Informers, queue: &WorkQueue<ObjectKey>) {
    let keys = queue.clone();
    let pods_by_node = informers.pods_by_node.clone();
    informers.nodes.on_change(move |change: Change<'_, Node>| {
        let evicting =
            |node: Option<&Arc<Node>>| node.map(|node| plan::no_execute_taints(node)).unwrap_or_default();
        if evicting(change.old) != evicting(change.new) {
            for pod in pods_by_node.get(&ObjectKey::of(&**change.latest()).name) {
                keys.add(ObjectKey::of(&*pod));
            }
        }
    });

    let keys = queue.clone();
    let nodes = informers.nodes.clone();
    informers.pods.on_change(move |change: Change<'_, PartialPod>| {
        // A later change of the node's taints queues its pods.
        let is_tainted = |pod: &Arc<PartialPod>| {
            nodes
                .get(&ObjectKey::new("", node_name(pod)))
                .is_some_and(|node| !plan::no_execute_taints(&node).is_empty())
        };

        if change.old.and_then(eviction_inputs) != change.new.and_then(eviction_inputs)
            && [change.old, change.new].into_iter().flatten().any(is_tainted)
        {
            keys.add(ObjectKey::of(&**change.latest()));
        }
    });
}

/// The parts of a scheduled pod that decide about its eviction.
fn eviction_inputs(pod: &Arc<PartialPod>) -> Option<impl PartialEq> {
    let node = node_name(pod);
    if node.is_empty() {
        return None;
    }
    Some((&pod.metadata.uid, node, is_deleting(pod), tolerations(pod)))
}
