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
                // Also a 404, which a webhook or a proxy may have sent. Only the next round's list shows that the pod is gone.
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

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use kube::client::Body;

    use super::*;

    #[tokio::test]
    async fn a_round_evicts_only_confirmed_pods_and_a_404_removes_none() {
        let server = tower::service_fn(async |request: Request<Body>| {
            let pod = |name: &str| json!({"metadata": {"namespace": "team", "name": name, "uid": name}});
            let (status, body) = match request.uri().path() {
                "/api/v1/nodes/node" => (200, json!({"spec": {"unschedulable": true}})),
                "/api/v1/pods" => (200, json!({"items": [pod("old"), pod("new")]})),
                "/api/v1/namespaces/team/pods/old/eviction" => {
                    (404, json!({"message": "denied by a webhook"}))
                }
                path => panic!("a request for {path}"),
            };
            Response::builder().status(status).body(Body::from(body.to_string().into_bytes()))
        });

        let round = run_round(&Client::new(server, "default"), "node", &["old".to_owned()]).await;
        let Remaining { blocked, unconfirmed, .. } = round.expect("a round");
        assert_eq!(Vec::from_iter(blocked.iter().map(|(pod, _)| &pod.name)), ["old"]);
        assert_eq!(Vec::from_iter(unconfirmed.iter().map(|pod| &pod.name)), ["new"]);
    }
}
