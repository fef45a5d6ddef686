//! Tells the cluster when a server cannot reach the kubelet of a Ready node, by a condition of that Node. The node cannot know:
//! its heartbeats go the other way. The request takes the path of `kubectl logs` and `kubectl exec`.
//!
//! Each server tries for itself, and needs no Lease for that. One that fails renews the condition, and the others leave it.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use api_client::{Api, Context};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Node, NodeCondition};
use kube::api::ListParams;
use pod_rules::node_problems::KUBELET_UNREACHABLE as CONDITION;
use tokio::time::{sleep, timeout};

use crate::server::server_condition::{ConditionChange, find_condition};

const INTERVAL: Duration = Duration::from_secs(30);
/// More nodes take further intervals. Each request passes through the API server, and is an entry in its audit log.
const NODES_PER_INTERVAL: usize = 100;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const CONCURRENCY: usize = 16;
/// A node that has stopped is no longer Ready by then.
const MAX_FAILURES: u32 = 3;
/// In so many rounds, a server that keeps failing renews the condition.
const RENEWAL_ROUNDS: u32 = 4;
/// Rounds take longer on a server whose requests time out.
const ABANDONED_ROUNDS: u32 = 3 * RENEWAL_ROUNDS;
const MAX_ERROR_CHARACTERS: usize = 300;

/// One server's view of all kubelets.
pub struct KubeletAccess {
    /// With the server's own client.
    pub context: Context,
    pub server: String,
    /// Whether other servers share the store.
    pub has_peers: bool,
}

/// What this server knows of one node.
#[derive(Default)]
struct Record {
    failures: u32,
    /// Whether this server has reported the failure.
    has_reported: bool,
    stored: Option<NodeCondition>,
    /// For how many rounds nobody has written that.
    unchanged_rounds: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    Succeeded,
    Failed,
    /// The node is not Ready, which explains enough, or it has no kubelet's port.
    Skipped,
}

#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Keep,
    Report,
    Remove,
}

impl Record {
    fn decide(&mut self, attempt: Attempt, stored: Option<&NodeCondition>, has_peers: bool) -> Decision {
        let is_unchanged = self.stored.as_ref() == stored;
        self.unchanged_rounds = if is_unchanged { self.unchanged_rounds.saturating_add(1) } else { 0 };
        self.stored = stored.cloned();
        self.failures = if attempt == Attempt::Failed { self.failures.saturating_add(1) } else { 0 };

        if self.failures >= MAX_FAILURES {
            self.has_reported = true;
            let is_due = stored.is_none() || self.unchanged_rounds >= RENEWAL_ROUNDS;
            return if is_due { Decision::Report } else { Decision::Keep };
        }
        if stored.is_none() {
            self.has_reported = false;
            return Decision::Keep;
        }

        let is_over = match attempt {
            Attempt::Succeeded => {
                self.has_reported || !has_peers || self.unchanged_rounds >= ABANDONED_ROUNDS
            }
            Attempt::Failed => false,
            Attempt::Skipped => true,
        };
        if is_over { Decision::Remove } else { Decision::Keep }
    }
}

impl KubeletAccess {
    /// Runs until shutdown.
    pub async fn run(self) -> Result<()> {
        let rounds = async {
            let mut records = BTreeMap::new();
            loop {
                sleep(pause_between_rounds(records.len())).await;
                if let Err(error) = self.try_all(&mut records).await {
                    // Without a store, every request to a kubelet fails too.
                    records.clear();
                    tracing::warn!(%error, "failed to update the condition {CONDITION}");
                }
            }
        };
        self.context.shutdown.run_until_cancelled(rounds).await;
        Ok(())
    }

    async fn try_all(&self, records: &mut BTreeMap<String, Record>) -> kube::Result<()> {
        let api = Api::<Node>::all(self.context.client.clone());
        let nodes = api.list(&ListParams::default()).await?.items;
        let mut earlier = std::mem::take(records);

        let attempts: Vec<_> = nodes.iter().map(|node| self.try_kubelet(node)).collect();
        let mut attempts = futures::stream::iter(attempts).buffer_unordered(CONCURRENCY);
        while let Some((node, outcome)) = attempts.next().await {
            let name = node.metadata.name.clone().unwrap_or_default();
            let mut record = earlier.remove(&name).unwrap_or_default();
            let attempt = match &outcome {
                Some(Ok(())) => Attempt::Succeeded,
                Some(Err(_)) => Attempt::Failed,
                None => Attempt::Skipped,
            };

            let decision = record.decide(attempt, find_condition(node, CONDITION), self.has_peers);
            records.insert(name, record);
            let message = match (decision, outcome) {
                (Decision::Report, Some(Err(error))) => self.describe(node, &error),
                (Decision::Remove, _) => String::new(),
                _ => continue,
            };

            let change = ConditionChange { kind: CONDITION, reason: "RequestsFail", message: &message };
            match change.apply(&api, node, self.context.clock.now()).await {
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                applied => applied?,
            }
        }
        Ok(())
    }

    /// `None` if it was not tried.
    async fn try_kubelet<'a>(&self, node: &'a Node) -> (&'a Node, Option<Result<(), String>>) {
        let is_ready = find_condition(node, "Ready").is_some_and(|ready| ready.status == "True");
        if !is_ready || kubelet_port(node).is_none() {
            return (node, None);
        }

        let name = node.metadata.name.as_deref().unwrap_or_default();
        let request = http::Request::get(format!("/api/v1/nodes/{name}/proxy/healthz"))
            .body(Vec::new())
            .expect("a node's name is a DNS name");
        let outcome = match timeout(REQUEST_TIMEOUT, self.context.client.request_text(request)).await {
            Ok(Ok(_)) => Ok(()),
            // A kubelet that is short of a page has responded all the same.
            Ok(Err(kube::Error::Api(status))) if status.code == 404 => Ok(()),
            Ok(Err(kube::Error::Api(status))) => Err(status.message),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("timed out".to_owned()),
        };
        (node, Some(outcome))
    }

    fn describe(&self, node: &Node, error: &str) -> String {
        let error: String =
            error.lines().next().unwrap_or_default().chars().take(MAX_ERROR_CHARACTERS).collect();
        format!(
            "requests of the server {} to the kubelet fail, as those for logs, exec and metrics do: {error}\n\
             Allow TCP port {} in the node's firewall, also on its loopback interface. If it is open, read the agent's log.",
            self.server,
            kubelet_port(node).unwrap_or_default()
        )
    }
}

fn pause_between_rounds(nodes: usize) -> Duration {
    let intervals = nodes.div_ceil(NODES_PER_INTERVAL).max(1);
    INTERVAL.saturating_mul(intervals.try_into().unwrap_or(u32::MAX))
}

fn kubelet_port(node: &Node) -> Option<i32> {
    let endpoint = node.status.as_ref()?.daemon_endpoints.as_ref()?.kubelet_endpoint.as_ref()?;
    (endpoint.port > 0).then_some(endpoint.port)
}

#[cfg(test)]
mod tests {
    use super::Attempt::{Failed, Skipped, Succeeded};
    use super::*;

    /// Servers that share one Node's condition.
    #[derive(Default)]
    struct Servers {
        records: [Record; 2],
        stored: Option<NodeCondition>,
        writes: u32,
    }

    impl Servers {
        /// Returns in how many of the rounds the Node ended with the condition.
        fn run(&mut self, rounds: u32, attempts: [Attempt; 2]) -> u32 {
            let mut reported = 0;
            for _ in 0..rounds {
                for (record, attempt) in self.records.iter_mut().zip(attempts) {
                    let decision = record.decide(attempt, self.stored.as_ref(), true);
                    if decision != Decision::Keep {
                        self.writes += 1;
                        let message = Some(self.writes.to_string());
                        self.stored = (decision == Decision::Report)
                            .then(|| NodeCondition { message, ..NodeCondition::default() });
                    }
                }
                reported += u32::from(self.stored.is_some());
            }
            reported
        }
    }

    #[test]
    fn the_rate_of_requests_does_not_grow_with_a_large_cluster() {
        assert_eq!([0, 100, 1000].map(|nodes| pause_between_rounds(nodes).as_secs()), [30, 30, 300]);
    }

    #[test]
    fn a_restart_or_the_end_of_a_node_is_not_reported() {
        let mut servers = Servers::default();
        for end in [Succeeded, Skipped] {
            servers.run(MAX_FAILURES - 1, [Failed; 2]);
            servers.run(1, [end; 2]);
        }
        assert_eq!(servers.writes, 0);
    }

    #[test]
    fn the_failure_of_one_server_stands_until_that_server_succeeds() {
        let mut servers = Servers::default();
        assert_eq!(servers.run(100, [Failed, Succeeded]), 101 - MAX_FAILURES);
        assert!(servers.writes <= 100 / RENEWAL_ROUNDS);

        assert_eq!(servers.run(1, [Succeeded; 2]), 0);
    }

    #[test]
    fn a_condition_that_nobody_renews_is_removed() {
        let mut servers = Servers { stored: Some(NodeCondition::default()), ..Servers::default() };
        assert_eq!(servers.run(100, [Succeeded; 2]), ABANDONED_ROUNDS);
    }
}
