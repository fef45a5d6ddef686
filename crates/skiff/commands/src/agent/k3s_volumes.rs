//! On a node that was imported from k3s, keeps k3s's uninstall scripts from deleting the volumes.

use std::path::Path;
use std::time::Duration;

use api_client::{Api, Context};
use import::k3s_uninstall;
use k8s_openapi::api::core::v1::Node;
use transport::retry::Backoff;

/// How soon a script that k3s's installer has written anew is guarded, and a deleted link restored.
const PROTECTION_INTERVAL: Duration = Duration::from_secs(10);
/// The import or a server's start marks the Node, so a mark that is not there soon is unlikely to come.
const IMPORT_CHECKS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(5));

/// Runs in the agent until shutdown, unless the machine has nothing of k3s.
pub async fn protect(context: Context, node: String) {
    let protect = async {
        if !small_code::spawn_blocking(|| k3s_uninstall::has_traces(Path::new("/"))).await.unwrap_or(true) {
            return;
        }

        // The volumes of a k3s that was never imported are not Skiff's to move.
        let mut backoff = IMPORT_CHECKS;
        while !is_imported(&context.client, &node).await {
            backoff.wait().await;
        }

        let mut last_failure = None;
        loop {
            let failure = match small_code::spawn_blocking(|| k3s_uninstall::protect(Path::new("/"))).await {
                Ok(outcome) => outcome.err().map(|error| format!("{error:#}")),
                Err(error) => Some(error.to_string()),
            };
            if let Some(message) = &failure
                && failure != last_failure
            {
                tracing::warn!("{message}");
            }
            last_failure = failure;
            tokio::time::sleep(PROTECTION_INTERVAL).await;
        }
    };
    context.shutdown.run_until_cancelled(protect).await;
}

async fn is_imported(client: &kube::Client, node: &str) -> bool {
    match Api::<Node>::all(client.clone()).get(node).await {
        Ok(node) => {
            node.metadata.annotations.is_some_and(|all| all.contains_key(k3s_uninstall::IMPORTED_FROM))
        }
        // The kubelet reports why it cannot reach the server.
        Err(error) => {
            tracing::debug!(%error, "cannot tell whether this node was imported");
            false
        }
    }
}
