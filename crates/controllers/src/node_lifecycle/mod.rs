//! The node lifecycle controller: marks and taints nodes without heartbeats, and later evicts their pods.
//!
//! Reads Nodes, their Leases and pods. Writes node conditions and taints and the `Ready` condition of pods, and deletes
//! pods that do not tolerate a `NoExecute` taint. There are two workqueues, for nodes ([`health`]) and pods
//! ([`eviction`]), driven by changes and deadlines rather than polling.
//!
//! The cloud controller deletes nodes, and pod GC the pods of deleted nodes.

mod eviction;
mod health;
mod plan;
mod policy;
#[cfg(test)]
mod tests;
mod zones;

use std::sync::Arc;

use component::informer::Change;
use component::workqueue::WorkQueue;
use component::{Context, ObjectKey};
use k8s_openapi::api::core::v1::Node;
use pod_rules::partial::PartialPod;
use pod_rules::status::{is_deleting, is_ready, node_name};
use pod_rules::taints::tolerations;

use crate::informers::Informers;
use crate::wiring::{self, Cache};
use eviction::Evictor;
use health::Monitor;

pub use policy::Policy;

/// The number of concurrent reconciles per workqueue.
const WORKERS: usize = 4;

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers, policy: &Policy) {
    let nodes: WorkQueue<String> = WorkQueue::new();
    let pods: WorkQueue<ObjectKey> = WorkQueue::new();
    let monitor = Monitor::new(context, informers, &nodes, policy);
    let evictor = Evictor::new(context, informers);
    follow_nodes(informers, &monitor, &nodes, &pods);
    follow_leases(informers, &monitor, &nodes);
    follow_pods(informers, &nodes, &pods);

    let caches: [&dyn Cache; 3] = [&informers.nodes, &informers.node_leases, &informers.pods];
    wiring::run(context, ("node-lifecycle", nodes, WORKERS), &caches, monitor, wiring::call!(reconcile));
    if policy.evicts {
        wiring::run(context, ("taint-eviction", pods, WORKERS), &caches, evictor, wiring::call!(reconcile));
    } else {
        let discard =
            |(), _| std::future::ready(Ok::<_, std::convert::Infallible>(component::controller::Next::Done));
        wiring::run(context, ("taint-eviction", pods, 1), &caches, (), discard);
    }
}

fn follow_nodes(
    informers: &Informers,
    monitor: &Monitor,
    nodes: &WorkQueue<String>,
    pods: &WorkQueue<ObjectKey>,
) {
    let (monitor, by_node) = (monitor.clone(), informers.pods_by_node.clone());
    let (nodes, pods) = (nodes.clone(), pods.clone());
    informers.nodes.on_change(move |change: Change<'_, Node>| {
        let name = ObjectKey::of(&**change.latest()).name;
        monitor.see_node(&name, change.new.map(|node| &**node));
        let evicting = |node: Option<&Arc<Node>>| node.map(|node| plan::evicting(node)).unwrap_or_default();
        if evicting(change.old) != evicting(change.new) {
            for pod in by_node.get(&name) {
                pods.add(ObjectKey::of(&*pod));
            }
        }
        nodes.add(name);
    });
}

fn follow_leases(informers: &Informers, monitor: &Monitor, nodes: &WorkQueue<String>) {
    let (monitor, nodes) = (monitor.clone(), nodes.clone());
    informers.node_leases.on_change(move |change| {
        let name = ObjectKey::of(&**change.latest()).name;
        // A renewal only moves the node's deadline, which is noticed when it is reached. The first Lease queues the
        // node.
        monitor.see_lease(&name, change.new.map(|lease| &**lease));
        if change.old.is_none() {
            nodes.add(name);
        }
    });
}

fn follow_pods(informers: &Informers, nodes: &WorkQueue<String>, pods: &WorkQueue<ObjectKey>) {
    let (nodes, pods, known) = (nodes.clone(), pods.clone(), informers.nodes.clone());
    informers.pods.on_change(move |change: Change<'_, PartialPod>| {
        fn concerns(pod: &Arc<PartialPod>) -> Option<impl PartialEq> {
            let node = Some(node_name(pod)).filter(|node| !node.is_empty())?;
            Some((&pod.metadata.uid, node, is_deleting(pod), tolerations(pod)))
        }
        // A later change of the node queues it and, if its taints change, its pods.
        let node = |pod: &Arc<PartialPod>| known.get(&ObjectKey::new("", node_name(pod)));
        let is_tainted =
            |pod: &Arc<PartialPod>| node(pod).is_some_and(|node| !plan::evicting(&node).is_empty());
        if change.old.and_then(concerns) != change.new.and_then(concerns)
            && [change.old, change.new].into_iter().flatten().any(is_tainted)
        {
            pods.add(ObjectKey::of(&**change.latest()));
        }
        // The pod may be Ready on a NotReady node.
        if let Some(pod) = change.new.filter(|pod| is_ready(pod) && !change.old.is_some_and(is_ready))
            && node(pod).is_some_and(|node| !plan::is_ready(&node))
        {
            nodes.add(node_name(pod).to_owned());
        }
    });
}
