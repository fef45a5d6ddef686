//! Tells the cluster when a server's agent or etcd member keeps failing, by a condition of the server's Node. Neither could do
//! that itself. The Node has the condition only while it is true.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_client::options::BaseContext;
use api_client::{Api, Context};
use api_machinery::clock::rfc3339;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, NodeCondition};
use kube::api::{Patch, PatchParams};
use pod_rules::node_problems::SERVER_PROCESS_PROBLEM as CONDITION;
use serde_json::json;
use supervisor::FailingProcesses;
use tokio::sync::watch;
use tokio::time::timeout;
use transport::retry::Backoff;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: Backoff = Backoff::from_millis(1_000, 10_000);

/// The condition of one server.
pub struct ServerCondition {
    /// With the server's own client.
    pub context: Context,
    pub node: String,
    pub data_dir: PathBuf,
}

impl ServerCondition {
    /// Runs until shutdown. At first it removes what an earlier server has left.
    pub async fn run(self, mut failing: watch::Receiver<FailingProcesses>) -> Result<()> {
        let publishing = async {
            loop {
                self.publish_with_retries(&mut failing).await;
                if failing.changed().await.is_err() {
                    return;
                }
            }
        };

        self.context.shutdown.run_until_cancelled(publishing).await;
        self.context.shutdown.cancelled().await;
        Ok(())
    }

    async fn publish_with_retries(&self, failing: &mut watch::Receiver<FailingProcesses>) {
        let fallback_shutdown = self.context.shutdown.child_token();
        let _stop_fallback = fallback_shutdown.clone().drop_guard();
        let mut clients = vec![self.context.client.clone()];
        let mut backoff = RETRY;

        loop {
            let messages: Vec<String> = failing.borrow_and_update().values().cloned().collect();
            for client in &clients {
                let published = timeout(REQUEST_TIMEOUT, self.publish(client, &messages.join(". "))).await;
                match published.context("timed out").flatten() {
                    Ok(()) => return,
                    Err(error) => tracing::warn!(
                        error = format!("{error:#}"),
                        "failed to update the condition {CONDITION}"
                    ),
                }
            }

            // This server cannot write without its etcd member. The kubelet's client finds another server.
            if clients.len() == 1 && !messages.is_empty() {
                match join::failover::local_clients(&self.data_dir, &BaseContext::new(&fallback_shutdown)) {
                    Ok(local) => clients.push(local.kubelet),
                    Err(error) => {
                        tracing::warn!(error = format!("{error:#}"), "failed to connect to the other servers")
                    }
                }
            }
            backoff.wait().await;
        }
    }

    async fn publish(&self, client: &kube::Client, message: &str) -> Result<()> {
        let nodes = Api::<Node>::all(client.clone());
        // Without a Node, the server's log is the only place.
        let Some(node) = nodes.get_opt(&self.node).await? else { return Ok(()) };
        let change = ConditionChange { kind: CONDITION, reason: "ProcessKeepsFailing", message };
        Ok(change.apply(&nodes, &node, self.context.clock.now()).await?)
    }
}

/// A change of a condition that a Node has only while it is true.
pub struct ConditionChange<'a> {
    pub kind: &'static str,
    pub reason: &'static str,
    /// An empty one removes the condition.
    pub message: &'a str,
}

impl ConditionChange<'_> {
    pub async fn apply(&self, nodes: &Api<Node>, node: &Node, now: Timestamp) -> kube::Result<()> {
        let Self { kind, reason, message } = self;
        let change = match find_condition(node, kind) {
            None if message.is_empty() => return Ok(()),
            Some(_) if message.is_empty() => json!({"type": kind, "$patch": "delete"}),
            stored => {
                let since = stored.and_then(|stored| stored.last_transition_time.as_ref());
                json!({
                    "type": kind, "status": "True", "reason": reason, "message": message,
                    "lastHeartbeatTime": rfc3339(now), "lastTransitionTime": rfc3339(since.map_or(now, |time| time.0)),
                })
            }
        };

        let name = node.metadata.name.as_deref().unwrap_or_default();
        let patch = Patch::Strategic(json!({"status": {"conditions": [change]}}));
        nodes.patch_status(name, &PatchParams::default(), &patch).await.map(drop)
    }
}

pub fn find_condition<'a>(node: &'a Node, kind: &str) -> Option<&'a NodeCondition> {
    node.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == kind)
}
