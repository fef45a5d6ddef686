//! Evicts the pods of a node, as `kubectl drain` does.
//!
//! A drain goes in rounds, which its dialog requests. So it stops when the user closes that.

use anyhow::{Result, ensure};
use api_client::path::escape;
use api_client::selector;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use http::Method;
use kube::Client;
use serde_json::{Value, json};

use crate::api::{self, Unavailable};

#[derive(Debug)]
pub struct Eviction {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// Whether no controller will replace the pod.
    pub is_unmanaged: bool,
    pub has_local_data: bool,
    is_terminating: bool,
}

/// What is left after a round.
#[derive(Default)]
pub struct Remaining {
    /// The pods whose eviction was refused.
    pub blocked: Vec<(Eviction, Unavailable)>,
    pub terminating: Vec<Eviction>,
    /// The pods that have come since the user confirmed the others.
    pub unconfirmed: Vec<Eviction>,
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
        is_terminating: meta::is_deleting(pod),
    })
}

/// Tries once to evict each of the `confirmed` UIDs that is still on the node.
pub async fn run_round(client: &Client, node: &str, confirmed: &[String]) -> Result<Remaining> {
    let current = api::get(client, &format!("/api/v1/nodes/{}", escape(node))).await?;
    ensure!(
        current["spec"]["unschedulable"] == true,
        "the drain has stopped, because the node was uncordoned"
    );

    let mut remaining = Remaining::default();
    for pod in list_evictions(client, node).await? {
        if !confirmed.contains(&pod.uid) {
            remaining.unconfirmed.push(pod);
        } else if pod.is_terminating {
            remaining.terminating.push(pod);
        } else {
            match evict(client, &pod).await {
                Ok(()) => remaining.terminating.push(pod),
                Err(refusal) if refusal.has_code(404) => {}
                Err(refusal) => remaining.blocked.push((pod, refusal)),
            }
        }
    }
    Ok(remaining)
}

async fn evict(client: &Client, Eviction { namespace, name, uid, .. }: &Eviction) -> Result<(), Unavailable> {
    let path = format!("/api/v1/namespaces/{}/pods/{}/eviction", escape(namespace), escape(name));
    let eviction = json!({
        "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"namespace": namespace, "name": name},
        "deleteOptions": {"preconditions": {"uid": uid}},
    });
    api::write(client, Method::POST, &path, &eviction).await.map(drop)
}
