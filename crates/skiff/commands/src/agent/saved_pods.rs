//! Wires `--offline-pods` into the agent.

use std::path::Path;

use anyhow::{Context as _, Result};
use api_client::Context;
use api_client::options::BaseContext;

use crate::flags::NodeFlags;

/// The contexts of the kubelet and of the network's components.
pub fn contexts(
    node: &NodeFlags,
    base: &BaseContext,
    kubelet: kube::Client,
    network: kube::Client,
) -> Result<(Context, Context)> {
    let kubelet = base.context(kubelet);
    if !node.offline_pods {
        return Ok((kubelet, base.context(network)));
    }

    let clients =
        offline_pods::start(&kubelet, network, &node.name()?, &node.data_dir).context("--offline-pods")?;
    Ok((base.context(clients.kubelet), base.context(clients.network)))
}

/// A failure is logged, since a node works without these files. Its next start tries again.
pub fn erase(data_dir: &Path) {
    if let Err(error) = offline_pods::erase(data_dir) {
        tracing::error!(%error, "failed to erase the saved pods and Secrets; remove DATA_DIR/agent/offline-pods");
    }
}
