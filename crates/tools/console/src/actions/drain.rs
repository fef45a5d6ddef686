//! Evicts the pods of a node, as `kubectl drain` does.

use std::time::Duration;

use anyhow::{Result, bail};
use api_client::path::escape;
use api_client::selector;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use http::Method;
use kube::Client;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::api;

pub const TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct Eviction {
    pub namespace: String,
    pub name: String,
    uid: String,
    /// Whether no controller will replace the pod.
    pub is_unmanaged: bool,
    pub has_local_data: bool,
}

pub async fn list_evictions(client: &Client, node: &str) -> Result<Vec<Eviction>> {
    let on_node = selector::on_node(node).to_string();
    let pods = api::get(client, &format!("/api/v1/pods?fieldSelector={}", escape(&on_node))).await?;
    Ok(pods.array_field("items").iter().filter_map(eviction_of).collect())
}

fn eviction_of(pod: &Value) -> Option<Eviction> {
    if !what_if::is_evicted_by_drain(pod) {
        return None;
    }

    let metadata = &pod["metadata"];
    Some(Eviction {
        namespace: metadata.str_field("namespace").to_owned(),
        name: metadata.str_field("name").to_owned(),
        uid: metadata.str_field("uid").to_owned(),
        is_unmanaged: meta::controller(pod).is_none(),
        has_local_data: pod.array_at("/spec/volumes").iter().any(|volume| volume["emptyDir"].is_object()),
    })
}

/// Returns once every eviction is accepted. Those that a PodDisruptionBudget refuses are retried until the timeout.
pub async fn evict_all(client: &Client, mut remaining: Vec<Eviction>) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        for pod in std::mem::take(&mut remaining) {
            let Eviction { namespace, name, uid, .. } = &pod;
            let path = format!("/api/v1/namespaces/{}/pods/{}/eviction", escape(namespace), escape(name));
            let eviction = json!({
                "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"namespace": namespace, "name": name},
                "deleteOptions": {"preconditions": {"uid": uid}},
            });

            match api::write(client, Method::POST, &path, &eviction).await {
                Ok(_) => {}
                // The pod is gone, or a new pod has taken its name.
                Err(error)
                    if error.has_code(404) || (error.has_code(409) && error.to_string().contains("UID")) => {}
                Err(error) if error.has_code(429) && Instant::now() < deadline => remaining.push(pod),
                Err(error) => bail!("the node is cordoned, but {namespace}/{name} was not evicted: {error}"),
            }
        }

        if remaining.is_empty() {
            return Ok(());
        }
        sleep(RETRY_INTERVAL).await;
    }
}
