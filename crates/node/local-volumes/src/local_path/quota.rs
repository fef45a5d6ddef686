//! Enforces the sizes of volumes whose StorageClass asks for that, and tells the provisioner where that is possible.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use api_client::informer::{Change, Informer};
use api_client::{Api, Context, ObjectKey};
use host::mount::project_quota;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::api::{Patch, PatchParams};
use node_files::paths::Paths;
use pod_rules::local_path::is_size_enforced;
use pod_rules::size_enforcement::{self, DirectoryCheck, Enforcement};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::hung_paths::PathProber;

/// While a PVC waits, its directory is checked this often, so that it follows a remount.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Limits `directory`, which is the volume's or is to become it, to the volume's capacity. Does nothing unless the volume's size is
/// enforced. The limit stays with the directory when it is renamed. Blocks, for long if the directory has files and no limit yet.
pub fn enforce(paths: &Paths, volume: &PersistentVolume, directory: &Path) -> Result<()> {
    if !is_size_enforced(volume) {
        return Ok(());
    }

    let capacity =
        pod_rules::volumes::capacity(volume).and_then(|capacity| u64::try_from(capacity.units()).ok());
    let bytes = capacity.context("the PersistentVolume has no capacity to enforce")?;
    project_quota::limit(directory, bytes).map_err(|error| {
        anyhow!("cannot enforce the size of {}: {}", directory.display(), explain(paths, directory, &error))
    })
}

/// Removes a directory for good, if it exists, and frees its project.
pub fn erase(directory: &Path) -> io::Result<()> {
    project_quota::release(directory).map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("failed to release the quota of {}: {error}", directory.display()),
        )
    })?;
    host::files::remove::remove_tree(directory)
}

/// Without its disk, a directory is on the file system below, whose remedy would be the wrong one.
fn explain(paths: &Paths, directory: &Path, error: &dyn std::fmt::Display) -> String {
    match paths.known_mounts().find_missing(directory) {
        Ok(Some(missing)) => missing.to_string(),
        Ok(None) | Err(_) => error.to_string(),
    }
}

/// Responds to the provisioner's requests in `pod_rules::size_enforcement`.
pub struct DirectoryChecker {
    /// The node's client and tasks.
    pub context: Context,
    /// Watches this Node.
    pub own_node: Informer<Node>,
    /// Its name.
    pub node_name: String,
    /// The node's files.
    pub paths: Paths,
    /// Guards against file systems that hang.
    pub prober: PathProber,
}

impl DirectoryChecker {
    /// Runs until it is dropped.
    pub async fn run(self) {
        let (requests_changed, mut changed) = watch::channel(());
        self.own_node.on_change(move |change: Change<'_, Node>| {
            if DirectoryCheck::all(change.latest()).any(|check| check.result.is_none()) {
                requests_changed.send_replace(());
            }
        });

        loop {
            changed.mark_unchanged();
            if let Some(node) = self.own_node.get(&ObjectKey::new("", &self.node_name))
                && let Err(error) = self.publish_results(&node).await
            {
                tracing::warn!(%error, "failed to report whether the sizes of volumes can be enforced; retrying");
            }

            tokio::select! {
                Ok(()) = changed.changed() => {}
                () = sleep(RECHECK_INTERVAL) => {}
            }
        }
    }

    async fn publish_results(&self, node: &Node) -> kube::Result<()> {
        let mut updates = BTreeMap::new();
        for mut check in Vec::from_iter(DirectoryCheck::all(node)) {
            let result = Some(self.check(Path::new(&check.directory)).await);
            if check.result != result {
                check.result = result;
                updates.insert(size_enforcement::key(&check.directory), check.encode());
            }
        }
        if updates.is_empty() {
            return Ok(());
        }

        let patch = json!({"metadata": {"uid": node.metadata.uid, "annotations": updates}});
        let nodes = Api::<Node>::all(self.context.client.clone());
        nodes.patch(&self.node_name, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
    }

    async fn check(&self, directory: &Path) -> Enforcement {
        let check = |directory: &Path| project_quota::check(directory).map_err(io::Error::other);
        match self.prober.run(directory, check).await {
            Ok(Ok(())) => Enforcement::Possible,
            Ok(Err(error)) => Enforcement::impossible(&explain(&self.paths, directory, &error)),
            Err(hang) => Enforcement::impossible(&hang.to_string()),
        }
    }
}
