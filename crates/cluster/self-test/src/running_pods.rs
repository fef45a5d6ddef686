//! Notices between tests that the pods which run have lost their network, whatever has changed: a route, a sysctl, a filter.
//!
//! From the network of one of them, it queries the cluster's DNS. A NetworkPolicy may forbid that, so a failure is only a
//! symptom, which asks for a self-test. A TCP connection would prove less: a service mesh accepts it inside the pod.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use cri::messages::{ListPodSandboxRequest, PodSandboxState};
use tokio::time::sleep;

use crate::node::{TestedNode, test_labels};
use crate::traffic;

const INTERVAL: Duration = Duration::from_secs(30);
const LIMIT: Duration = Duration::from_secs(2);
/// So many pods are tried in one round, until one gets through.
const MAX_PODS: usize = 3;

/// Adds a symptom whenever pods stop getting through.
pub async fn watch(node: Arc<TestedNode>, symptoms: Arc<AtomicU64>) {
    let mut was_connected = true;
    // Moves on from the pods that fail, so that one without a NetworkPolicy is found if there is any.
    let mut position = 0;
    loop {
        sleep(INTERVAL).await;
        match is_any_connected(&node, &mut position).await {
            Ok(Some(is_connected)) => {
                symptoms.fetch_add(u64::from(was_connected && !is_connected), Ordering::Relaxed);
                was_connected = is_connected;
            }
            Ok(None) => was_connected = true,
            // A pod has just ended, or the runtime is down, which the kubelet reports.
            Err(error) => tracing::debug!(error = format!("{error:#}"), "failed to try a pod's network"),
        }
    }
}

/// `None` if there is nothing to try.
async fn is_any_connected(node: &TestedNode, position: &mut usize) -> Result<Option<bool>> {
    let has_own_network =
        node.kubelet.pod_settings.borrow().as_ref().is_some_and(|pods| pods.has_only_own_network());
    let dns = node.dns_addresses.borrow().iter().flatten().next().copied();
    let (true, Some(dns)) = (has_own_network, dns) else { return Ok(None) };

    let mut sandboxes = node.runtime.list_pod_sandbox(ListPodSandboxRequest::default()).await?.items;
    sandboxes.retain(|sandbox| {
        sandbox.state() == PodSandboxState::SandboxReady && sandbox.labels != test_labels()
    });
    let mut ids: Vec<String> = sandboxes.into_iter().map(|sandbox| sandbox.id).collect();
    ids.sort_unstable();

    let mut failures = 0;
    for _ in 0..ids.len() {
        *position %= ids.len();
        if let Some(pod) = traffic::open_network(node, ids[*position].clone()).await? {
            if traffic::dns_query(node, dns).send(node, &pod.network, LIMIT).await.is_ok() {
                return Ok(Some(true));
            }
            failures += 1;
        }

        *position += 1;
        if failures == MAX_PODS {
            break;
        }
    }
    Ok((failures > 0).then_some(false))
}
