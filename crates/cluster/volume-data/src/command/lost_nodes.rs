//! Tells a node that is starting from one that does not come back, and frees the pods of those that are declared lost.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_client::errors::is_outdated;
use api_client::{Api, Context, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{DeleteParams, ListParams, Preconditions};
use pod_rules::status::{is_terminal, node_name};
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a command waits for a node whose kubelet is silent. Most have been for the node monitor's grace period already.
const SILENT_TIMEOUT: Duration = Duration::from_secs(20);
/// And for one whose kubelet reports that it is not ready, or that stays ready without a sign of life.
const START_TIMEOUT: Duration = Duration::from_mins(5);
const LEASES: &str = "kube-node-lease";

/// What a wait for a node ends with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// With the time since which it has been, if that is known.
    Ready(Option<Timestamp>),
    NotReady,
}

/// `None` while the node may still be starting.
fn presence(node: Option<&Node>, waited: Duration) -> Option<Presence> {
    let conditions = node.and_then(|node| node.status.as_ref()?.conditions.as_deref()).unwrap_or_default();
    let ready = conditions.iter().find(|condition| condition.type_ == "Ready");

    let timeout = match ready {
        Some(ready) if ready.status == "True" => {
            return Some(Presence::Ready(ready.last_transition_time.as_ref().map(|time| time.0)));
        }
        Some(ready) if ready.status == "False" => START_TIMEOUT,
        _ => SILENT_TIMEOUT,
    };
    (waited >= timeout).then_some(Presence::NotReady)
}

/// Whether a controller would create the pod again on another node.
fn is_replaceable(pod: &Pod) -> bool {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    let controller = owners.find(|owner| owner.controller == Some(true));
    !is_terminal(pod) && controller.is_some_and(|owner| !["DaemonSet", "Node"].contains(&owner.kind.as_str()))
}

pub struct Nodes<'a> {
    context: &'a Context,
    began: Instant,
}

impl<'a> Nodes<'a> {
    pub fn new(context: &'a Context) -> Self {
        Self { context, began: Instant::now() }
    }

    async fn read(&self, name: &str) -> kube::Result<Option<Presence>> {
        let node = Api::<Node>::all(self.context.client.clone()).get_opt(name).await?;
        Ok(presence(node.as_ref(), self.began.elapsed()))
    }

    pub async fn wait_for(&self, name: &str) -> Result<Presence> {
        loop {
            match self.read(name).await {
                Ok(Some(presence)) => return Ok(presence),
                Ok(None) => tokio::time::sleep(POLL_INTERVAL).await,
                // The server then tells a user of one namespace.
                Err(kube::Error::Api(refusal)) if refusal.code == 403 => return Ok(Presence::Ready(None)),
                // A server that is starting may be away again for a moment.
                Err(_) if self.began.elapsed() < START_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
                Err(error) => return Err(error).with_context(|| format!("cannot read node {name}")),
            }
        }
    }

    /// A restored cluster's Nodes are ready at first because they were in the snapshot. Only a renewed Lease shows a kubelet.
    async fn is_lost(&self, name: &str) -> Result<bool> {
        let leases = Api::<Lease>::namespaced(self.context.client.clone(), LEASES);
        let revision = async || {
            anyhow::Ok(leases.get_opt(name).await?.and_then(|lease| lease.metadata.resource_version))
        };

        let first = revision().await?;
        let deadline = Instant::now() + START_TIMEOUT;
        while self.wait_for(name).await? != Presence::NotReady {
            if revision().await? != first || Instant::now() >= deadline {
                return Ok(false);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(true)
    }

    /// Deletes the pods on nodes that are not ready, so that their controllers replace them. Eviction would take five minutes, and
    /// never end a StatefulSet's pod.
    pub async fn free_pods(&self, namespace: Option<&str>) -> Result<()> {
        let client = &self.context.client;
        let in_scope = namespace
            .map_or_else(|| Api::<Pod>::all(client.clone()), |name| Api::namespaced(client.clone(), name));
        let mut by_node = BTreeMap::<String, Vec<Pod>>::new();
        for pod in in_scope.list(&ListParams::default()).await.context("cannot list the pods")?.items {
            if is_replaceable(&pod) && !node_name(&pod).is_empty() {
                by_node.entry(node_name(&pod).to_owned()).or_default().push(pod);
            }
        }

        let lost = futures::future::try_join_all(by_node.keys().map(|node| self.is_lost(node))).await?;
        for ((node, pods), _) in by_node.iter().zip(lost).filter(|(_, is_lost)| *is_lost) {
            for pod in pods {
                self.delete(pod).await?;
            }
            eprintln!("node {node} is lost; its pods are deleted, so that they start elsewhere");
        }
        Ok(())
    }

    async fn delete(&self, pod: &Pod) -> Result<()> {
        let key = ObjectKey::of(pod);
        let preconditions = Some(Preconditions { uid: pod.metadata.uid.clone(), resource_version: None });
        let parameters =
            DeleteParams { preconditions, grace_period_seconds: Some(0), ..DeleteParams::default() };

        match Api::<Pod>::namespaced(self.context.client.clone(), &key.namespace)
            .delete(&key.name, &parameters)
            .await
        {
            Err(error) if is_outdated(&error) => Ok(()),
            deleted => deleted.with_context(|| format!("cannot delete pod {key}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_starting_node_is_given_longer_than_a_silent_or_deleted_one() {
        let after = |status: Option<&str>, waited| {
            let node =
                status.map(|status| json!({"status": {"conditions": [{"type": "Ready", "status": status}]}}));
            presence(node.map(|node| serde_json::from_value(node).unwrap()).as_ref(), waited)
        };

        assert_eq!(after(Some("True"), Duration::ZERO), Some(Presence::Ready(None)));
        for silent in [Some("Unknown"), None] {
            assert_eq!(after(silent, Duration::ZERO), None);
            assert_eq!(after(silent, SILENT_TIMEOUT), Some(Presence::NotReady));
        }
        assert_eq!(after(Some("False"), SILENT_TIMEOUT), None);
        assert_eq!(after(Some("False"), START_TIMEOUT), Some(Presence::NotReady));
    }
}
