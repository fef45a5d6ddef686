//! PVC volumes. The pod's directory gets a symlink to the PersistentVolume's path, so it stays known while the API
//! server is down, and teardown removes the link and no data.
//!
//! CSI volumes are mounted by [`crate::volumes::csi`], NFS volumes by [`super::nfs`] and local ones by [`super::local`]. hostPath volumes
//! are used where they are. The link of a block volume is in a directory of its own, so that it is never taken for a file system.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use api_client::Api;
use api_client::events::EventType;
use k8s_openapi::api::core::v1::{
    HostPathVolumeSource, Node, PersistentVolume, PersistentVolumeClaim, Pod, Volume,
};
use local_volumes::local_path;
use node_files::paths::Paths;
use offload::PathExt;
use pod_rules::volume_data::{self, INITIALIZED};
use pod_rules::volumes;

use super::claim_records::ClaimRecord;
use super::replaced_directory::{birth_time, recorded_birth};
use super::{VolumeError, VolumeManager, host_path, nfs, volume_dir};
use crate::rules::pod::{all_containers, name, namespace, uid};
use crate::rules::podspec::ConfigError;
use crate::shared::api::with_request_timeout;
use crate::volumes::csi::{self, PublishError};

/// The plugin name of hostPath and local PersistentVolumes in metrics.
const LOCAL_PLUGIN: &str = "kubernetes.io/local-volume";

pub(crate) fn claim_name(pod: &Pod, volume: &Volume) -> Option<String> {
    match &volume.persistent_volume_claim {
        Some(source) => Some(source.claim_name.clone()),
        None => volume.ephemeral.is_some().then(|| volumes::ephemeral_name(name(pod), &volume.name)),
    }
}

/// Whether the volume is a PVC or a generic ephemeral volume.
pub(super) fn uses_pvc(volume: &Volume) -> bool {
    volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some()
}

pub(super) fn is_read_only(volume: &Volume) -> bool {
    volume.persistent_volume_claim.as_ref().is_some_and(|source| source.read_only == Some(true))
}

/// The link to the device of a block volume.
pub(super) fn device_link(pod_dir: &Path, volume: &str) -> PathBuf {
    pod_dir.join("volumeDevices").join(volume)
}

/// The link of a PVC volume that is set up, and where it leads.
pub(super) fn read_link(pod_dir: &Path, volume: &Volume) -> Option<(PathBuf, PathBuf)> {
    let links = [volume_dir(pod_dir, volume), device_link(pod_dir, &volume.name)];
    links.into_iter().find_map(|link| offload::fs::read_link(&link).ok().map(|target| (link, target)))
}

/// Whether a link leads to something that the kubelet or a CSI driver mounts, and not to a path of the host.
fn is_own_mount(paths: &Paths, target: &Path) -> bool {
    target.starts_with(paths.pods_dir()) || csi::is_target(paths, target)
}

/// A PVC volume of a pod, with its API objects.
pub(super) struct BoundVolume<'a> {
    pub volume: &'a Volume,
    pub claim: PersistentVolumeClaim,
    pub persistent: PersistentVolume,
}

impl BoundVolume<'_> {
    /// The name of the PersistentVolume.
    pub fn name(&self) -> &str {
        self.persistent.metadata.name.as_deref().unwrap_or_default()
    }

    /// The name of its mount point. As upstream, that is the PersistentVolume's name, unless another volume of the pod could
    /// get the same one.
    pub fn mount_name(&self, pod: &Pod) -> &str {
        let claim = claim_name(pod, self.volume);
        let mut others = crate::rules::pod::used_volumes(pod).filter(|other| other.name != self.volume.name);
        let is_ambiguous = others.any(|other| other.name == self.name() || claim_name(pod, other) == claim);
        if is_ambiguous { &self.volume.name } else { self.name() }
    }

    pub fn is_block(&self) -> bool {
        self.persistent.spec.as_ref().is_some_and(|spec| spec.volume_mode.as_deref() == Some("Block"))
    }

    /// The type of a hostPath PersistentVolume, which may be empty.
    pub fn host_path_type(&self) -> Option<&str> {
        Some(self.persistent.spec.as_ref()?.host_path.as_ref()?.type_.as_deref().unwrap_or_default())
    }

    /// Without a node affinity, each node has a directory of its own, and the PVC does not say which of them was used.
    pub fn is_pinned(&self) -> bool {
        self.persistent.spec.as_ref().is_some_and(|spec| spec.node_affinity.is_some())
    }

    fn is_read_write_once_pod(&self) -> bool {
        let mut modes = self.persistent.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
        modes.any(|mode| mode == "ReadWriteOncePod")
    }
}

fn plugin_name(driver: Option<&str>, is_nfs: bool) -> String {
    match driver {
        Some(driver) => csi::plugin_name(driver),
        None if is_nfs => nfs::PLUGIN.to_owned(),
        None => LOCAL_PLUGIN.to_owned(),
    }
}

/// Fails with upstream's message if a container uses the volume in the other mode.
fn check_volume_mode(pod: &Pod, volume: &str, block: bool) -> anyhow::Result<()> {
    for container in all_containers(pod) {
        if block && container.volume_mounts.iter().flatten().any(|mount| mount.name == volume) {
            bail!(mounted_block_volume(volume));
        }
        if !block && container.volume_devices.iter().flatten().any(|device| device.name == volume) {
            bail!("volume {volume} has volumeMode Filesystem, but is specified in volumeDevices");
        }
    }
    Ok(())
}

pub(super) fn mounted_block_volume(volume: &str) -> String {
    format!("volume {volume} has volumeMode Block, but is specified in volumeMounts")
}

impl VolumeManager {
    /// Links the PVC's volume into the pod's directory. Fails until the PVC is bound. Sets `plugin` once the volume's type
    /// is known.
    pub(super) async fn prepare_claim(
        &self,
        pod: &Pod,
        volume: &Volume,
        plugin: &mut Option<String>,
    ) -> Result<(), VolumeError> {
        let Some(claim_name) = claim_name(pod, volume) else { return Ok(()) };
        let pod_dir = self.paths.pod_dir(uid(pod));

        if let Some((link, target)) = read_link(&pod_dir, volume) {
            if self.is_link_intact(pod, volume, &target).await? {
                let is_nfs = target.starts_with(nfs::mount_point(&pod_dir, ""));
                *plugin = Some(plugin_name(self.csi.driver_at(&target).as_deref(), is_nfs));
                return Ok(());
            }
            node_files::files::remove_file(&link)
                .map_err(|error| VolumeError::set_up(&volume.name, error))?;
        }

        let unprocessed = |reason| VolumeError::Unprocessed { volume: volume.name.clone(), reason };
        let (claim, persistent) = self.usable_claim(pod, volume, &claim_name).await.map_err(|reason| {
            unprocessed(anyhow!("error processing PVC {}/{claim_name}: {reason}", namespace(pod)))
        })?;
        let bound = BoundVolume { volume, claim, persistent };
        check_volume_mode(pod, &volume.name, bound.is_block()).map_err(unprocessed)?;

        let spec = bound.persistent.spec.as_ref();
        let driver = spec.and_then(|spec| spec.csi.as_ref()).map(|source| source.driver.as_str());
        *plugin = Some(plugin_name(driver, spec.is_some_and(|spec| spec.nfs.is_some())));

        self.check_node_affinity(&bound).await?;
        let local_path = spec.and_then(|spec| spec.local.as_ref()).map(|source| &source.path);
        let host_path = spec.and_then(|spec| spec.host_path.as_ref()).map(|source| &source.path);
        if let Some(path) = local_path.or(host_path) {
            self.path_prober
                .check_responds(Path::new(path))
                .await
                .map_err(|error| VolumeError::set_up(bound.name(), error))?;
        }

        let lock = self.claim_locks.lock(bound.name().to_owned()).await;
        self.record_claim(pod, &bound, local_path.or(host_path).map(Path::new))?;
        // Only for a local volume does the set-up depend on that of other pods.
        let _lock = local_path.is_some().then_some(lock);

        let target = match local_path.or(host_path) {
            Some(path) if !bound.is_block() => self.set_up_path_claim(pod, &bound, Path::new(path)).await?,
            _ => self.set_up_claim(pod, &bound).await?,
        };
        let link_path =
            if bound.is_block() { device_link(&pod_dir, &volume.name) } else { volume_dir(&pod_dir, volume) };
        create_link(&target, &link_path).map_err(|error| VolumeError::set_up(bound.name(), error))
    }

    /// Sets up a volume that is a path of this node, unless it has lost its data.
    async fn set_up_path_claim(
        &self,
        pod: &Pod,
        bound: &BoundVolume<'_>,
        path: &Path,
    ) -> Result<PathBuf, VolumeError> {
        let refused = |error: std::io::Error| VolumeError::set_up(bound.name(), error);
        if recorded_birth(&bound.claim, &self.projector.node_name, path).is_some() {
            local_path::record_again(&self.paths, &bound.persistent, path).map_err(refused)?;
        }
        local_path::check_directory(&bound.persistent, path).map_err(refused)?;

        let found = self.check_data(pod, bound, path).await?;
        let is_size_enforced = pod_rules::local_path::is_size_enforced(&bound.persistent);
        if is_size_enforced {
            let failed = |error| VolumeError::set_up(bound.name(), error);
            self.create_provisioned_directory(&bound.persistent, path).map_err(failed)?;
            self.enforce_size(&bound.persistent, path).await.map_err(failed)?;
        }

        let target = self.set_up_claim(pod, bound).await?;
        // The set-up of a `local` volume includes this.
        if is_size_enforced && bound.host_path_type().is_some() {
            self.expand_local_volume(pod, bound, &target).await;
        }

        let recorded = self.record_use(pod, bound, path, found).await;
        recorded.map_err(|error| VolumeError::set_up(bound.name(), error))?;
        Ok(target)
    }

    /// Whether the target of a volume's link can still be used. The link outlives a reboot. Mounts do not, and the disk of a
    /// host path may be missing.
    async fn is_link_intact(&self, pod: &Pod, volume: &Volume, target: &Path) -> Result<bool, VolumeError> {
        if is_own_mount(&self.paths, target) {
            return self
                .is_mounted(pod, volume, target)
                .map_err(|error| VolumeError::set_up(&volume.name, error));
        }
        if self.states.is_mounted(uid(pod), &volume.name) {
            return Ok(true);
        }

        self.path_prober
            .check_responds(target)
            .await
            .map_err(|error| VolumeError::set_up(&volume.name, error))?;
        self.is_path_intact(pod, volume, target).map_err(|error| VolumeError::set_up(&volume.name, error))
    }

    /// A pod with `nodeName` never meets the scheduler, and the volume's path on another node holds other data.
    async fn check_node_affinity(&self, bound: &BoundVolume<'_>) -> Result<(), VolumeError> {
        if !bound.is_pinned() {
            return Ok(());
        }

        let failed = |reason| VolumeError::NodeAffinity { volume: bound.name().to_owned(), reason };
        let nodes = Api::<Node>::all(self.context.client.clone());
        let node = with_request_timeout(nodes.get(&self.projector.node_name))
            .await
            .map_err(|error| failed(error.into()))?;

        if volumes::matches_node_affinity(&node, &bound.persistent) {
            return Ok(());
        }
        Err(failed(anyhow!("no matching NodeSelectorTerms")))
    }

    /// Records that the pod has the volume, unless that is ReadWriteOncePod and another pod has it.
    fn record_claim(
        &self,
        pod: &Pod,
        bound: &BoundVolume<'_>,
        path: Option<&Path>,
    ) -> Result<(), VolumeError> {
        let failed = |error: std::io::Error| VolumeError::set_up(bound.name(), error);
        if bound.is_read_write_once_pod()
            && self.is_claimed_by_another_pod(pod, bound.name()).map_err(failed)?
        {
            let reason = "volume uses the ReadWriteOncePod access mode and is already in use by another pod";
            return Err(VolumeError::set_up(bound.name(), reason));
        }

        let mut record = ClaimRecord::of(&bound.persistent);
        record.directory_birth = path.and_then(birth_time).map(|born| born.as_second());
        record.write(&self.paths.pod_dir(uid(pod)), &bound.volume.name).map_err(failed)
    }

    /// Returns the directory or the device that containers get.
    async fn set_up_claim(&self, pod: &Pod, bound: &BoundVolume<'_>) -> Result<PathBuf, VolumeError> {
        let failed = |reason| VolumeError::SetUp { volume: bound.name().to_owned(), reason };
        let read_only = is_read_only(bound.volume);

        if let Some(csi_volume) =
            csi::persistent_source(&bound.persistent, &bound.claim, &bound.volume.name, read_only)
        {
            let target = self.csi.publish(pod, &csi_volume).await.map_err(|error| match error {
                PublishError::Stage(error) => VolumeError::mount_device(bound.name(), error),
                PublishError::AttachLimit(reason) => {
                    VolumeError::AttachLimit { volume: bound.volume.name.clone(), reason }
                }
                other => VolumeError::set_up(bound.name(), other),
            })?;
            self.csi.expand(pod, &csi_volume, &bound.claim, &target).await;
            return Ok(target);
        }

        if bound.is_block() {
            return local_device(&bound.persistent).map_err(failed);
        }

        let spec = bound.persistent.spec.clone().unwrap_or_default();
        let options = nfs::mount_options(&bound.persistent);
        if let Some(source) = &spec.nfs {
            let target = nfs::mount_point(&self.paths.pod_dir(uid(pod)), bound.mount_name(pod));
            self.mount_nfs(source, &options, read_only, &target).await.map_err(failed)?;
            Ok(target)
        } else if let Some(source) = &spec.local {
            if pod_rules::local_path::is_local_path(&bound.persistent) {
                self.create_provisioned_directory(&bound.persistent, Path::new(&source.path))
                    .map_err(failed)?;
            }
            self.set_up_local_volume(pod, bound, source).await
        } else if let Some(source) = &spec.host_path {
            self.check_mount_options(pod, bound.name(), &options).map_err(failed)?;
            self.host_directory(pod, bound, source).map_err(failed)
        } else {
            Err(failed(anyhow!(
                "this PersistentVolume type is not supported; use csi, hostPath, local or nfs"
            )))
        }
    }

    /// Sets a volume up again if its path, its disk or its quota has gone since. The runtime would create the directory, and the
    /// container would start without its data.
    pub(super) async fn recheck_claim(&self, pod: &Pod, volume: &Volume) -> Result<(), ConfigError> {
        if let Some((link, target)) = read_link(&self.paths.pod_dir(uid(pod)), volume) {
            let is_intact = is_own_mount(&self.paths, &target)
                || self.is_path_intact(pod, volume, &target).map_err(ConfigError::caused_by)?;
            if is_intact && !self.has_lost_size_limit(pod, volume, &target).map_err(ConfigError::caused_by)? {
                return Ok(());
            }
            node_files::files::remove_file(&link).map_err(ConfigError::caused_by)?;
        }

        let _set_up = self.set_ups.lock(uid(pod).to_owned()).await;
        self.prepare_claim(pod, volume, &mut None).await.map_err(ConfigError::caused_by)
    }

    pub(super) async fn read_claim(&self, pod: &Pod, name: &str) -> anyhow::Result<PersistentVolumeClaim> {
        let claims: Api<PersistentVolumeClaim> = Api::namespaced(self.context.client.clone(), namespace(pod));
        with_request_timeout(claims.get(name))
            .await
            .map_err(|error| anyhow!("failed to fetch PVC from API server: {error}"))
    }

    /// A PVC that the pod may start to use, and its PersistentVolume.
    async fn usable_claim(
        &self,
        pod: &Pod,
        volume: &Volume,
        name: &str,
    ) -> anyhow::Result<(PersistentVolumeClaim, PersistentVolume)> {
        let claim = self.read_claim(pod, name).await?;
        if volume.ephemeral.is_some() {
            volumes::check_ephemeral_owner(pod, &claim).map_err(anyhow::Error::msg)?;
        }
        if claim.metadata.deletion_timestamp.is_some() {
            bail!("PVC is being deleted");
        }

        let persistent = self.bound_volume(&claim).await?;
        Ok((claim, persistent))
    }

    pub(super) async fn bound_volume(
        &self,
        claim: &PersistentVolumeClaim,
    ) -> anyhow::Result<PersistentVolume> {
        // The phase is not checked: it only follows the binding of both sides.
        let name = match volumes::volume_name(claim) {
            Some(name) if volumes::is_bound(claim) => name,
            _ => bail!("PVC is not bound"),
        };

        let api = Api::<PersistentVolume>::all(self.context.client.clone());
        let persistent = with_request_timeout(api.get(name))
            .await
            .map_err(|error| anyhow!("failed to fetch PV {name} from API server: {error}"))?;

        if !volumes::is_prebound_to(&persistent, claim) {
            bail!("PV {name} is bound to another claim");
        }
        Ok(persistent)
    }

    /// The path of a hostPath PersistentVolume.
    fn host_directory(
        &self,
        pod: &Pod,
        bound: &BoundVolume<'_>,
        source: &HostPathVolumeSource,
    ) -> anyhow::Result<PathBuf> {
        let path = PathBuf::from(&source.path);
        // Without a node affinity this may be the volume's first pod on this node, so it does not wait.
        if !path.is_present()
            && !bound.is_pinned()
            && volume_data::condition(&bound.claim, INITIALIZED).is_some()
        {
            self.warn_of_new_path(pod, &path);
        }

        self.create_provisioned_directory(&bound.persistent, &path)?;
        let path_type = match source.type_.as_deref().unwrap_or_default() {
            // Upstream leaves this to the runtime. By then the volume counts as used, and its directory as lost.
            "" if !path.is_present() && host_path::is_created_if_missing(&path, "") => "DirectoryOrCreate",
            given => given,
        };
        host_path::create_or_check(&path, path_type)?;
        Ok(path)
    }

    fn create_provisioned_directory(&self, volume: &PersistentVolume, path: &Path) -> anyhow::Result<()> {
        local_path::create_directory(&self.paths, volume, path)
            .map_err(|error| anyhow!("failed to create the volume's directory {}: {error}", path.display()))
    }

    /// hostPath volumes take no mount options. Those that restrict access fail closed.
    fn check_mount_options(&self, pod: &Pod, volume: &str, options: &[String]) -> anyhow::Result<()> {
        if options.is_empty() {
            return Ok(());
        }

        let note = format!(
            "mountOptions {:?} of PersistentVolume {volume} are supported only for CSI, NFS and local volumes",
            options.join(",")
        );
        let restricts_access = options
            .iter()
            .flat_map(|option| option.split(','))
            .any(|option| matches!(option, "ro" | "noexec" | "nosuid" | "nodev" | "nosymfollow"));
        if restricts_access {
            bail!(note);
        }

        self.events.pod_event(pod, EventType::Warning, "UnsupportedMountOption", note);
        Ok(())
    }
}

/// The device of a local block volume.
fn local_device(volume: &PersistentVolume) -> anyhow::Result<PathBuf> {
    let Some(source) = volume.spec.as_ref().and_then(|spec| spec.local.as_ref()) else {
        bail!("volumeMode Block is supported only for csi and local PersistentVolumes");
    };

    match offload::fs::metadata(&source.path) {
        Ok(metadata) if metadata.file_type().is_block_device() => Ok(PathBuf::from(&source.path)),
        Ok(_) => Err(anyhow!("path {:?} is not a block device", source.path)),
        Err(error) => Err(anyhow!("path {:?}: {error}", source.path)),
    }
}

pub(super) fn create_link(target: &Path, link_path: &Path) -> std::io::Result<()> {
    host::files::create_dir(link_path.parent().unwrap_or(link_path), 0o755)?;
    offload::fs::symlink(target, link_path)
}
