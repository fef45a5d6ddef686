//! Takes the directories of deleted volumes away, to where `deleted` keeps them. The provisioner asks for that in an annotation of the Node, which also gets
//! the confirmation.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use api_client::controller::{self, Next};
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::api::{Patch, PatchParams};
use node_files::paths::Paths;
use offload::PathExt;
use pod_rules::local_path::{self, Removal, removal_key};
use serde_json::json;
use small_code::StableSort;

use super::DeletedVolumes;
use super::patterns::PatternPath;
use crate::hung_paths::PathProber;

/// Several, so that a large volume or a share that hangs does not hold up the others.
const WORKERS: usize = 4;
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// Removes the directories that the provisioner asks this node to remove.
pub struct Remover {
    /// The node's client and tasks.
    pub context: Context,
    /// Watches this Node.
    pub own_node: Informer<Node>,
    /// Its name.
    pub node_name: String,
    /// The node's files.
    pub paths: Paths,
    /// Reports failures.
    pub events: Recorder,
    /// Guards against file systems that hang.
    pub prober: PathProber,
    /// Keeps the directories for a while.
    pub deleted: Arc<DeletedVolumes>,
}

impl Remover {
    /// Starts workers that run until shutdown.
    pub fn start(self) {
        let queue = WorkQueue::with_max_backoff(MAX_BACKOFF);
        let requests = queue.clone();
        self.own_node.on_change(move |change: Change<'_, Node>| {
            for volume in requested_volumes(change.latest()) {
                requests.add(ObjectKey::new("", volume));
            }
        });

        let Context { tasks, shutdown, .. } = self.context.clone();
        let remover = Arc::new(self);
        controller::run(&tasks, shutdown, "local-path-removal", queue, WORKERS, move |key| {
            let remover = remover.clone();
            async move {
                let removal = remover.context.shutdown.run_until_cancelled(remover.reconcile(&key.name));
                removal.await.transpose().map(|_| Next::Done)
            }
        });
    }

    async fn reconcile(&self, name: &str) -> Result<()> {
        let Some(node) = self.own_node.get(&ObjectKey::new("", &self.node_name)) else { return Ok(()) };
        if !requested_volumes(&node).any(|requested| requested == name) {
            return Ok(());
        }

        // The PV must confirm the request. A missing one does not, since the files of a retained volume outlive it.
        let client = &self.context.client;
        let volume = Api::<PersistentVolume>::all(client.clone()).get(name).await.map_err(|error| {
            anyhow!("keeping the directory of PersistentVolume {name}, which cannot be read: {error}")
        })?;
        ensure!(
            local_path::awaits_removal_from(&volume, &self.node_name),
            "keeping the directory of PersistentVolume {name}: it is not released from this node with the policy Delete"
        );

        if let Err(error) = self.remove_directory(&volume).await {
            let note = format!("Failed to remove the directory on node {}: {error}", self.node_name);
            self.events.event(&reference(&volume), EventType::Warning, "VolumeFailedDelete", &note);
            return Err(error);
        }

        let annotations = json!({removal_key(name): Removal::Done.as_str()});
        let patch = json!({"metadata": {"uid": node.metadata.uid, "annotations": annotations}});
        Api::<Node>::all(client.clone())
            .patch(&self.node_name, &PatchParams::default(), &Patch::Merge(patch))
            .await?;
        Ok(())
    }

    async fn remove_directory(&self, volume: &PersistentVolume) -> Result<()> {
        let path = path_of(volume);
        let storage_dirs = self.storage_dirs_to_search(volume, path);
        self.prober.check_responds(path.parent().unwrap_or(path)).await?;
        for directory in &storage_dirs {
            self.prober.check_responds(directory).await?;
        }

        // Its files would stay on the disk, with no volume to show for them.
        if !path.is_present()
            && path.is_absolute()
            && let Some(missing) = self.paths.known_mounts().find_missing(path)?
        {
            return Err(missing.into());
        }

        let (paths, deleted, volume) = (self.paths.clone(), self.deleted.clone(), volume.clone());
        let removal = move || put_directories_away(&paths, &deleted, &volume, &storage_dirs);
        Ok(small_code::spawn_blocking(removal).await??)
    }

    /// Only those that can hold the volume at `path`, since another one may hang.
    fn storage_dirs_to_search(&self, volume: &PersistentVolume, path: &Path) -> Vec<PathBuf> {
        let all = self.paths.all_storage_dirs();
        if let Some(parent) = all.iter().find(|directory| Some(directory.as_path()) == path.parent()) {
            return vec![parent.clone()];
        }
        // A PV may also name a storage directory by another path, such as a symlink.
        let is_recorded = self.paths.is_node_path_volume(path) || PatternPath::of(volume, path).is_some();
        if is_recorded { Vec::new() } else { all }
    }
}

fn requested_volumes(node: &Node) -> impl Iterator<Item = &str> {
    local_path::removals(node).filter(|(_, removal)| *removal == Removal::Wanted).map(|(volume, _)| volume)
}

fn path_of(volume: &PersistentVolume) -> &Path {
    Path::new(local_path::path(volume).unwrap_or_default())
}

/// Takes the directories of this volume away, and nothing else.
pub(super) fn put_directories_away(
    paths: &Paths,
    deleted: &DeletedVolumes,
    volume: &PersistentVolume,
    storage_dirs: &[PathBuf],
) -> io::Result<()> {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let is_of_volume = |path: &PathBuf| {
        local_path::is_directory_of(&path.file_name().unwrap_or_default().to_string_lossy(), name)
    };
    let path = path_of(volume);
    let pattern = PatternPath::of(volume, path);

    let mut directories = Vec::new();
    for storage in storage_dirs {
        directories.extend(node_files::files::list(storage)?.into_iter().filter(is_of_volume));
    }
    // From a `nodePath`, only what this node has created there.
    let mut links = node_files::files::list(&paths.node_path_links())?;
    links.retain(is_of_volume);
    for link in &links {
        directories.push(offload::fs::read_link(link)?);
    }
    if let Some(pattern) = &pattern {
        directories.retain(|directory| directory != path);
        if pattern.is_owned()? {
            directories.push(path.to_owned());
        }
    }

    // The copies come first, so they are purged before the volume itself.
    let is_copy = |directory: &Path| directory.file_name() != path.file_name();
    directories.stable_sort_by_key(|directory| !is_copy(directory));
    for directory in &directories {
        deleted.put_away(volume, directory, is_copy(directory))?;
    }

    links.iter().try_for_each(|link| node_files::files::remove_file(link))?;
    pattern.map_or(Ok(()), |pattern| pattern.release())
}
