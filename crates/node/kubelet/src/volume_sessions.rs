//! What the kubelet offers to the code that backs up, restores and moves its local-path volumes.
//!
//! That code is above the kubelet. It gets the connections that the server upgrades at [`SESSION_PATH`], and [`NodeVolumes`].

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_client::Context;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::PersistentVolume;
use offload::PathExt;
use rustix::fs::{CWD, RenameFlags};
use rustix::io::Errno;
use tokio::sync::OwnedMutexGuard;
use transport::stream::Stream;

use crate::hung_paths::PathProber;
use crate::keyed_lock::KeyedLock;
pub use crate::local_path::Pause;
use crate::local_path::{self, PodPauser, quota};
use crate::paths::Paths;

/// The kubelet's endpoint, which takes a POST.
pub const SESSION_PATH: &str = "volume-sessions";
/// The protocol that the request upgrades to.
pub const SESSION_PROTOCOL: &str = "skiff-volumes.v1";

/// Serves a session until its connection closes.
pub trait SessionHandler: Send + Sync {
    /// The peer may create `nodes/proxy`, and is not otherwise trusted.
    fn serve(&self, stream: Stream, volumes: NodeVolumes) -> BoxFuture<'static, ()>;
}

/// The local-path volumes of this node, and their pods. What is not async blocks.
#[derive(Clone)]
pub struct NodeVolumes {
    /// Acts as the node.
    pub context: Context,
    /// The node's name.
    pub node_name: String,
    pub(crate) paths: Paths,
    pub(crate) pauser: PodPauser,
    pub(crate) prober: Arc<PathProber>,
    pub(crate) locks: Arc<KeyedLock<String>>,
}

impl NodeVolumes {
    /// Waits until no other session works on this PV.
    pub async fn lock(&self, volume: &str) -> OwnedMutexGuard<()> {
        self.locks.lock(volume.to_owned()).await
    }

    /// Fails if the disk of a directory hangs or is not mounted. The directory need not exist.
    pub async fn check_disk(&self, directory: &Path) -> Result<()> {
        self.prober.check_responds(directory).await?;
        match self.paths.known_mounts().find_missing(directory)? {
            Some(missing) => Err(missing.into()),
            None => Ok(()),
        }
    }

    /// The UIDs of the pods for which this PV, or this directory, is set up.
    pub fn pods_using(&self, volume: &str, directory: &Path) -> io::Result<Vec<String>> {
        crate::volumes::pods_with_volume(&self.paths, volume, directory)
    }

    /// Freezes pods for at most `limit`. Their probes do not fail meanwhile.
    pub async fn pause(&self, pod_uids: Vec<String>, limit: Duration) -> Result<Pause> {
        self.pauser.pause(pod_uids, limit).await
    }

    /// Creates a directory beside a volume's, as the volume's own is created.
    pub fn create(&self, directory: &Path) -> Result<()> {
        local_path::create_recorded_directory(&self.paths, directory)
            .and_then(|()| self.paths.known_mounts().remember(directory))
            .with_context(|| format!("cannot create {}", directory.display()))
    }

    /// Gives a directory that is to become the volume the volume's quota, if it has one.
    pub fn enforce_size(&self, volume: &PersistentVolume, directory: &Path) -> Result<()> {
        quota::enforce(&self.paths, volume, directory)
    }

    /// Durably renames a directory to an unused name beside it.
    pub fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let rename = || {
            if to.lstat().is_ok() {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            local_path::record_directory(&self.paths, to)?;
            offload::fs::rename(from, to)?;
            sync_parent(to)?;
            self.forget(from)
        };
        rename().with_context(|| format!("cannot rename {} to {}", from.display(), to.display()))
    }

    /// Durably swaps a directory with that of the volume.
    pub fn exchange(&self, directory: &Path, volume: &Path) -> Result<()> {
        match offload::in_place(|| {
            rustix::fs::renameat_with(CWD, directory, CWD, volume, RenameFlags::EXCHANGE)
        }) {
            // NFS and older ZFS cannot. A crash in between leaves the volume missing, which keeps pods from starting.
            Err(Errno::INVAL) => {
                let aside = directory.with_added_extension("old");
                self.rename(volume, &aside)?;
                self.rename(directory, volume)?;
                self.rename(&aside, directory)
            }
            swapped => (swapped.map_err(io::Error::from).and_then(|()| sync_parent(volume)))
                .with_context(|| format!("cannot replace {}", volume.display())),
        }
    }

    /// Durably removes a directory, if it exists.
    pub fn remove(&self, directory: &Path) -> Result<()> {
        let remove = || {
            if directory.lstat().is_ok() {
                quota::release(directory)?;
                host::remove::remove_tree(directory)?;
                sync_parent(directory)?;
            }
            self.forget(directory)
        };
        remove().with_context(|| format!("cannot remove {}", directory.display()))
    }

    fn forget(&self, directory: &Path) -> io::Result<()> {
        match directory.file_name() {
            Some(name) if self.paths.is_node_path_volume(directory) => {
                offload::fs::remove_file(self.paths.node_path_links().join(name))
            }
            _ => Ok(()),
        }
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    offload::fs::File::open(path.parent().unwrap_or(path))?.sync_all()
}
