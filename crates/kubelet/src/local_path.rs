//! The node side of the local-path provisioner: publishes the storage directory in a node annotation, and removes the
//! directories of deleted volumes. They are created on first mount, in `volumes::pvc`.
//!
//! The provisioner (`pod_rules::local_path`) decides where a volume is and when it is deleted.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use component::informer::{Change, Informer};
use component::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use pod_rules::local_path::{self, DIRECTORY, Removal, removal_key};
use retry::Backoff;
use serde_json::json;
use tokio::sync::watch;

use crate::paths::Paths;

const RETRY: Backoff = Backoff::from_millis(500, 10_000);

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("failed to update the Node's annotations: {0}")]
    Api(#[from] kube::Error),
    #[error("failed to remove the directory of a deleted PersistentVolume: {0}")]
    Directory(#[from] io::Error),
    #[error("failed to record the storage directory: {0}")]
    Record(io::Error),
}

/// Runs until shutdown. `own` watches this Node.
pub(crate) async fn run(context: Context, own: Informer<Node>, name: String, paths: Paths) {
    let (news, mut changed) = watch::channel(());
    own.on_change(move |_: Change<'_, Node>| news.send_replace(()));
    let key = ObjectKey::new("", name);
    let mut backoff = RETRY;
    loop {
        changed.mark_unchanged();
        let node = own.get(&key);
        let kept = match &node {
            Some(node) => keep(&context, node, &paths).await,
            None => Ok(()),
        };
        if let Err(error) = kept {
            tracing::warn!(%error, "failed to reconcile local-path volumes; retrying");
            backoff.wait().await;
        } else if changed.changed().await.is_err() {
            return;
        }
    }
}

async fn keep(context: &Context, node: &Node, paths: &Paths) -> Result<(), Error> {
    let mut updates: BTreeMap<String, String> = BTreeMap::new();
    let current = paths.storage_dir().to_string_lossy().into_owned();
    if local_path::directory(node) != Some(current.as_str()) {
        remember(paths).map_err(Error::Record)?;
        updates.insert(DIRECTORY.to_owned(), current);
    }
    let wanted = local_path::removals(node).filter(|(_, removal)| *removal == Removal::Wanted);
    let volumes: Vec<String> = wanted.map(|(volume, _)| volume.to_owned()).collect();
    // A volume that cannot be removed does not hold up the others.
    let mut outcome = Ok(());
    for volume in volumes {
        let (directories, key) = (paths.all_storage_dirs(), removal_key(&volume));
        let removal = move || directories.iter().try_for_each(|directory| remove(directory, &volume));
        match small_code::spawn_blocking(removal).await.map_err(io::Error::other)? {
            Ok(()) => drop(updates.insert(key, Removal::Done.as_str().to_owned())),
            Err(error) => outcome = Err(error.into()),
        }
    }
    if updates.is_empty() {
        return outcome;
    }
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let patch = json!({"metadata": {"uid": node.metadata.uid, "annotations": updates}});
    let api: Api<Node> = Api::all(context.client.clone());
    api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await?;
    outcome
}

/// Records a configured storage directory, so that its volumes are still removed after the setting has changed.
fn remember(paths: &Paths) -> io::Result<()> {
    let earlier = Paths { storage_dir: None, ..paths.clone() }.all_storage_dirs();
    if earlier.contains(&paths.storage_dir()) {
        return Ok(());
    }
    let links = paths.storage_links();
    std::fs::create_dir_all(&links)?;
    let number = std::fs::read_dir(&links)?.count();
    std::os::unix::fs::symlink(paths.storage_dir(), links.join(number.to_string()))
}

/// Removes the directory of this volume and nothing else.
fn remove(directory: &Path, volume: &str) -> io::Result<()> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        if name.to_str().is_some_and(|name| local_path::is_directory_of(name, volume)) {
            host::remove::remove_tree(&entry.path())?;
            tracing::info!(directory = %entry.path().display(), "removed the directory of a deleted PersistentVolume");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_storage_directories_are_remembered() {
        let data = tempfile::tempdir().expect("a directory");
        let usual = crate::Config::new("n", data.path()).paths();
        for name in ["a", "b", "a"] {
            remember(&Paths { storage_dir: Some(data.path().join(name)), ..usual.clone() })
                .expect("recorded");
        }
        assert_eq!(usual.all_storage_dirs(), ["a", "b", "storage"].map(|name| data.path().join(name)));
    }

    #[test]
    fn only_the_directories_of_the_volume_are_removed() {
        let directory = tempfile::tempdir().expect("a folder");
        for name in ["pvc-1_default_a", "pvc-11_default_b", "pvc-2_default_pvc-1", "pvc-1"] {
            std::fs::create_dir_all(directory.path().join(name).join("data")).expect("a folder");
        }
        for volume in ["pvc-1", "..", ""] {
            remove(directory.path(), volume).expect("removed");
        }
        let left = std::fs::read_dir(directory.path()).expect("still there");
        let mut left: Vec<_> = left.map(|entry| entry.expect("an entry").file_name()).collect();
        left.sort();
        assert_eq!(left, ["pvc-1", "pvc-11_default_b", "pvc-2_default_pvc-1"]);
        remove(&directory.path().join("none"), "pvc-1").expect("nothing to do");
    }
}
