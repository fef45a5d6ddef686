//! The volume manager: sets up volumes before containers start, refreshes them while they run, and tears them down.
//! Unsupported types are rejected with an error. Attaching and provisioning happen elsewhere.
//!
//! This part also owns CSI, and pauses pods for their backups. It starts no container, and leaves the directories of local
//! volumes to the crate `local-volumes`.

mod claim_records;
pub(crate) mod cloud_disks;
pub mod csi;
mod csi_checks;
mod empty_dir;
mod env_files;
pub(crate) mod filesystems;
mod host_path;
mod images;
mod inventories;
mod local;
mod missing_data;
mod mounts;
mod nested_mounts;
mod nfs;
pub(crate) mod ownership;
pub(crate) mod pod_pauses;
mod pvc;
pub(crate) mod replaced_directory;
mod runtime_socket;
pub mod sessions;
mod size_limits;
mod states;
mod trust_bundles;
mod upstream_names;

mod payload;
mod projected;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::anyhow;
use api_client::Context;
use api_client::events::EventType;
use host::mount::Mounts;
use host_setup::standard_paths::cni::CniDirectories;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Volume};
use node_files::io_error::NodeIoError;
use node_files::paths::{Paths, clean_path, resolve_kubelet_path};
use offload::PathExt;
use offload::keyed_lock::KeyedLock;
use small_code::CollectBTree;
use tokio::time::Instant;

use self::csi::CsiManager;
use self::empty_dir::Medium;
use self::nested_mounts::NestedMounts;
use self::payload::Files;
use crate::images::ImageManager;
use crate::rules::node_info::NodeInfo;
use crate::rules::pod::{uid, used_volumes};
use crate::shared::events::EventRecorder;
use crate::shared::runtime::Runtime;

pub use claim_records::host_volumes_of_pods;
pub(crate) use claim_records::{CLAIMS_DIR, pods_with_volume};
pub(crate) use env_files::env_files;
pub(crate) use images::RuntimeImageMounts;
pub(crate) use inventories::keep_inventories;
pub(crate) use mounts::{MountParts, termination_file};
pub(crate) use projected::Projector;
pub(crate) use pvc::claim_name;
pub(crate) use runtime_socket::RuntimeSocket;

#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeError {
    #[error("MountVolume.SetUp failed for volume {volume:?} : {reason}")]
    SetUp { volume: String, reason: anyhow::Error },
    /// It has held data that is not there now. A person will act, and then expects the pod to start soon.
    #[error("MountVolume.SetUp failed for volume {volume:?} : {reason}")]
    DataMissing { volume: String, reason: String },
    /// Staging a CSI volume failed, or mounting a local device.
    #[error("MountVolume.MountDevice failed for volume {volume:?} : {reason}")]
    MountDevice { volume: String, reason: anyhow::Error },
    #[error("MountVolume.NodeAffinity check failed for volume {volume:?} : {reason}")]
    NodeAffinity { volume: String, reason: anyhow::Error },
    #[error("Node has reached its volume attachment limit: unattached volumes=[{volume}]: {reason}")]
    AttachLimit { volume: String, reason: String },
    /// Its PVC or PersistentVolume could not be resolved.
    #[error(
        "Unable to attach or mount volumes: unmounted volumes=[{volume}], unattached volumes=[], failed to process \
         volumes=[{volume}]: {reason}"
    )]
    Unprocessed { volume: String, reason: anyhow::Error },
}

impl VolumeError {
    fn set_up(volume: &str, reason: impl std::fmt::Display) -> Self {
        Self::SetUp { volume: volume.to_owned(), reason: anyhow!("{reason:#}") }
    }

    fn mount_device(volume: &str, reason: impl std::fmt::Display) -> Self {
        Self::MountDevice { volume: volume.to_owned(), reason: anyhow!("{reason:#}") }
    }
}

pub(crate) struct VolumeManager {
    pub context: Context,
    pub paths: Paths,
    pub cni: CniDirectories,
    pub node: Arc<NodeInfo>,
    pub events: EventRecorder,
    pub runtime: Arc<dyn Runtime>,
    pub runtime_socket: RuntimeSocket,
    pub mounts: Arc<dyn Mounts>,
    pub images: Arc<ImageManager>,
    /// Held while an image volume is mounted.
    pub image_mounts: KeyedLock<PathBuf>,
    /// By pod UID. Held during a set-up, so that the teardown waits until a cancelled one has really stopped.
    pub set_ups: KeyedLock<String>,
    /// By the name of a PersistentVolume. Held while what a pod gets depends on the volume's other pods.
    pub claim_locks: KeyedLock<String>,
    /// By pod UID. Held while a local device is formatted and mounted, which outlives a cancelled set-up.
    pub device_mounts: KeyedLock<String>,
    pub csi: Arc<CsiManager>,
    pub projector: Arc<Projector>,
    pub path_prober: local_volumes::hung_paths::PathProber,
    pub states: states::VolumeStates,
}

/// A CSI or local volume, which is checked periodically.
struct MountedVolume<'a> {
    volume: &'a Volume,
    /// `None` for a local volume.
    driver: Option<String>,
    target: PathBuf,
    /// This process had set it up before this pass.
    was_mounted: bool,
}

struct SetUpResult<'a> {
    volume: &'a Volume,
    /// This process had set it up before.
    was_mounted: bool,
    /// When the volume must be refreshed.
    prepared: Result<Option<Timestamp>, VolumeError>,
}

/// A volume that was set up or refreshed.
#[derive(Default)]
struct Prepared {
    refresh_at: Option<Timestamp>,
    /// The digest of the files that were written.
    written: Option<u64>,
}

/// The path of a volume that is not a hostPath.
pub(crate) fn volume_path(pod_dir: &Path, volume: &Volume) -> PathBuf {
    if volume.nfs.is_some() {
        return nfs::mount_point(pod_dir, &volume.name);
    }

    let directory = volume_dir(pod_dir, volume);
    if volume.csi.is_some() {
        return directory.join("mount");
    }

    if pvc::uses_pvc(volume)
        && let Some((_, target)) = pvc::read_link(pod_dir, volume)
    {
        return target;
    }
    directory
}

fn volume_dir(pod_dir: &Path, volume: &Volume) -> PathBuf {
    if pvc::uses_pvc(volume) {
        return pod_dir.join(CLAIMS_DIR).join(&volume.name);
    }
    pod_dir
        .join("volumes")
        .join(format!("kubernetes.io~{}", plugin_directory_name(volume)))
        .join(&volume.name)
}

/// The name of the volume's plugin in metrics. That of a PVC is known only once it is resolved.
fn metrics_plugin_name(volume: &Volume) -> Option<String> {
    match &volume.csi {
        Some(source) => Some(csi::plugin_name(&source.driver)),
        None if volume.host_path.is_some() => Some("kubernetes.io/host-path".to_owned()),
        None if pvc::uses_pvc(volume) => None,
        None => Some(format!("kubernetes.io/{}", plugin_directory_name(volume))),
    }
}

fn plugin_directory_name(volume: &Volume) -> &'static str {
    if volume.config_map.is_some() {
        "configmap"
    } else if volume.secret.is_some() {
        "secret"
    } else if volume.downward_api.is_some() {
        "downward-api"
    } else if volume.projected.is_some() {
        "projected"
    } else if volume.image.is_some() {
        "image"
    } else if volume.csi.is_some() {
        "csi"
    } else if volume.nfs.is_some() {
        "nfs"
    } else {
        "empty-dir"
    }
}

impl VolumeManager {
    /// Sets up or refreshes the volumes that the pod's containers use. Returns when the next refresh is due.
    pub async fn prepare(&self, pod: &Pod, pod_ips: &[String]) -> Result<Option<Timestamp>, VolumeError> {
        let _set_up = self.set_ups.lock(uid(pod).to_owned()).await;
        let nested = NestedMounts::of(pod);

        // All at once, as upstream: one slow driver or server must not add to the wait for the others.
        let set_ups: Vec<_> =
            used_volumes(pod).map(|volume| self.set_up_volume(pod, pod_ips, &nested, volume)).collect();
        let results = futures::future::join_all(set_ups).await;

        let mut refresh: Option<Timestamp> = None;
        let mut first_error = None;
        let mut to_check = Vec::new();
        for SetUpResult { volume, was_mounted, prepared } in results {
            if prepared.is_ok() && (volume.csi.is_some() || pvc::uses_pvc(volume)) {
                let target = volume_path(&self.paths.pod_dir(uid(pod)), volume);
                let driver = self.csi.driver_at(&target);
                if driver.is_some() || self.is_local_volume(pod, volume) {
                    to_check.push(MountedVolume { volume, driver, target, was_mounted });
                }
            }

            // A deleted ConfigMap must not stop the other volumes, such as the token's, from being refreshed.
            match prepared {
                Ok(due) => refresh = earliest(refresh, due),
                Err(error @ VolumeError::AttachLimit { .. }) => first_error = Some(error),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }

        // Last, and not in the first pass after a kubelet restart: containers must not wait for a slow driver.
        for MountedVolume { volume, driver, target, was_mounted } in to_check {
            if was_mounted {
                match driver {
                    Some(driver) => self.check_csi_volume(pod, volume, &driver, &target).await,
                    None => self.check_local_volume(pod, volume, &target).await,
                }
            }
            refresh = earliest(refresh, Some(self.context.clock.now() + csi::CHECK_INTERVAL));
        }

        first_error.map_or(Ok(refresh), Err)
    }

    async fn set_up_volume<'a>(
        &self,
        pod: &Pod,
        pod_ips: &[String],
        nested: &NestedMounts<'_>,
        volume: &'a Volume,
    ) -> SetUpResult<'a> {
        let was_mounted = self.states.is_mounted(uid(pod), &volume.name);
        let started = Instant::now();
        let mut plugin = metrics_plugin_name(volume);

        let prepared = if pvc::uses_pvc(volume) {
            // Boxed, or every volume of the pod would hold the memory that this one needs.
            Box::pin(self.prepare_claim(pod, volume, &mut plugin)).await.map(|()| Prepared::default())
        } else {
            let prepared = self.prepare_inline_volume(pod, pod_ips, nested, volume).await;
            prepared.map_err(|reason| VolumeError::SetUp { volume: volume.name.clone(), reason })
        };

        if prepared.is_ok() && !was_mounted {
            self.add_upstream_name(pod, volume).await;
        }
        if let Some(plugin) = plugin {
            self.states.record_set_up(uid(pod), &volume.name, &plugin, started, prepared.is_ok());
        }
        if let Ok(Prepared { written: Some(digest), .. }) = prepared {
            self.states.record_files(uid(pod), &volume.name, digest);
        }

        SetUpResult { volume, was_mounted, prepared: prepared.map(|prepared| prepared.refresh_at) }
    }

    fn path_of(&self, pod: &Pod, volume: &Volume) -> PathBuf {
        match &volume.host_path {
            Some(source) => resolve_kubelet_path(&self.paths.data_dir, Path::new(&source.path)),
            None => volume_path(&self.paths.pod_dir(uid(pod)), volume),
        }
    }

    /// Warns if a hostPath is a CNI directory that cannot be used. An installer of a CNI plugin would otherwise wait, or do
    /// nothing, without an error.
    async fn prepare_cni_path(&self, pod: &Pod, path: &Path) -> std::io::Result<()> {
        let cni = self.cni.clone();
        let path = path.to_owned();
        if let Err(problem) = small_code::spawn_blocking(move || cni.prepare_host_path(&path)).await? {
            self.events.pod_event(pod, EventType::Warning, "CNIDirectory", problem.to_string());
        }
        Ok(())
    }

    fn is_mount_point(&self, path: &Path) -> std::io::Result<bool> {
        Ok(self.mounts.under(path)?.iter().any(|at| at == path))
    }

    /// Whether this process has set the volume up, or finds it mounted by a set-up that completed. Not every CSI driver
    /// publishes with a mount.
    fn is_mounted(&self, pod: &Pod, volume: &Volume, path: &Path) -> std::io::Result<bool> {
        Ok(self.states.is_mounted(uid(pod), &volume.name)
            || (self.is_mount_point(path)? && !self.csi.is_incomplete_at(path)))
    }

    /// Sets up or refreshes a volume that is not a PVC.
    async fn prepare_inline_volume(
        &self,
        pod: &Pod,
        pod_ips: &[String],
        nested: &NestedMounts<'_>,
        volume: &Volume,
    ) -> anyhow::Result<Prepared> {
        let path = self.path_of(pod, volume);
        if let Some(source) = &volume.host_path {
            // Only once, as upstream: a refresh must not create what an administrator has removed or unmounted.
            if !self.states.is_mounted(uid(pod), &volume.name) {
                self.path_prober.check_responds(&path).await?;
                self.prepare_cni_path(pod, &path).await?;
                self.prepare_host_path(pod, volume, source, &path)?;
            }
            return Ok(Prepared::default());
        }

        // An image volume is pulled when the first container that mounts it is created.
        if volume.image.is_some() {
            return Ok(Prepared::default());
        }

        if let Some(source) = csi::inline_source(pod, volume) {
            if !self.is_mounted(pod, volume, &path)? {
                Box::pin(self.csi.publish(pod, &source)).await?;
            }
            return Ok(Prepared::default());
        }

        if let Some(source) = &volume.nfs {
            self.mount_nfs(source, &[], false, &path).await?;
            return Ok(Prepared::default());
        }

        if let Some(source) = &volume.empty_dir {
            self.set_up_empty_dir(pod, source, &path)?;
            return Ok(Prepared::default());
        }

        let Some(projected) = self.projector.collect_files(pod, pod_ips, volume).await? else {
            return Err(unsupported_type_error(volume));
        };
        let written = self
            .write_files(pod, volume, nested, &path, projected.files)
            .map_err(NodeIoError::during("write", &path))?;
        Ok(Prepared { refresh_at: projected.refresh_at, written })
    }

    /// Writes a configMap, secret, downwardAPI or projected volume. Returns the digest of its files, unless it has just got them.
    fn write_files(
        &self,
        pod: &Pod,
        volume: &Volume,
        nested: &NestedMounts<'_>,
        path: &Path,
        files: Files,
    ) -> std::io::Result<Option<u64>> {
        // The API accepts paths such as `./app.conf`, which charts often have.
        let mut files: Files =
            files.into_iter().map(|(path, file)| (clean_path(&path), file)).collect_btree();
        if ownership::fs_group(pod).is_some() {
            for file in files.values_mut() {
                file.mode |= 0o440;
            }
        }

        // A change of any object refreshes all of the pod's volumes. Rotating all would otherwise cost the square of their number.
        let mount_points = nested.mount_points(&volume.name, &files);
        let digest = digest_of(&files, &mount_points);
        if self.states.has_recent_files(uid(pod), &volume.name, digest) {
            return Ok(None);
        }

        let is_secret = volume.secret.is_some() || volume.projected.is_some();
        let medium = if is_secret { Medium::Memory { size: None } } else { Medium::Disk };
        let root_mode = if volume.config_map.is_some() { 0o777 } else { 0o1777 };
        offload::in_place(|| {
            self.create_directory(path, medium)?;
            ownership::set_root(pod, path, root_mode)
        })?;
        for mount_point in mount_points {
            host::files::create_dir_if_missing(&path.join(mount_point), 0o755)?;
        }

        // Named as by upstream's `AtomicWriter`, because programs that watch the volume skip the directory by its name.
        let time = self.context.clock.now().strftime("%Y_%m_%d_%H_%M_%S");
        let generation = format!("{time}.{}", self.context.entropy.u64() >> 32);
        host::files::project(path, &files, &generation)?;
        Ok(Some(digest))
    }

    /// Records what the pod's volumes hold now.
    pub async fn refresh_inventories(&self, uid: &str) {
        inventories::refresh_inventories(&self.paths, &[self.paths.pod_dir(uid)]).await;
    }

    /// Unmounts and removes the pod's volumes. Its containers must have stopped.
    pub async fn teardown(&self, uid: &str) -> anyhow::Result<()> {
        let started = Instant::now();
        let result = self.unmount_all(uid).await;
        self.states.record_teardown(uid, started, result.is_ok());
        result
    }

    async fn unmount_all(&self, uid: &str) -> anyhow::Result<()> {
        let directory = self.paths.pod_dir(uid);
        let _no_set_up_in_progress = self.set_ups.lock(uid.to_owned()).await;
        let _no_mount_in_progress = self.device_mounts.lock(uid.to_owned()).await;
        self.refresh_inventories(uid).await;

        // A subPath keeps its volume's file system mounted, so it goes before the driver unstages the volume.
        self.unmount_under(directory.join("volume-subpaths")).await?;
        self.csi.unpublish_all(uid).await?;
        self.unmount_under(directory.clone()).await?;
        self.release_images(uid).await?;

        for part in ["volumes", "volumeDevices", "volume-subpaths", CLAIMS_DIR] {
            host::files::remove::remove_tree(&directory.join(part))?;
        }
        Ok(())
    }

    async fn unmount_under(&self, directory: PathBuf) -> std::io::Result<()> {
        if !directory.is_present() {
            return Ok(());
        }

        let mounts = self.mounts.clone();
        run_blocking(move || host::mount::unmount_under(mounts.as_ref(), &directory)).await
    }

    /// Whether tearing down a pod's volumes may have to wait for a CSI driver, an NFS server or the removal of many files.
    pub fn may_be_slow_to_tear_down(&self, uid: &str) -> bool {
        let pod_dir = self.paths.pod_dir(uid);
        csi::has_volumes(&self.paths, uid)
            || nfs::mount_point(&pod_dir, "").is_present()
            || pod_dir.join("volumes/kubernetes.io~empty-dir").is_present()
    }
}

/// Runs work that blocks for as long as a volume's server is down. The kubelet's shutdown does not wait for it. There is no
/// timeout, so that each operation of a pod holds at most one thread.
async fn run_blocking(work: impl FnOnce() -> std::io::Result<()> + Send + 'static) -> std::io::Result<()> {
    small_code::spawn_blocking(work).await?
}

fn digest_of(files: &Files, mount_points: &[&Path]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for (path, file) in files {
        (path, &file.bytes, file.mode, file.user).hash(&mut hasher);
    }
    mount_points.hash(&mut hasher);
    hasher.finish()
}

/// The earlier of two refresh times, where `None` means never.
fn earliest(first: Option<Timestamp>, second: Option<Timestamp>) -> Option<Timestamp> {
    first.into_iter().chain(second).min()
}

fn unsupported_type_error(volume: &Volume) -> anyhow::Error {
    let fields = api_client::api::to_json_value(volume).ok();
    let kind = fields.as_ref().and_then(|fields| fields.as_object()?.keys().find(|field| *field != "name"));
    anyhow!(
        "volume type {:?} is not supported; use configMap, csi, downwardAPI, emptyDir, ephemeral, hostPath, image, nfs, \
         persistentVolumeClaim, projected or secret",
        kind.map_or("", String::as_str)
    )
}
