//! The requests to the kubelets. Nothing says where a deleted pod has run, so all nodes are asked.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, BoxStream, StreamExt};
use http::header::HOST;
use http::{Method, Request, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use small_code::StableSort;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::records::{Absence, LastDay, MissingNode};
use crate::egress::webhook;
use crate::proxy::{KubeletClient, query_of};
use crate::storage::watch::Selection;
use crate::types::body::full;
use crate::types::{Lookup, RequestInfo};

/// For all nodes together.
const READ_TIMEOUT: Duration = Duration::from_secs(8);
const ERASE_TIMEOUT: Duration = Duration::from_secs(25);
/// Nodes that are slow or cut off must not use up the time of the others.
const MAX_CONCURRENT_REQUESTS: usize = 128;
/// This bounds the memory.
const MAX_CONCURRENT_READS: usize = 8;
const MAX_RESPONSE_BYTES: usize = 3 << 20;
const MAX_NAMED_NODES: usize = 10;

/// The group, resource and kind of the objects that have records.
const KINDS: [(&str, &str, &str); 10] = [
    ("", "pods", "Pod"),
    ("", "nodes", "Node"),
    ("", "namespaces", "Namespace"),
    ("", "replicationcontrollers", "ReplicationController"),
    ("apps", "deployments", "Deployment"),
    ("apps", "replicasets", "ReplicaSet"),
    ("apps", "statefulsets", "StatefulSet"),
    ("apps", "daemonsets", "DaemonSet"),
    ("batch", "jobs", "Job"),
    ("batch", "cronjobs", "CronJob"),
];

/// An object that has records.
pub(super) struct Selector {
    /// Empty for a Node. A Namespace is in itself.
    pub namespace: String,
    pub kind: &'static str,
    pub name: String,
}

impl Selector {
    pub fn of(request: &RequestInfo) -> Option<Selector> {
        let (.., kind) = KINDS
            .into_iter()
            .find(|(group, plural, _)| request.api_group == *group && request.resource == *plural)?;
        let selector = Selector { namespace: request.namespace.clone(), kind, name: request.name.clone() };
        (request.subresource.is_empty() && !selector.name.is_empty()).then_some(selector)
    }
}

pub(super) async fn read(kubelets: &KubeletClient, selector: &Selector) -> Result<LastDay, ApiError> {
    let mut day = LastDay::default();
    let mut responses = request_all(kubelets, selector, Method::POST, READ_TIMEOUT)?;
    while let Some((node, response)) = responses.next().await {
        match decode(&node, response) {
            Ok(records) => day.merge(&node, records),
            Err(reason) => day.missing.push(MissingNode { node, reason }),
        }
    }

    day.missing.stable_sort_by(|one, other| one.node.cmp(&other.node));
    Ok(day)
}

/// Returns the number of erased records, once all nodes have confirmed that they have none left.
pub(super) async fn forget(kubelets: &KubeletClient, selector: &Selector) -> Result<u64, ApiError> {
    #[derive(Deserialize)]
    struct Confirmation {
        erased: u32,
    }

    let mut count = 0;
    let mut failed = Vec::new();
    let mut responses = request_all(kubelets, selector, Method::DELETE, ERASE_TIMEOUT)?;
    while let Some((node, response)) = responses.next().await {
        match decode(&node, response) {
            Ok(Confirmation { erased }) => count += u64::from(erased),
            Err(Absence::NotRecording) => {}
            Err(Absence::Unavailable) => failed.push(node),
        }
    }
    if failed.is_empty() {
        return Ok(count);
    }

    let total = failed.len();
    failed.stable_sort();
    failed.truncate(MAX_NAMED_NODES);
    Err(ApiError::service_unavailable(format!(
        "nodes that have not confirmed the erasure, and may still have log lines of it: {total} ({}); repeat it when they are \
         back and have disk space, or delete those that are gone for good",
        failed.join(", ")
    )))
}

type Response = Result<Bytes, Absence>;

fn decode<T: DeserializeOwned>(node: &str, response: Response) -> Result<T, Absence> {
    serde_json::from_slice(&response?).map_err(|error| {
        tracing::warn!(node, %error, "a kubelet has sent invalid records of the last day");
        Absence::Unavailable
    })
}

fn request_all<'a>(
    kubelets: &'a KubeletClient,
    selector: &'a Selector,
    method: Method,
    timeout: Duration,
) -> Result<BoxStream<'a, (String, Response)>, ApiError> {
    let deadline = Instant::now() + timeout;
    let nodes =
        kubelets.cache.by_name("", "nodes").ok_or_else(|| ApiError::internal("nodes are not cached"))?;

    let reads = Arc::new(Semaphore::new(MAX_CONCURRENT_READS));
    let mut requests: Vec<BoxFuture<'a, _>> = Vec::new();
    for node in nodes.list(&Selection::parse(nodes.resource(), "", "", "")?) {
        if selector.kind != "Node" || node.name() == selector.name {
            let name = node.name().to_owned();
            let (method, reads) = (method.clone(), reads.clone());
            requests.push(
                async move { (name.clone(), request(kubelets, &name, selector, method, &reads, deadline).await) }
                    .boxed(),
            );
        }
    }
    Ok(stream::iter(requests).buffer_unordered(MAX_CONCURRENT_REQUESTS).boxed())
}

async fn request(
    kubelets: &KubeletClient,
    node: &str,
    selector: &Selector,
    method: Method,
    reads: &Semaphore,
    deadline: Instant,
) -> Response {
    let outcome = timeout_at(deadline, send(kubelets, node, selector, method, reads)).await;
    match outcome.context("timed out").flatten() {
        Ok(body) => body.ok_or(Absence::NotRecording),
        Err(error) => {
            tracing::warn!(
                node,
                error = format!("{error:#}"),
                "failed to reach a kubelet's records of the last day"
            );
            Err(Absence::Unavailable)
        }
    }
}

/// `None` if the kubelet keeps no records.
async fn send(
    kubelets: &KubeletClient,
    node: &str,
    selector: &Selector,
    method: Method,
    reads: &Semaphore,
) -> anyhow::Result<Option<Bytes>> {
    let object = kubelets.cache.get("", "nodes", "", node).await?.context("it was deleted")?;
    let mut conditions = object.array_at("/status/conditions").iter();
    if conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "Unknown") {
        bail!("it has stopped reporting");
    }

    let kubelet = kubelets.of_node(node).await?;
    let query = query_of(&[
        ("namespace", selector.namespace.clone()),
        ("kind", selector.kind.to_owned()),
        ("name", selector.name.clone()),
    ]);
    let request = Request::builder().method(method).uri(format!("/lastDay{query}")).header(HOST, node);
    let (parts, body) =
        kubelets.send(&kubelet, request.body(full(Bytes::new()))?).await?.response.into_parts();

    match parts.status {
        StatusCode::OK => {
            let _permit = reads.acquire().await?;
            Ok(Some(webhook::read_unbudgeted(body, MAX_RESPONSE_BYTES).await?))
        }
        StatusCode::NOT_FOUND => Ok(None),
        other => bail!("it responded with {other}"),
    }
}
