//! Waits for nodes that were just started.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use api_client::Api;
use api_client::informer::{Informer, Selection};
use k8s_openapi::api::core::v1::Node;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::layout::Layout;
use crate::{nodes, process};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs `waiting`, but fails as soon as Skiff exits on one of the nodes, as it does for a mistyped flag.
pub async fn while_running(
    layout: &Layout,
    names: &[String],
    waiting: impl Future<Output = Result<()>>,
) -> Result<()> {
    let mut waiting = Box::pin(waiting);
    loop {
        if let Ok(outcome) = tokio::time::timeout(CHECK_INTERVAL, &mut waiting).await {
            return outcome;
        }
        for node in names {
            let log = std::fs::read_to_string(layout.data_dir(node).join(nodes::LOG)).unwrap_or_default();
            // With an empty log, it may not have started yet.
            if !log.is_empty() && !nodes::runs_skiff(layout, node)? {
                bail!("{node} did not start: {}", process::failure_message(&log));
            }
        }
    }
}

/// Waits until all nodes are ready. On timeout, the error names those that are not.
pub async fn wait_until_ready(layout: &Layout, names: &[String], limit: Duration) -> Result<()> {
    let tasks = TaskTracker::new();
    let shutdown = CancellationToken::new();
    let client = api_client::connect::from_kubeconfig(&layout.kubeconfig())?;
    let informer: Informer<Node> =
        Informer::start(&tasks, shutdown.clone(), Api::all(client), Selection::default());
    let changed = Arc::new(Notify::new());
    let notify = changed.clone();
    informer.on_change(move |_| notify.notify_one());
    let all = async {
        while !unready_nodes(&informer, names).is_empty() {
            changed.notified().await;
        }
    };
    let done = tokio::time::timeout(limit, all).await;
    let unready = unready_nodes(&informer, names).join("; ");
    shutdown.cancel();
    tasks.close();
    tasks.wait().await;
    if done.is_err() {
        bail!("not ready within {limit:?}: {unready}");
    }
    Ok(())
}

/// The nodes that are not ready, and why.
fn unready_nodes(informer: &Informer<Node>, names: &[String]) -> Vec<String> {
    let all = informer.list();
    let mut found = Vec::new();
    for name in names {
        let node = all.iter().find(|node| node.metadata.name.as_ref() == Some(name));
        let status = node.and_then(|node| node.status.as_ref());
        let mut conditions = status.into_iter().flat_map(|status| status.conditions.iter().flatten());
        match conditions.find(|condition| condition.type_ == "Ready") {
            Some(ready) if ready.status == "True" => {}
            Some(ready) => found.push(format!("{name}: {}", ready.message.as_deref().unwrap_or("not ready"))),
            None => found.push(format!("{name} has not joined")),
        }
    }
    found
}
