//! Finds the cluster that a command is for, if the user names none.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::layout::{self, DEFAULT_NAME, Layout};
use crate::network::kubeconfig;
use crate::{context, nodes, progress};

pub(crate) fn all_clusters(root: &Path) -> Result<Vec<Layout>> {
    Ok(layout::list_clusters(root)?.iter().filter_map(|name| Layout::new(root, name).ok()).collect())
}

/// The named cluster, or else `default` if it exists, that of the current context, or the only one.
pub(crate) fn select(root: &Path, name: Option<&str>) -> Result<Layout> {
    let named = Layout::new(root, name.unwrap_or(DEFAULT_NAME))?;
    if name.is_some() || named.directory.exists() {
        return Ok(named);
    }

    let clusters = all_clusters(root)?;
    let is_only_one = clusters.len() == 1;
    Ok(clusters
        .into_iter()
        .find(|cluster| is_only_one || context::file_if_current(cluster).is_some())
        .unwrap_or(named))
}

/// `default` comes before the current context, which may surprise whoever has just created another cluster.
pub(crate) fn warn_if_not_current(selected: &Layout) -> Result<()> {
    let mut others = all_clusters(selected.root())?.into_iter().filter(|other| other.name != selected.name);
    if let Some(current) = others.find(|other| context::file_if_current(other).is_some()) {
        progress::note(&format!(
            "warning: using {selected}; for that of kubectl's current context, pass --name {}",
            current.name
        ));
    }
    Ok(())
}

fn default_root() -> Result<PathBuf> {
    layout::root(std::env::var_os("SKIFF_CLUSTERS").map(PathBuf::from))
}

/// Replaces a client's error that names the API server of a stopped local cluster with one that says how to start it.
pub fn explain_if_stopped(error: anyhow::Error) -> anyhow::Error {
    let message = format!("{error:#}");
    let is_named = |cluster: &&Layout| {
        kubeconfig::server_url(cluster).is_ok_and(|url| message.contains(&format!("{url}:")))
    };
    let clusters = default_root().and_then(|root| all_clusters(&root)).unwrap_or_default();
    let Some(cluster) = clusters.iter().find(is_named) else { return error };

    nodes::require_server(cluster).err().unwrap_or(error)
}

/// A kubeconfig for the local cluster that this user works with; `None` without one.
///
/// # Errors
/// The cluster is stopped, or `SKIFF_CLUSTER` names one that does not exist.
pub fn find_kubeconfig() -> Result<Option<PathBuf>> {
    let Ok(root) = default_root() else {
        return Ok(None);
    };
    let name = std::env::var("SKIFF_CLUSTER").ok();
    // The home directory of a service account may be unreadable.
    let Ok(clusters) = all_clusters(&root) else { return Ok(None) };
    let cluster = match clusters.into_iter().find(|cluster| context::file_if_current(cluster).is_some()) {
        Some(current) if name.is_none() => current,
        _ => select(&root, name.as_deref())?,
    };
    if name.is_none() && !cluster.directory.exists() {
        return Ok(None);
    }

    nodes::require_server(&cluster)?;
    // The user's file has the context's namespace.
    Ok(Some(context::file_if_current(&cluster).unwrap_or_else(|| cluster.kubeconfig())))
}
