//! Finds this machine's hostPath and local PersistentVolumes, such as imported ones, so that an uninstall can name them. It never
//! removes them, so what cannot be found out does not stop it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_machinery::value_ext::ValueExt;
use data_dir::layout::ADMIN_KUBECONFIG;
use host::mount::known_mounts::is_volatile;
use import::k3s_uninstall::MOVED_STORAGE;
use offload::PathExt;

use crate::machines::client::Client;
use crate::service::connect;

const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// The paths that exist here. An agent may not list volumes, and a server may be stopped, so the pods' directories count too.
pub async fn find(data_dir: &Path) -> Vec<PathBuf> {
    if !data_dir::ownership::is_skiffs(data_dir) {
        return Vec::new();
    }

    let mut paths = vec![Path::new("/").join(MOVED_STORAGE)];
    match kubelet::host_volumes_of_pods(data_dir) {
        Ok(used) => paths.extend(used),
        Err(error) => tracing::warn!(%error, "cannot tell which volumes the pods have"),
    }
    if data_dir.join(ADMIN_KUBECONFIG).is_present() {
        match list_in_cluster(data_dir).await {
            Ok(listed) => paths.extend(listed),
            Err(error) => tracing::debug!(error = format!("{error:#}"), "cannot list the PersistentVolumes"),
        }
    }

    paths.retain(|path| path.is_absolute() && !is_volatile(path) && path.is_present());
    paths
}

async fn list_in_cluster(data_dir: &Path) -> Result<Vec<PathBuf>> {
    let client = Client(connect(None, data_dir)?);
    let listing = tokio::time::timeout(LIST_TIMEOUT, client.get("/api/v1/persistentvolumes"));
    let list = listing.await.context("the server does not respond")??;

    let specs = list["items"].array_or_empty().iter().map(|volume| &volume["spec"]);
    let paths = specs.filter_map(|spec| spec["hostPath"]["path"].as_str().or(spec["local"]["path"].as_str()));
    Ok(paths.map(PathBuf::from).collect())
}
