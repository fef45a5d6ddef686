//! The pod garbage collector: deletes pods that no kubelet will finalize, and terminal pods beyond the threshold.
//!
//! Reads pods and Nodes. Marks pods as failed and force-deletes them. Triggered by changes and by the end of a node's
//! quarantine, since a deleted node may be recreated.

mod plan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::informer::{Change, Index, Informer};
use api_client::workqueue::{QueueKey, WorkQueue};
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use parking_lot::Mutex;
use pod_rules::partial::PartialPod;
use pod_rules::status::{is_deleting, is_terminal, node_name};
use serde_json::json;
use tokio::time::Instant;

use crate::framework::api_errors::is_not_found;
use crate::framework::informers::Informers;
use crate::framework::tuning::Tuning;
use crate::framework::wiring::{self, Cache, Workers};

/// How long a node must be missing before its pods are deleted (upstream's `quarantineTime`).
const QUARANTINE: Duration = Duration::from_secs(40);
/// The number of concurrent reconciles.
const WORKERS: usize = 2;
/// The period in which upstream checks all pods again.
const MAX_BACKOFF: Duration = Duration::from_secs(20);

/// The workqueue key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    /// The number of terminal pods.
    TerminalPods,
    Node(String),
    Pod(ObjectKey),
}

impl QueueKey for Key {
    fn namespace(&self) -> &str {
        match self {
            Self::TerminalPods | Self::Node(_) => "",
            Self::Pod(key) => &key.namespace,
        }
    }

    fn name(&self) -> &str {
        match self {
            Self::TerminalPods => "ended",
            Self::Node(name) => name,
            Self::Pod(key) => &key.name,
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TerminalPods => formatter.write_str("ended pods"),
            Self::Node(name) => write!(formatter, "node {name}"),
            Self::Pod(key) => write!(formatter, "pod {key}"),
        }
    }
}

#[derive(Clone)]
struct Collector {
    context: Context,
    /// The number of terminal pods that are kept.
    threshold: usize,
    pods: Informer<PartialPod>,
    nodes: Informer<Node>,
    by_node: Index<PartialPod>,
    terminal_pods: Arc<Mutex<BTreeSet<plan::TerminalPod>>>,
    missing_since: Arc<Mutex<BTreeMap<String, Instant>>>,
}

/// Starts the collector.
pub fn start(context: &Context, informers: &Informers, tuning: &Tuning) {
    let collector = Collector {
        context: context.clone(),
        pods: informers.pods.clone(),
        nodes: informers.nodes.clone(),
        by_node: informers.pods_by_node.clone(),
        threshold: tuning.terminated_pods,
        terminal_pods: Arc::default(),
        missing_since: Arc::default(),
    };

    let queue: WorkQueue<Key> = WorkQueue::with_max_backoff(MAX_BACKOFF);
    let observer = collector.clone();
    let keys = queue.clone();
    informers.pods.on_change(move |change| observer.pod_changed(&change, &keys));
    let observer = collector.clone();
    let keys = queue.clone();
    informers.nodes.on_change(move |change| observer.node_changed(&change, &keys));

    let caches: [&dyn Cache; 2] = [&informers.pods, &informers.nodes];
    let workers = Workers { name: "pod-garbage-collector", queue, count: WORKERS };
    wiring::run(context, workers, &caches, collector, wiring::call!(reconcile));
}

impl Collector {
    fn pod_changed(&self, change: &Change<'_, PartialPod>, queue: &WorkQueue<Key>) {
        let before = change.old.and_then(|pod| plan::as_terminal(pod));
        let after = change.new.and_then(|pod| plan::as_terminal(pod));
        if before != after {
            let mut terminal_pods = self.terminal_pods.lock();
            if let Some(before) = before {
                terminal_pods.remove(&before);
            }
            if let Some(after) = after {
                terminal_pods.insert(after);
            }
            if terminal_pods.len() > self.threshold {
                queue.add(Key::TerminalPods);
            }
        }

        let Some(pod) = change.new else { return };
        if let Some(old) = change.old
            && old.metadata.uid == pod.metadata.uid
            && is_deleting(old) == is_deleting(pod)
            && node_name(old) == node_name(pod)
        {
            return;
        }

        let node = node_name(pod);
        if is_deleting(pod) {
            queue.add(Key::Pod(ObjectKey::of(&**pod)));
        }
        if !node.is_empty() && self.nodes.get(&ObjectKey::new("", node)).is_none() {
            queue.add(Key::Node(node.to_owned()));
        }
    }

    fn node_changed(&self, change: &Change<'_, Node>, queue: &WorkQueue<Key>) {
        let name = ObjectKey::of(&**change.latest()).name;
        let is_out_of_service =
            |node: Option<&Arc<Node>>| node.is_some_and(|node| plan::is_out_of_service(node));
        if is_out_of_service(change.new) && !is_out_of_service(change.old) {
            for pod in self.by_node.get(&name) {
                queue.add(Key::Pod(ObjectKey::of(&*pod)));
            }
        }

        if change.old.is_none() || change.new.is_none() {
            queue.add(Key::Node(name));
        }
    }

    async fn reconcile(&self, key: &Key) -> kube::Result<Next> {
        match key {
            Key::TerminalPods => self.delete_excess_terminal_pods().await,
            Key::Node(name) => self.delete_orphaned_pods(name).await,
            Key::Pod(key) => self.force_delete_if_stuck(key).await,
        }
    }

    /// Deletes the terminal pods beyond the threshold.
    async fn delete_excess_terminal_pods(&self) -> kube::Result<Next> {
        let too_many = plan::beyond_threshold(&self.terminal_pods.lock(), self.threshold);

        // A pod whose deletion is refused must not keep the others.
        let mut result = Ok(Next::Done);
        for key in too_many {
            // The cache will show the deletion of a pod that is already gone.
            if let Some(pod) = self.pods.get(&key).filter(|pod| plan::as_terminal(pod).is_some()) {
                result = self.fail_and_delete(&key, &pod, None).await.and(result);
            }
        }
        result
    }

    /// Deletes the pods of a node that no longer exists.
    async fn delete_orphaned_pods(&self, name: &str) -> kube::Result<Next> {
        let pods = self.by_node.get(name);
        if self.nodes.get(&ObjectKey::new("", name)).is_some() || pods.is_empty() {
            self.missing_since.lock().remove(name);
            return Ok(Next::Done);
        }

        let now = Instant::now();
        let since = *self.missing_since.lock().entry(name.to_owned()).or_insert(now);
        if now < since + QUARANTINE {
            return Ok(Next::After(since + QUARANTINE - now));
        }

        // Read the node live: a stale cache must not delete a pod.
        let nodes: Api<Node> = Api::all(self.context.client.clone());
        if nodes.get_opt(name).await?.is_some() {
            return Ok(Next::Done);
        }

        let mut result = Ok(());
        for key in pods.iter().map(|pod| ObjectKey::of(&**pod)) {
            // Read again: each deletion takes time.
            if let Some(pod) = self.pods.get(&key).filter(|pod| node_name(pod) == name) {
                result =
                    self.fail_and_delete(&key, &pod, Some("PodGC: node no longer exists")).await.and(result);
            }
        }
        result?;

        self.missing_since.lock().remove(name);
        Ok(Next::Done)
    }

    /// Force-deletes a terminating pod that no kubelet will finalize.
    async fn force_delete_if_stuck(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(pod) = self.pods.get(key) else { return Ok(Next::Done) };
        let node = self.nodes.get(&ObjectKey::new("", node_name(&pod)));
        let Some(reason) = plan::force_delete_reason(&pod, node.as_deref()) else { return Ok(Next::Done) };

        // The node may have returned to service since it was cached.
        if reason == plan::ForceDeleteReason::OutOfService {
            let nodes: Api<Node> = Api::all(self.context.client.clone());
            let live = nodes.get_opt(node_name(&pod)).await?;
            if plan::force_delete_reason(&pod, live.as_ref()).is_none() {
                return Ok(Next::Done);
            }
        }

        self.fail_and_delete(key, &pod, None).await?;
        Ok(Next::Done)
    }

    /// Marks a pod as failed unless it is terminal, with an optional `DisruptionTarget` message, and force-deletes it.
    async fn fail_and_delete(
        &self,
        key: &ObjectKey,
        pod: &PartialPod,
        disrupted: Option<&str>,
    ) -> kube::Result<()> {
        let api: Api<PartialPod> = Api::namespaced(self.context.client.clone(), &key.namespace);
        let mut preconditions = Preconditions {
            uid: pod.metadata.uid.clone(),
            resource_version: pod.metadata.resource_version.clone(),
        };

        // No kubelet will set the terminal phase that a Job may wait for (upstream's `markFailedAndDeletePodWithCondition`).
        if !is_terminal(pod) {
            let mut body = json!({
                "metadata": {"uid": pod.metadata.uid, "resourceVersion": pod.metadata.resource_version},
                "status": {"phase": "Failed", "observedGeneration": pod.metadata.generation},
            });
            if let Some(message) = disrupted {
                body["status"]["conditions"] = json!([{
                    "type": "DisruptionTarget", "status": "True", "reason": "DeletionByPodGC",
                    "message": message, "lastTransitionTime": Time(self.context.clock.now()),
                    "observedGeneration": pod.metadata.generation,
                }]);
            }

            let patched = api.patch_status(&key.name, &PatchParams::default(), &Patch::Strategic(body)).await;
            match patched {
                Ok(patched) => preconditions.resource_version = patched.metadata.resource_version,
                Err(error) if is_not_found(&error) => return Ok(()),
                Err(error) => return Err(error),
            }
        }

        // Without a propagation policy, which would override that of an orphan or foreground deletion under way.
        let parameters = DeleteParams::default().grace_period(0).preconditions(preconditions);
        match api.delete(&key.name, &parameters).await {
            Ok(_) => Ok(()),
            Err(error) if is_not_found(&error) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
