//! Waits for nodes that were just started.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use api_client::Api;
use api_client::informer::{Informer, Selection};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use transport::retry::Backoff;

use crate::layout::Layout;
use crate::nodes;
use crate::owner::process;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_MISSED_CHECKS: u32 = 3;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `waiting`, but fails as soon as Skiff exits on one of the nodes, as it does for a mistyped flag.
pub async fn while_running(
    layout: &Layout,
    names: &[String],
    waiting: impl Future<Output = Result<()>>,
) -> Result<()> {
    let mut waiting = Box::pin(waiting);
    let mut missed_checks = vec![0; names.len()];
    loop {
        if let Ok(outcome) = tokio::time::timeout(CHECK_INTERVAL, &mut waiting).await {
            return outcome;
        }

        for (node, missed) in names.iter().zip(&mut missed_checks) {
            *missed = if nodes::runs_skiff(layout, node)? { 0 } else { *missed + 1 };
            // It may not have started yet, and the log be empty or that of its last run.
            if *missed >= MAX_MISSED_CHECKS {
                let log = std::fs::read_to_string(layout.data_dir(node).join(nodes::LOG)).unwrap_or_default();
                if !log.is_empty() {
                    bail!("{node} did not start: {}", process::failure_message(&log));
                }
            }
        }
    }
}

/// Waits until each node has reported after `since`. Until then its Node may say Ready from before it stopped.
pub async fn wait_for_heartbeats(
    layout: &Layout,
    names: &[String],
    since: Timestamp,
    limit: Duration,
) -> Result<()> {
    let client = api_client::connect::from_kubeconfig(&layout.kubeconfig())?;
    let deadline = tokio::time::Instant::now() + limit;

    for node in names {
        let mut backoff = Backoff::from_millis(20, 200);
        while let Err(error) = check_heartbeat(&client, node, since).await {
            if tokio::time::Instant::now() >= deadline {
                let log = layout.data_dir(node).join(nodes::LOG);
                bail!("not ready within {limit:?}: {node}: {error}; see {}", log.display());
            }
            backoff.wait().await;
        }
    }
    Ok(())
}

async fn check_heartbeat(client: &kube::Client, name: &str, since: Timestamp) -> Result<()> {
    let requests = async {
        let lease = Api::<Lease>::namespaced(client.clone(), "kube-node-lease").get(name).await?;
        anyhow::Ok((lease, Api::<Node>::all(client.clone()).get(name).await?))
    };
    let (lease, node) = tokio::time::timeout(REQUEST_TIMEOUT, requests)
        .await
        .context("the API server does not respond")??;

    // The Lease comes first, and the times in the status have only whole seconds, so neither is enough.
    let is_renewed = lease.spec.and_then(|spec| spec.renew_time).is_some_and(|time| time.0 >= since);
    let conditions = node.status.and_then(|status| status.conditions).unwrap_or_default();
    let ready = conditions.into_iter().find(|condition| condition.type_ == "Ready");
    let reported = ready.and_then(|ready| ready.last_heartbeat_time);
    if !is_renewed || reported.is_none_or(|time| time.0.as_second() < since.as_second()) {
        bail!("its kubelet has not reported yet");
    }
    Ok(())
}

/// Waits quietly for a server that is starting. An informer would log a warning for each attempt.
pub async fn wait_for_api_server(layout: &Layout, limit: Duration) -> Result<()> {
    let client = api_client::connect::from_kubeconfig(&layout.kubeconfig())?;
    let deadline = tokio::time::Instant::now() + limit;
    let mut backoff = Backoff::from_millis(20, 200);
    loop {
        let error = match tokio::time::timeout(REQUEST_TIMEOUT, client.apiserver_version()).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) => anyhow::Error::from(error),
            Err(elapsed) => elapsed.into(),
        };
        if tokio::time::Instant::now() >= deadline {
            bail!("not ready within {limit:?}: the API server does not respond: {error}");
        }
        backoff.wait().await;
    }
}

/// Waits until all nodes are ready. On timeout, the error names those that are not. A node that waits for the user's CNI
/// plugin only has to report.
pub async fn wait_until_ready(layout: &Layout, names: &[String], limit: Duration) -> Result<()> {
    let has_pod_network = layout.description()?.has_pod_network();
    let may_stay_unready = |node: &str| !has_pod_network && !has_cni_configuration(layout, node);

    let tasks = TaskTracker::new();
    let shutdown = CancellationToken::new();
    let client = api_client::connect::from_kubeconfig(&layout.kubeconfig())?;
    let informer: Informer<Node> =
        Informer::start(&tasks, shutdown.clone(), Api::all(client), Selection::default());

    let changed = Arc::new(Notify::new());
    let notify = changed.clone();
    informer.on_change(move |_| notify.notify_one());
    let all_ready = async {
        while !unready_nodes(&informer, names, &may_stay_unready).is_empty() {
            changed.notified().await;
        }
    };
    let done = tokio::time::timeout(limit, all_ready).await;
    let unready = unready_nodes(&informer, names, &may_stay_unready).join("; ");

    shutdown.cancel();
    tasks.close();
    tasks.wait().await;
    if done.is_err() {
        bail!("not ready within {limit:?}: {unready}");
    }
    Ok(())
}

fn has_cni_configuration(layout: &Layout, node: &str) -> bool {
    let directory = layout.node(node).join("root/etc/cni/net.d");
    std::fs::read_dir(directory).is_ok_and(|mut files| files.next().is_some())
}

/// The nodes that are not ready, and why.
fn unready_nodes(
    informer: &Informer<Node>,
    names: &[String],
    may_stay_unready: &dyn Fn(&str) -> bool,
) -> Vec<String> {
    let all = informer.list();
    let mut found = Vec::new();
    for name in names {
        let node = all.iter().find(|node| node.metadata.name.as_ref() == Some(name));
        let status = node.and_then(|node| node.status.as_ref());
        let mut conditions = status.into_iter().flat_map(|status| status.conditions.iter().flatten());
        match conditions.find(|condition| condition.type_ == "Ready") {
            Some(ready) if ready.status == "True" => {}
            Some(ready) if ready.status == "False" && may_stay_unready(name) => {}
            Some(ready) => found.push(format!("{name}: {}", ready.message.as_deref().unwrap_or("not ready"))),
            None => found.push(format!("{name} has not joined")),
        }
    }
    found
}
