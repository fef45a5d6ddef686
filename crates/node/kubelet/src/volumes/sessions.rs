//! What the kubelet offers to the code that backs up, restores and moves its local-path volumes.
//!
//! That code is above the kubelet. It gets the connections that the server upgrades at [`SESSION_PATH`], and [`NodeVolumes`].

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_client::Context;
use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use local_volumes::hung_paths::PathProber;
use local_volumes::local_path::{self, DeletedVolumes, Limits, quota};
use node_files::paths::Paths;
use offload::PathExt;
use offload::keyed_lock::KeyedLock;
use pod_rules::deleted_volumes::DeletedVolume;
use rustix::fs::{CWD, RenameFlags};
use rustix::io::Errno;
use tokio::sync::OwnedMutexGuard;
use transport::stream::Stream;

use crate::shared::events::EventRecorder;
pub use crate::volumes::pod_pauses::Pause;
use local_volumes::volume_inventory;

use crate::volumes::pod_pauses::PodPauser;
use crate::volumes::replaced_directory::{UsedDirectory, find_lack};
pub use crate::volumes::replaced_directory::{birth_record, birth_time, recorded_birth};

/// The kubelet's endpoint, which takes a POST.
pub const SESSION_PATH: &str = "volume-sessions";
/// The protocol that the request upgrades to.
pub const SESSION_PROTOCOL: &str = "skiff-volumes.v1";

/// Serves a session until its connection closes.
pub trait SessionHandler: Send + Sync {
    /// The peer may create `nodes/proxy`, and is not otherwise trusted.
    fn serve(&self, stream: Stream, volumes: NodeVolumes) -> BoxFuture<'static, ()>;
}

/// Runs before each change of a simulated node's directories, which fails if this does.
pub type DiskFault = Arc<dyn Fn() -> io::Result<()> + Send + Sync>;

/// The local-path volumes of this node, and their pods. What is not async blocks.
#[derive(Clone)]
pub struct NodeVolumes {
    /// Acts as the node.
    pub context: Context,
    /// The node's name.
    pub node_name: String,
    pub(crate) paths: Paths,
    /// `None` in a simulation.
    pub(crate) pauser: Option<PodPauser>,
    pub(crate) disk_fault: Option<DiskFault>,
    pub(crate) prober: Arc<PathProber>,
    pub(crate) deleted: Arc<DeletedVolumes>,
    pub(crate) locks: Arc<KeyedLock<String>>,
}

impl NodeVolumes {
    /// Those of a simulated node, whose directories are real and whose pods are not.
    pub fn simulated(context: Context, node_name: String, data_dir: PathBuf, disk_fault: DiskFault) -> Self {
        let paths = Paths::under(&data_dir);
        let events = EventRecorder::new(&context, &node_name, None);
        let limits = Limits { thresholds: Default::default() };
        Self {
            deleted: DeletedVolumes::new(
                context.clone(),
                &node_name,
                paths.clone(),
                events.recorder(),
                limits,
            ),
            context,
            node_name,
            paths,
            pauser: None,
            disk_fault: Some(disk_fault),
            prober: Arc::default(),
            locks: Arc::default(),
        }
    }

    fn before_change(&self) -> io::Result<()> {
        self.disk_fault.as_ref().map_or(Ok(()), |fault| fault())
    }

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

    /// Fails if the PV's path leads to other files than its own, as that of a `pathPattern` can.
    pub fn check_directory(&self, volume: &PersistentVolume, path: &Path) -> Result<()> {
        Ok(local_path::check_directory(volume, path)?)
    }

    /// Whether a volume's directory has been replaced by one that lacks its files. `born` is what its PVC has recorded.
    pub fn lacks_files(&self, path: &Path, born: Option<Timestamp>) -> io::Result<bool> {
        let used = born.map(|born| UsedDirectory::BornAt(born.as_second()));
        Ok(find_lack(path, &volume_inventory::compare(&self.paths, path)?, used)?.is_some())
    }

    /// Records that a directory which has just become the volume's is complete, even if it has fewer files than the last.
    pub fn accept_directory(&self, path: &Path) {
        volume_inventory::accept(&self.paths, path);
    }

    /// Whether what is at a path that the PV has had is its own.
    pub fn owns_directory(&self, volume: &PersistentVolume, path: &Path) -> Result<bool> {
        Ok(local_path::owns_directory(volume, path)?)
    }

    /// Durably makes a directory the PV's, which is missing.
    pub fn put_in_place(&self, volume: &PersistentVolume, directory: &Path, path: &Path) -> Result<()> {
        self.before_change()?;
        local_path::put_in_place(&self.paths, volume, directory, path)
            .and_then(|()| self.forget(directory))
            .with_context(|| format!("cannot rename {} to {}", directory.display(), path.display()))
    }

    /// Takes a copy of the volume away, and keeps it as a deleted volume is kept.
    pub fn put_away(&self, volume: &PersistentVolume, copy: &Path) -> Result<()> {
        self.before_change()?;
        self.deleted
            .put_away(volume, copy, true)
            .and_then(|()| self.forget(copy))
            .with_context(|| format!("cannot remove {}", copy.display()))
    }

    /// The deleted volume with this ID, or else the latest that was this PV; and its base directory.
    pub fn find_deleted(&self, volume: &str, id: Option<&str>) -> Option<(DeletedVolume, PathBuf)> {
        self.deleted.find(volume, id)
    }

    /// Durably makes a deleted volume's files the PV's directory, which is missing.
    pub fn undelete(&self, id: &str, volume: &PersistentVolume, path: &Path) -> Result<()> {
        self.before_change()?;
        self.deleted
            .give_back(id, volume, path)
            .and_then(|()| self.paths.known_mounts().remember(path))
            .with_context(|| format!("cannot bring the deleted volume {id} back to {}", path.display()))
    }

    /// What deleted volumes would give up on the disk of a directory.
    pub fn purgeable_bytes(&self, directory: &Path) -> Result<u64> {
        Ok(self.deleted.bytes_beside(directory)?)
    }

    /// The UIDs of the pods for which this PV, or this directory, is set up.
    pub fn pods_using(&self, volume: &str, directory: &Path) -> io::Result<Vec<String>> {
        crate::volumes::pods_with_volume(&self.paths, volume, directory)
    }

    /// Freezes pods for at most `limit`. Their probes do not fail meanwhile.
    pub async fn pause(&self, pod_uids: Vec<String>, limit: Duration) -> Result<Pause> {
        self.pauser.as_ref().context("a simulated node pauses no pod")?.pause(pod_uids, limit).await
    }

    /// Creates a directory beside a volume's, as the volume's own is created.
    pub fn create(&self, directory: &Path) -> Result<()> {
        self.before_change()?;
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
        self.before_change()?;
        let rename = || {
            if to.lstat().is_ok() {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            local_path::record_directory(&self.paths, to)?;
            local_path::rename_durably(from, to)?;
            self.forget(from)
        };
        rename().with_context(|| format!("cannot rename {} to {}", from.display(), to.display()))
    }

    /// Durably swaps a directory with that of the volume.
    pub fn exchange(&self, directory: &Path, volume: &Path) -> Result<()> {
        self.before_change()?;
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
        self.before_change()?;
        let remove = || {
            if directory.lstat().is_ok() {
                quota::erase(directory)?;
                sync_parent(directory)?;
            }
            self.forget(directory)
        };
        remove().with_context(|| format!("cannot remove {}", directory.display()))
    }

    fn forget(&self, directory: &Path) -> io::Result<()> {
        volume_inventory::forget(&self.paths, directory)?;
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
