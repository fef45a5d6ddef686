//! Kubelet admission: whether a pod that is bound to this node fits on it.
//!
//! Only new pods are checked. One that has a start time or a sandbox was admitted earlier, so a kubelet restart or upgrade
//! rejects nothing. A rejection is final, so it is based on a fresh read of the Node and never on the informer's copy.

mod fit;
mod preempt;
mod resources;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use api_client::informer::Informer;
use api_client::{Api, ObjectKey};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Client;
use small_code::{CollectBTree, StableSort};
use tokio::task::JoinSet;
use transport::retry::Backoff;

use crate::rules::pod::{is_terminal, uid};
use crate::shared::runtime::Runtime;

pub(crate) use self::fit::{AdmissionVerdict, OS_NOT_SUPPORTED, evaluate};
pub(crate) use self::resources::AdmittedPod;

const RECHECK_BACKOFF: Backoff = Backoff::from_millis(200, 5_000);
const RECHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a pod has yet to pass admission.
pub(crate) fn is_new(pod: &Pod) -> bool {
    let has_started = pod.status.as_ref().is_some_and(|status| status.start_time.is_some());
    !has_started && !is_terminal(pod) && pod.metadata.deletion_timestamp.is_none()
}

/// Facts that were read after some pods were found not to fit.
pub(crate) struct Recheck {
    pub node: Node,
    pub has_sandbox: BTreeMap<String, bool>,
}

/// New pods that have no worker yet.
pub(crate) struct AdmissionQueue {
    client: Client,
    node_name: String,
    runtime: Arc<dyn Runtime>,
    nodes: Informer<Node>,
    pods: BTreeMap<String, Arc<Pod>>,
    /// At most one task.
    recheck: JoinSet<Recheck>,
}

impl AdmissionQueue {
    pub fn new(client: Client, node_name: &str, nodes: Informer<Node>, runtime: Arc<dyn Runtime>) -> Self {
        Self {
            client,
            node_name: node_name.to_owned(),
            runtime,
            nodes,
            pods: BTreeMap::new(),
            recheck: JoinSet::new(),
        }
    }

    pub fn insert(&mut self, pod: Arc<Pod>) {
        self.pods.insert(uid(&pod).to_owned(), pod);
    }

    pub fn remove(&mut self, uid: &str) -> bool {
        self.pods.remove(uid).is_some()
    }

    pub fn is_empty(&self) -> bool {
        self.pods.is_empty()
    }

    pub fn pods_oldest_first(&self) -> Vec<Arc<Pod>> {
        let mut pods: Vec<_> = self.pods.values().cloned().collect();
        pods.stable_sort_by_key(|pod| {
            let version =
                pod.metadata.resource_version.as_ref().and_then(|version| version.parse::<u64>().ok());
            (pod.metadata.creation_timestamp.as_ref().map(|time| time.0), version)
        });
        pods
    }

    pub fn cached_node(&self) -> Option<Arc<Node>> {
        self.nodes.get(&ObjectKey::new("", &self.node_name)).filter(|node| has_allocatable(node))
    }

    /// Starts a recheck for the queued pods, unless one is in progress.
    pub fn start_recheck(&mut self) {
        if self.pods.is_empty() || !self.recheck.is_empty() {
            return;
        }

        let api = Api::all(self.client.clone());
        let name = self.node_name.clone();
        let runtime = self.runtime.clone();
        let uids = self.pods.keys().cloned().collect_btree();

        self.recheck.spawn(async move {
            let mut backoff = RECHECK_BACKOFF;
            loop {
                let read = read_node_and_sandboxes(&api, &name, runtime.as_ref(), &uids);
                match tokio::time::timeout(RECHECK_TIMEOUT, read).await {
                    Ok(Ok(recheck)) => return recheck,
                    Ok(Err(error)) => tracing::warn!(%error, "pod admission is delayed"),
                    Err(_) => tracing::warn!("pod admission is delayed: reading the node timed out"),
                }
                backoff.wait().await;
            }
        });
    }

    /// Waits for the recheck in progress; forever if there is none.
    pub async fn wait_for_recheck(&mut self) -> Option<Recheck> {
        let Some(result) = self.recheck.join_next().await else { return std::future::pending().await };
        result.inspect_err(|error| tracing::error!(%error, "the admission recheck failed")).ok()
    }
}

fn has_allocatable(node: &Node) -> bool {
    node.status.as_ref().is_some_and(|status| status.allocatable.is_some())
}

async fn read_node_and_sandboxes(
    api: &Api<Node>,
    name: &str,
    runtime: &dyn Runtime,
    uids: &BTreeSet<String>,
) -> anyhow::Result<Recheck> {
    let node = api.get(name).await?;
    if !has_allocatable(&node) {
        bail!("the node has not reported its allocatable resources yet");
    }

    let mut has_sandbox = BTreeMap::new();
    for uid in uids {
        has_sandbox.insert(uid.clone(), !runtime.sandboxes(Some(uid)).await?.is_empty());
    }
    Ok(Recheck { node, has_sandbox })
}
