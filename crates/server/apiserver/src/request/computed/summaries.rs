//! Fetches `/stats/summary` from kubelets on demand, concurrently, and caches the results for a few seconds.
//!
//! A node that does not respond is omitted. That is cached too, so that requests do not keep waiting for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use futures::{StreamExt, stream};
use http::Request;
use http::header::{ACCEPT, HOST};
use offload::Mutex;
use serde::Deserialize;
use small_code::CollectBTree;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::egress::webhook;
use crate::proxy::KubeletClient;
use crate::types::body::full;

const CACHE_TTL: Duration = Duration::from_secs(5);
/// The timeout for a kubelet's whole response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Kubelets that are queried concurrently for one request.
const MAX_CONCURRENT_REQUESTS: usize = 64;
/// Large enough for a node with thousands of containers.
const MAX_RESPONSE_BYTES: usize = 32 << 20;
const PATH: &str = "/stats/summary?only_cpu_and_memory=true";

/// The parts of a kubelet's summary that the metrics API needs.
#[derive(Clone, Debug, Default, Deserialize)]
pub(super) struct Summary {
    pub node: ResourceStats,
    #[serde(default)]
    pub pods: Vec<PodStats>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PodStats {
    pub pod_ref: PodReference,
    #[serde(default)]
    pub containers: Vec<ContainerStats>,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct PodReference {
    pub uid: String,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct ContainerStats {
    pub name: String,
    #[serde(flatten)]
    pub usage: ResourceStats,
}

#[derive(Clone, Debug, Default, Deserialize)]
pub(super) struct ResourceStats {
    pub cpu: Option<Cpu>,
    pub memory: Option<Memory>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Cpu {
    pub time: String,
    /// The average over the window that ends at `time`, in billionths of a CPU.
    pub usage_nano_cores: Option<u64>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Memory {
    pub working_set_bytes: Option<u64>,
}

/// A summary or a failure. It is fetched once, however many requests wait for it.
type CachedSummary = Arc<OnceCell<Option<Arc<Summary>>>>;

/// The recent summaries, by node.
#[derive(Default)]
pub(crate) struct SummaryCache(Mutex<BTreeMap<String, (Instant, CachedSummary)>>);

impl SummaryCache {
    fn entry_of(&self, node: &str) -> CachedSummary {
        let now = Instant::now();
        let mut known = self.0.lock();
        known.retain(|_, (fetched_at, _)| now.duration_since(*fetched_at) < CACHE_TTL);
        let (_, summary) = known.entry(node.to_owned()).or_insert_with(|| (now, CachedSummary::default()));
        summary.clone()
    }

    /// The summaries of these nodes, omitting those that do not respond.
    pub(super) async fn get_all(
        &self,
        kubelets: &KubeletClient,
        nodes: BTreeSet<String>,
    ) -> BTreeMap<String, Arc<Summary>> {
        // Boxed, or the compiler cannot prove that the future is `Send`.
        let requesting: Vec<BoxFuture<'_, _>> =
            nodes.into_iter().map(|node| self.of_node(kubelets, node).boxed()).collect();
        let responses: Vec<_> =
            stream::iter(requesting).buffer_unordered(MAX_CONCURRENT_REQUESTS).collect().await;
        responses.into_iter().flatten().collect_btree()
    }

    async fn of_node(&self, kubelets: &KubeletClient, node: String) -> Option<(String, Arc<Summary>)> {
        let summary = self.get_or_fetch(&node, fetch_or_log(kubelets, &node)).await?;
        Some((node, summary))
    }

    async fn get_or_fetch(
        &self,
        node: &str,
        fetch: impl Future<Output = Option<Arc<Summary>>>,
    ) -> Option<Arc<Summary>> {
        let entry = self.entry_of(node);
        let fetch_and_renew = async {
            let summary = fetch.await;
            // A fetch can take longer than an entry lives, so its age counts from the end.
            self.0.lock().insert(node.to_owned(), (Instant::now(), entry.clone()));
            summary
        };
        entry.get_or_init(|| fetch_and_renew).await.clone()
    }
}

async fn fetch_or_log(kubelets: &KubeletClient, node: &str) -> Option<Arc<Summary>> {
    match tokio::time::timeout(REQUEST_TIMEOUT, fetch(kubelets, node)).await {
        Ok(Ok(summary)) => Some(Arc::new(summary)),
        Ok(Err(error)) => {
            tracing::warn!(node, error = error.to_string(), "failed to fetch the stats summary of a kubelet");
            None
        }
        Err(_) => {
            tracing::warn!(node, "timed out fetching the stats summary of a kubelet");
            None
        }
    }
}

async fn fetch(kubelets: &KubeletClient, node: &str) -> anyhow::Result<Summary> {
    let kubelet = kubelets.of_node(node).await?;
    let request = Request::get(PATH).header(HOST, &kubelet.node).header(ACCEPT, "application/json");
    let request = request.body(full(Bytes::new()))?;

    let sent = kubelets.send(&kubelet, request).await;
    let (parts, body) = sent?.response.into_parts();
    if !parts.status.is_success() {
        bail!("it responded with {}", parts.status);
    }

    let body = webhook::read_unbudgeted(body, MAX_RESPONSE_BYTES).await?;
    Ok(serde_json::from_slice(&body)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summaries_are_read_as_upstream_writes_them() {
        let text = r#"{
            "node": {"nodeName": "a", "startTime": "2026-03-01T11:00:00Z", "runtime": {"imageFs": {"usedBytes": 1}},
                     "cpu": {"time": "2026-03-01T12:00:00Z", "usageNanoCores": 250000000, "usageCoreNanoSeconds": 7},
                     "memory": {"time": "2026-03-01T12:00:00Z", "workingSetBytes": 1048576, "rssBytes": 5}},
            "pods": [
                {"podRef": {"name": "p", "namespace": "n", "uid": "u"}, "startTime": "2026-03-01T11:00:00Z",
                 "containers": [{"name": "c", "cpu": {"time": "2026-03-01T12:00:00Z", "usageNanoCores": 5}, "memory": null}]},
                {"podRef": {"name": "q", "namespace": "n", "uid": "v"}}
            ]}"#;
        let summary: Summary = serde_json::from_str(text).expect("a summary");
        let cpu = summary.node.cpu.expect("the node's");
        assert_eq!((cpu.time.as_str(), cpu.usage_nano_cores), ("2026-03-01T12:00:00Z", Some(250_000_000)));
        assert_eq!(summary.node.memory.expect("the node's").working_set_bytes, Some(1 << 20));
        let [first, second] = summary.pods.as_slice() else { panic!("two pods") };
        assert_eq!((first.pod_ref.uid.as_str(), first.containers[0].name.as_str()), ("u", "c"));
        assert!(first.containers[0].usage.memory.is_none() && second.containers.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_kubelet_that_hung_is_not_asked_again_at_once() {
        let cache = SummaryCache::default();
        let respond = async || Some(Arc::new(Summary::default()));
        cache.get_or_fetch("a", tokio::time::sleep(REQUEST_TIMEOUT).map(|()| None)).await;
        assert!(cache.get_or_fetch("a", respond()).await.is_none());

        tokio::time::sleep(CACHE_TTL).await;
        assert!(cache.get_or_fetch("a", respond()).await.is_some());
    }
}
