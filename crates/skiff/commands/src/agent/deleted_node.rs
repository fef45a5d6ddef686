//! What an agent does once its Node is deleted. It can no longer see that its pods are deleted too, and their replacements are
//! starting on other nodes, so it stops them itself.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_client::Context;
use join::revocation::{NodeDeleted, Revoked, wait_until_revoked};
use kubelet::node_runtime::NodeRuntime;

/// The limit on a pod's grace period.
const STOP_LIMIT: Duration = Duration::from_secs(120);

/// A component that fails with [`NodeDeleted`], and so ends the others.
pub async fn watch(kubelet: Context, can_join: bool) -> Result<()> {
    match kubelet.shutdown.run_until_cancelled(wait_until_revoked(&kubelet.client, can_join)).await {
        None => Ok(()),
        Some(Revoked::BeforeStart) => Err(settings::cluster::restart_process()),
        Some(Revoked::WhileRunning) => Err(NodeDeleted.into()),
    }
}

/// Call it while no kubelet runs. A failure is logged, since the deletion is what the caller has to report.
pub async fn stop_pods(data_dir: &Path) {
    crate::agent::saved_pods::erase(data_dir);
    match try_stop_pods(data_dir).await {
        Ok(()) => tracing::warn!("stopped this node's pods, because its Node was deleted"),
        Err(error) => tracing::error!(
            error = format!("{error:#}"),
            "failed to stop the pods of this deleted Node; if any still run, use `skiff stop`"
        ),
    }
}

async fn try_stop_pods(data_dir: &Path) -> Result<()> {
    let Some(runtime) = NodeRuntime::find(Path::new("/"), data_dir)? else { return Ok(()) };
    runtime.stop_pods(STOP_LIMIT).await.map(drop).context("the container runtime")
}
