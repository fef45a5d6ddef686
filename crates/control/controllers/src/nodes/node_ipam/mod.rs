//! The node IPAM controller: assigns each node its `spec.podCIDRs` from the cluster CIDRs, permanently.
//!
//! Reads Nodes and writes their spec. Triggered by nodes that are added, deleted or lack a CIDR. An assignment whose
//! write is unconfirmed stays reserved and is written again. Nothing is assigned before the informer has synced, so a
//! restarted controller never reassigns a CIDR in use.

mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::events::{EventType, Recorder};
use api_client::informer::{Change, Index, Informer, UNREADABLE_RECHECK};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use api_machinery::range::Range;
use k8s_openapi::api::core::v1::{Node, ObjectReference};
use kube::api::{Patch, PatchParams};
use parking_lot::Mutex;
use serde_json::json;

use crate::Informers;
use crate::framework::api_errors::{is_conflict, is_not_found};
use crate::framework::wiring::{self, Cache, Workers};
pub use plan::{Allocations, MaskSizes, RangesError};
use plan::{Decision, pod_cidrs};

/// A single worker, so that no CIDR is assigned twice.
const WORKERS: usize = 1;
/// The retry interval for a node when the cluster CIDR is exhausted.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Upstream's default node mask sizes for IPv4 and IPv6.
pub const DEFAULT_MASK_SIZES: MaskSizes = MaskSizes { ipv4: 24, ipv6: 64 };

#[derive(Clone)]
struct Allocator {
    client: kube::Client,
    nodes: Informer<Node>,
    /// The nodes without a CIDR, under the empty value.
    waiting: Index<Node>,
    recorder: Recorder,
    allocations: Arc<Mutex<Allocations>>,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers, allocations: Allocations) {
    let allocator = Allocator {
        client: context.client.clone(),
        nodes: informers.nodes.clone(),
        waiting: informers
            .nodes
            .index(|node| if pod_cidrs(node).is_empty() { vec![String::new()] } else { Vec::new() }),
        recorder: Recorder::new(context, "cidrAllocator", None),
        allocations: Arc::new(Mutex::new(allocations)),
    };

    let queue: WorkQueue<String> = WorkQueue::new();
    let keys = queue.clone();
    let follower = allocator.clone();
    informers.nodes.on_change(move |change| follower.node_changed(&change, &keys));

    let caches: [&dyn Cache; 1] = [&informers.nodes];
    let workers = Workers { name: "node-ipam", queue, count: WORKERS };
    wiring::run(context, workers, &caches, allocator, wiring::call!(reconcile));
}

impl Allocator {
    fn node_changed(&self, change: &Change<'_, Node>, queue: &WorkQueue<String>) {
        let name = ObjectKey::of(&**change.latest()).name;
        match change.new {
            Some(node) => {
                self.allocations.lock().observe_node(&name, node);
                let before = change.old.map(|node| pod_cidrs(node));
                if before.is_none_or(|before| before.is_empty() || before != pod_cidrs(node)) {
                    queue.add(name);
                }
            }
            None => {
                self.allocations.lock().release(&name);
                // Another node may be waiting for the released CIDR.
                for node in self.waiting.get("") {
                    queue.add(ObjectKey::of(&*node).name);
                }
            }
        }
    }

    async fn reconcile(&self, name: &str) -> kube::Result<Next> {
        let Some(node) = self.nodes.get(&ObjectKey::new("", name)) else { return Ok(Next::Done) };
        let has_range = node.spec.as_ref().is_some_and(|spec| spec.pod_cidr.is_some());
        if !has_range && let Some(other) = self.nodes.unreadable().first() {
            let note = format!("node {other} is unreadable and may hold any pod CIDR; restore or delete it");
            self.warn(&node, "CIDRAssignmentFailed", note);
            return Ok(Next::After(UNREADABLE_RECHECK));
        }

        let decision = self.allocations.lock().decide(name, &node);
        match decision {
            Decision::Settled => Ok(Next::Done),
            Decision::Overlap(other) => {
                let note = format!("podCIDR of node {name} overlaps that of node {other}");
                tracing::error!(name, other, "the pod CIDRs of two nodes overlap");
                self.warn(&node, "CIDRAssignmentFailed", note);
                Ok(Next::Done)
            }
            Decision::Exhausted => {
                tracing::warn!(node = name, "no pod CIDR is available for the node");
                self.warn(&node, "CIDRNotAvailable", format!("Node {name} status is now: CIDRNotAvailable"));
                Ok(Next::After(RETRY_INTERVAL))
            }
            Decision::Assign(given) => self.write_pod_cidrs(name, &node, &given).await,
        }
    }

    async fn write_pod_cidrs(&self, name: &str, node: &Node, given: &[Range]) -> kube::Result<Next> {
        let texts: Vec<String> = given.iter().map(ToString::to_string).collect();
        // The preconditions exclude a later node of the same name.
        let patch = json!({
            "metadata": {"uid": node.metadata.uid, "resourceVersion": node.metadata.resource_version},
            "spec": {"podCIDR": texts.first(), "podCIDRs": texts},
        });

        let nodes: Api<Node> = Api::all(self.client.clone());
        match nodes.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await {
            Ok(_) => Ok(Next::Done),
            // The unobserved change requeues the node.
            Err(error) if is_conflict(&error) || is_not_found(&error) => Ok(Next::Done),
            Err(error) => {
                let note = format!("Node {name} status is now: CIDRAssignmentFailed");
                self.warn(node, "CIDRAssignmentFailed", note);
                Err(error)
            }
        }
    }

    fn warn(&self, node: &Node, reason: &str, note: String) {
        let name = node.metadata.name.clone();
        // As in the kubelet's events, a node's name stands in for its UID.
        let object =
            ObjectReference { kind: Some("Node".to_owned()), uid: name.clone(), name, ..Default::default() };
        self.recorder.event(&object, EventType::Warning, reason, note);
    }
}
