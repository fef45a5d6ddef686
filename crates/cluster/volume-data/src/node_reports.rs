//! Reads and joins the nodes' lists of deleted volumes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use api_client::path::segment;
use http::Request;
use http_body_util::{BodyExt as _, Limited};
use k8s_openapi::api::core::v1::Node;
use pod_rules::deleted_volumes::{DeletedVolume, LIST_PATH, MAX_LIST_BYTES, Report};
use pod_rules::node_status::is_ready;

/// A node responds from memory.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A node's annotation, or what its kubelet lists if that leaves volumes out. `filter` is empty, a namespace, or a namespace and a
/// PVC; the result may have other volumes too.
pub async fn read(client: &kube::Client, node: &Node, filter: &[&str]) -> Result<Report> {
    let annotated = Report::of(&node.metadata);
    if annotated.omitted == 0 {
        return Ok(annotated);
    }
    ensure!(is_ready(node), "it is not ready");

    let name = node.metadata.name.as_deref().unwrap_or_default();
    let mut path = format!("/api/v1/nodes/{}/proxy/{LIST_PATH}", segment(name)?);
    for part in filter {
        path = format!("{path}/{}", segment(part)?);
    }
    tokio::time::timeout(TIMEOUT, fetch(client, &path)).await.context("it does not respond")?
}

async fn fetch(client: &kube::Client, path: &str) -> Result<Report> {
    let response = client.send(Request::get(path).body(kube::client::Body::empty())?).await?;
    ensure!(response.status().is_success(), "a request through nodes/proxy got {}", response.status());

    let body = Limited::new(response.into_body(), MAX_LIST_BYTES).collect().await;
    let body = body.map_err(|error| anyhow!(error))?.to_bytes();
    Report::decode(str::from_utf8(&body)?).context("its list has an unknown format")
}

/// Takes each node's name and volumes. A node cannot speak for another. Nodes that share a directory all list what it keeps, so
/// a volume counts only for the node that had it, or else for the first.
pub fn join(lists: Vec<(&str, Vec<DeletedVolume>)>) -> Vec<DeletedVolume> {
    let mut listed_by_own_node = BTreeSet::new();
    for (node, volumes) in &lists {
        let own = volumes.iter().filter(|volume| volume.node == *node);
        listed_by_own_node.extend(own.map(|volume| volume.id.clone()));
    }

    let mut seen = BTreeSet::new();
    let mut joined = Vec::new();
    for (node, volumes) in lists {
        for volume in volumes {
            let is_of_another = volume.node != node && listed_by_own_node.contains(&volume.id);
            if !is_of_another && seen.insert(volume.id.clone()) {
                joined.push(DeletedVolume { node: node.to_owned(), ..volume });
            }
        }
    }
    joined
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_counts_once_and_only_for_a_node_that_lists_it() {
        let volume = |id: &str, node: &str| DeletedVolume {
            id: id.to_owned(),
            node: node.to_owned(),
            ..DeletedVolume::default()
        };
        let shared = vec![volume("a", "n2"), volume("b", "n3")];

        assert_eq!(
            join(vec![("n1", shared.clone()), ("n2", shared)]),
            [volume("b", "n1"), volume("a", "n2")]
        );
    }
}
