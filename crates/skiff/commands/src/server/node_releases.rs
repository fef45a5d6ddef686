//! Keeps a server out of a cluster with a node that is too old for it, while its start can still be undone.
//!
//! A joining server has compared itself only with the server that it contacted, and `skiff upgrade` of the previous release knows
//! nothing of Skiff's own releases. At any other start, a refusal would only take the cluster's API away.

use anyhow::{Context as _, Result};
use api_client::Api;
use api_machinery::terminal::escape;
use api_machinery::{VERSION, release};
use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;

/// Fails if a Node's release may not run beside this one.
pub async fn check(client: kube::Client) -> Result<()> {
    let nodes =
        Api::<Node>::all(client).list(&ListParams::default()).await.context("cannot list the nodes")?;
    for node in nodes.items {
        let Some(info) = node.status.and_then(|status| status.node_info) else { continue };
        let name = escape(&node.metadata.name.unwrap_or_default());
        release::check_adjacent(&info.kubelet_version, VERSION)
            .with_context(|| format!("node {name} must be upgraded, or deleted if its machine is gone"))?;
    }
    Ok(())
}
