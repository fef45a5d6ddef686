//! A node's container runtime, as a process outside the node's mount namespace uses it. It needs only the CRI, so the node
//! may run the previous release.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_machinery::image_name::full_image_name;
use cri::messages::ContainerState;
use managed_runtime::archive::PAUSE_IMAGE;
use small_code::CollectBTree;

use crate::containers::host_shutdown::{GraceLimits, Hold, stop_containers};
use crate::images::archives::{RECORD_FILE, read_image_names, read_outcome};
use managed_runtime::choice::RuntimeChoice;

use crate::images::gc::used_images;
use crate::shared::runtime::{POD_NAME, POD_NAMESPACE, Runtime};

const KILLED_EXIT_CODE: i32 = 137;

/// The runtime of a running node.
pub struct NodeRuntime {
    client: cri::Client,
    root: PathBuf,
    data_dir: PathBuf,
    import_record: Option<PathBuf>,
}

/// An image in a node's runtime.
pub struct NodeImage {
    /// The digest of its configuration.
    pub id: String,
    /// Its names with a tag.
    pub tags: Vec<String>,
    /// Its names with a digest.
    pub digests: Vec<String>,
    /// Its size.
    pub bytes: u64,
    /// Whether a container has it, even one that has exited.
    pub is_used: bool,
}

impl NodeImage {
    /// All that refers to it: tags, then digests, then the ID.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.tags.iter().chain(&self.digests).chain([&self.id])
    }
}

/// The full names of an archive's images. It reads the whole file.
pub fn read_archive_names(archive: &Path) -> Result<BTreeSet<String>> {
    Ok(read_image_names(archive)?.iter().map(|name| full_image_name(name)).collect_btree())
}

fn path_in_root(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

impl NodeRuntime {
    /// `root` leads to the node's root directory, and `data_dir` is a path on the node. `None` if no kubelet ever ran there.
    pub fn find(root: &Path, data_dir: &Path) -> Result<Option<Self>> {
        let choice = RuntimeChoice::read(&path_in_root(root, data_dir))?;
        let Some(socket) = choice.socket(data_dir) else { return Ok(None) };
        let data_dir = path_in_root(root, data_dir);
        Ok(Some(Self {
            client: cri::Client::new(&path_in_root(root, &socket)),
            root: root.to_owned(),
            import_record: choice.managed_directory(&data_dir).map(|directory| directory.join(RECORD_FILE)),
            data_dir,
        }))
    }

    /// Whether Skiff runs it, so that it holds nobody else's images.
    pub fn is_managed(&self) -> bool {
        self.import_record.is_some()
    }

    /// How the kubelet's import of an archive in its images directory has ended; `None` if that is not known yet.
    pub fn import_outcome(&self, archive: &Path) -> Option<Result<(), String>> {
        read_outcome(self.import_record.as_ref()?, archive, &path_in_root(&self.root, archive))
    }

    /// Lists the images, except the sandbox image.
    pub async fn list_images(&self) -> Result<Vec<NodeImage>> {
        let mut listed = self.client.images().await?;
        listed.retain(|image| !image.repo_tags.iter().any(|tag| tag == PAUSE_IMAGE));
        let used = used_images(&self.client).await?;

        let mut images = Vec::new();
        for image in listed {
            let mut names = image.repo_tags.iter().chain(&image.repo_digests);
            let is_used = used.contains(&image.id) || names.any(|name| used.contains(name));
            images.push(NodeImage {
                id: image.id,
                tags: image.repo_tags,
                digests: image.repo_digests,
                bytes: image.size,
                is_used,
            });
        }
        Ok(images)
    }

    /// Removes an image with all its names.
    pub async fn remove_image(&self, id: &str) -> Result<()> {
        Ok(Runtime::remove_image(&self.client, id).await?)
    }

    /// Keeps the kubelet from restarting containers.
    pub fn hold_kubelet(&self) -> Result<Hold> {
        Hold::take(&self.data_dir).context("cannot keep the kubelet from restarting containers")
    }

    /// Stops all containers, each within its pod's grace period and `limit`. Returns the pods in which one had to be killed.
    /// Call it in the node's network namespace, for HTTP hooks.
    pub async fn stop_pods(&self, limit: Duration) -> Result<BTreeSet<String>> {
        let mut running = self.client.containers(None).await?;
        running.retain(|container| container.state() == ContainerState::ContainerRunning);
        stop_containers(&self.client, &self.data_dir, GraceLimits { regular: limit, critical: limit })
            .await?;

        let mut killed = BTreeSet::new();
        for container in running {
            let status = match self.client.container(&container.id, false).await {
                Err(error) if error.is_not_found() => continue,
                response => response?.status.unwrap_or_default(),
            };
            if status.exit_code == KILLED_EXIT_CODE {
                let label = |key: &str| container.labels.get(key).map_or("", String::as_str);
                killed.insert(format!("{}/{}", label(POD_NAMESPACE), label(POD_NAME)));
            }
        }
        Ok(killed)
    }
}
