//! A container's mounts (its volumes, `/etc/hosts` and the termination message file) and its block devices.

use std::path::{Path, PathBuf};

use cri::messages::{Device, Mount, MountPropagation};
use k8s_openapi::api::core::v1::{Container, Pod, Volume, VolumeDevice, VolumeMount};
use offload::PathExt;

use super::{RuntimeImageMounts, VolumeManager, host_path, nfs, pvc, run_blocking};
use crate::resources::isolation::PodIsolation;
use crate::rules::pod::{is_host_network, spec, uid};
use crate::rules::podspec::{ConfigError, SizeBudget, expand, hosts_file};

const HOSTS: &str = "/etc/hosts";

/// What mounts depend on beside the container's spec.
pub(crate) struct MountParts<'a> {
    /// The container's environment, for `subPathExpr`.
    pub env: &'a [(String, String)],
    pub pod_ips: &'a [String],
    /// The number of earlier instances of the container.
    pub attempt: u32,
    pub images: &'a RuntimeImageMounts,
    pub isolation: &'a PodIsolation,
}

impl VolumeManager {
    /// The devices of a container's `volumeDevices`.
    pub fn container_devices(&self, pod: &Pod, container: &Container) -> Result<Vec<Device>, ConfigError> {
        let devices = container.volume_devices.iter().flatten();
        devices.map(|device| self.block_device(pod, container, device)).collect()
    }

    fn block_device(
        &self,
        pod: &Pod,
        container: &Container,
        device: &VolumeDevice,
    ) -> Result<Device, ConfigError> {
        let VolumeDevice { name, device_path } = device;
        if !device_path.starts_with('/') {
            return Err(ConfigError::new(format!(
                "error DevicePath `{device_path}` must be an absolute path"
            )));
        }

        let volume = find_volume(pod, name);
        // Not every runtime follows links, such as those in /dev/disk.
        let path = pvc::device_link(&self.paths.pod_dir(uid(pod)), name).real_path();
        let (Some(volume), Ok(path)) = (volume, path) else {
            return Err(ConfigError::new(format!(
                "cannot find volume {name:?} to pass into container {:?} in volumeDevices",
                container.name
            )));
        };

        Ok(Device {
            container_path: device_path.clone(),
            host_path: path.to_string_lossy().into_owned(),
            permissions: if pvc::is_read_only(volume) { "r" } else { "rwm" }.to_owned(),
        })
    }

    pub async fn container_mounts(
        &self,
        pod: &Pod,
        container: &Container,
        parts: &MountParts<'_>,
    ) -> Result<Vec<Mount>, ConfigError> {
        let mut mounts = Vec::new();
        for (position, volume_mount) in container.volume_mounts.iter().flatten().enumerate() {
            mounts.push(self.volume_mount(pod, container, parts, position, volume_mount).await?);
        }

        if !mounts.iter().any(|mount| mount.container_path == HOSTS) {
            let file = offload::in_place(|| self.write_hosts_file(pod, parts.pod_ips))?;
            mounts.push(managed_file_mount(parts, HOSTS, &file));
        }

        if let Some(path) = container.termination_message_path.as_deref().filter(|path| !path.is_empty()) {
            let file = termination_file(&self.paths.pod_dir(uid(pod)), &container.name, parts.attempt);
            offload::in_place(|| create_termination_file(&file))
                .map_err(|error| ConfigError::new(format!("{}: {error}", file.display())))?;
            mounts.push(managed_file_mount(parts, path, &file));
        }

        Ok(mounts)
    }

    fn write_hosts_file(&self, pod: &Pod, pod_ips: &[String]) -> Result<PathBuf, ConfigError> {
        let node_hosts = if is_host_network(pod) { read_node_hosts()? } else { String::new() };
        let text = hosts_file(pod, pod_ips, &self.node.cluster.domain, &node_hosts);

        let path = self.paths.pod_dir(uid(pod)).join("etc-hosts");
        // Written in place: containers that have it mounted hold on to the file, not to its name.
        offload::fs::write(&path, text)
            .map_err(|error| ConfigError::new(format!("{}: {error}", path.display())))?;
        host::files::set_mode(&path, 0o644).map_err(ConfigError::caused_by)?;
        Ok(path)
    }

    async fn volume_mount(
        &self,
        pod: &Pod,
        container: &Container,
        parts: &MountParts<'_>,
        position: usize,
        volume_mount: &VolumeMount,
    ) -> Result<Mount, ConfigError> {
        let volume = find_volume(pod, &volume_mount.name)
            .ok_or_else(|| ConfigError::new(format!("volume {:?} is not defined", volume_mount.name)))?;
        let pod_dir = self.paths.pod_dir(uid(pod));
        if pvc::device_link(&pod_dir, &volume.name).is_link() {
            return Err(ConfigError::new(pvc::mounted_block_volume(&volume.name)));
        }

        let mut path = self.path_of(pod, volume);
        // The runtime would hang on a path that does not respond, and the user would see no error.
        let may_hang = volume.host_path.is_some()
            || volume.nfs.is_some()
            || volume.csi.is_some()
            || pvc::uses_pvc(volume);
        if may_hang {
            self.path_prober.check_responds(&path).await.map_err(ConfigError::caused_by)?;
        }
        if let Some(source) = &volume.host_path {
            path = self.recheck_host_path(pod, volume, source, path).map_err(ConfigError::caused_by)?;
        } else if pvc::uses_pvc(volume) {
            self.recheck_claim(pod, volume).await?;
            path = self.path_of(pod, volume);
        }
        // The container gets the directory that is at a local volume's path now, and so must a backup.
        self.add_upstream_name(pod, volume).await;

        if volume_mount.bind_mount_options.as_ref().is_some_and(|options| !options.is_empty()) {
            return Err(ConfigError::new(format!(
                "volume {:?} requested bindMountOptions, which are not supported",
                volume_mount.name
            )));
        }

        let recursive_read_only = is_recursive_read_only(volume_mount, parts.isolation)?;
        let selinux_relabel = parts.isolation.relabel && self.may_relabel(&pod_dir, volume, &path)?;
        let inner_path = sub_path(volume_mount, parts.env)?;
        if let Some(image) = parts.images.get(&volume_mount.name) {
            return Ok(Mount {
                container_path: with_leading_slash(&volume_mount.mount_path),
                readonly: true,
                recursive_read_only,
                image: Some(image.clone()),
                image_sub_path: inner_path.unwrap_or_default(),
                ..Mount::default()
            });
        }

        if let Some(inner_path) = inner_path {
            // Another file system may be mounted below the volume.
            if may_hang {
                self.path_prober
                    .check_responds(&path.join(&inner_path))
                    .await
                    .map_err(ConfigError::caused_by)?;
            }
            host_path::require_if_device(&path.join(&inner_path)).map_err(ConfigError::caused_by)?;
            let mount_point = pod_dir.join("volume-subpaths").join(&volume_mount.name).join(&container.name);
            path = self.bind_sub_path(path, &inner_path, mount_point.join(position.to_string())).await?;
        }

        let propagation = self.propagation(volume_mount, &path)?;
        // An overlay mount cannot be idmapped.
        let id_mappings =
            if volume.image.is_some() { Vec::new() } else { parts.isolation.id_mappings.clone() };
        Ok(Mount {
            container_path: with_leading_slash(&volume_mount.mount_path),
            host_path: path.to_string_lossy().into_owned(),
            readonly: volume_mount.read_only.unwrap_or(false) || is_read_only(volume),
            recursive_read_only,
            selinux_relabel,
            uid_mappings: id_mappings.clone(),
            gid_mappings: id_mappings,
            propagation: propagation.into(),
            ..Mount::default()
        })
    }

    /// A CSI driver's mounts in the kubelet's directory reach the node only if that is on a shared mount, which it is not
    /// on every machine without systemd.
    fn propagation(&self, volume_mount: &VolumeMount, path: &Path) -> Result<MountPropagation, ConfigError> {
        let propagation = match volume_mount.mount_propagation.as_deref() {
            Some("HostToContainer") => MountPropagation::PropagationHostToContainer,
            Some("Bidirectional") => MountPropagation::PropagationBidirectional,
            _ => return Ok(MountPropagation::PropagationPrivate),
        };

        let agent_dir = self.paths.agent_dir();
        if path.starts_with(&agent_dir) {
            host::mount::make_shared(&agent_dir).map_err(|error| {
                ConfigError::new(format!(
                    "failed to make the mount of {} shared: {error}",
                    agent_dir.display()
                ))
            })?;
        }
        Ok(propagation)
    }

    /// Binds a subPath at `mount_point`: outside the volume, where no container can swap it for a symlink.
    async fn bind_sub_path(
        &self,
        volume: PathBuf,
        inner_path: &str,
        mount_point: PathBuf,
    ) -> Result<PathBuf, ConfigError> {
        let mounts = self.mounts.clone();
        let relative = without_trailing_slash(inner_path);
        let at = mount_point.clone();

        let bound =
            run_blocking(move || host::mount::bind_beneath(mounts.as_ref(), &volume, &relative, &at)).await;
        bound.map_err(|error| {
            ConfigError::new(format!("failed to prepare subPath {inner_path:?}: {error}"))
        })?;
        Ok(mount_point)
    }

    /// Whether the runtime may give a volume the pod's SELinux label. The host's own directories keep theirs.
    fn may_relabel(&self, pod_dir: &Path, volume: &Volume, path: &Path) -> Result<bool, ConfigError> {
        if path.starts_with(nfs::mount_point(pod_dir, "")) {
            return Ok(false);
        }
        if volume.csi.is_none() && !pvc::uses_pvc(volume) {
            return Ok(volume.host_path.is_none() && volume.image.is_none());
        }
        if !path.starts_with(self.paths.pods_dir()) {
            if local_volumes::local_path::is_in_storage_dir(&self.paths, path)
                || self.paths.is_node_path_volume(path)
            {
                return Ok(true);
            }
            return local_volumes::local_path::is_pattern_directory(&self.paths, path)
                .map_err(ConfigError::caused_by);
        }

        let table = host::mount::table().map_err(ConfigError::caused_by)?;
        let Some(mount) = table.into_iter().rfind(|mount| mount.at == path) else { return Ok(false) };
        let has_option = |option: &str| mount.options.iter().any(|found| found == option);
        Ok(has_option("seclabel") && has_option("rw") && !pvc::is_read_only(volume))
    }
}

fn find_volume<'a>(pod: &'a Pod, name: &str) -> Option<&'a Volume> {
    spec(pod).volumes.iter().flatten().find(|volume| volume.name == name)
}

/// The node's hosts file. A comment in another encoding than UTF-8 must not hide its entries.
fn read_node_hosts() -> Result<String, ConfigError> {
    match offload::fs::read(HOSTS) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(ConfigError::new(format!("{HOSTS}: {error}"))),
    }
}

/// Upstream accepts `app.conf/` for a file. A `..` stays, so that it is refused.
fn without_trailing_slash(sub_path: &str) -> PathBuf {
    Path::new(sub_path).components().collect()
}

/// Whether a volume is read-only in every container.
fn is_read_only(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.downward_api.is_some()
        || volume.projected.is_some()
        || volume.image.is_some()
        || pvc::is_read_only(volume)
        || volume.csi.as_ref().is_some_and(|source| source.read_only == Some(true))
        || volume.nfs.as_ref().is_some_and(|source| source.read_only == Some(true))
}

pub(crate) fn termination_file(pod_dir: &Path, container: &str, attempt: u32) -> PathBuf {
    pod_dir.join("containers").join(container).join(format!("{attempt}"))
}

fn create_termination_file(file: &Path) -> std::io::Result<()> {
    if let Some(parent) = file.parent() {
        host::files::create_dir(parent, 0o750)?;
    }

    offload::fs::write(file, b"")?;
    // Whatever user the container runs as may write to it.
    host::files::set_mode(file, 0o666)
}

fn managed_file_mount(parts: &MountParts<'_>, container_path: &str, host_path: &Path) -> Mount {
    Mount {
        container_path: container_path.to_owned(),
        host_path: host_path.to_string_lossy().into_owned(),
        selinux_relabel: parts.isolation.relabel,
        uid_mappings: parts.isolation.id_mappings.clone(),
        gid_mappings: parts.isolation.id_mappings.clone(),
        ..Mount::default()
    }
}

/// An unset or empty variable is an error: the container would get more of the volume than was meant.
fn sub_path(volume_mount: &VolumeMount, env: &[(String, String)]) -> Result<Option<String>, ConfigError> {
    let Some(expression) = volume_mount.sub_path_expr.as_deref().filter(|text| !text.is_empty()) else {
        return Ok(volume_mount.sub_path.clone().filter(|path| !path.is_empty()));
    };

    let missing = std::cell::RefCell::new(Vec::new());
    let path = expand(expression, &mut SizeBudget::default(), |name| {
        let found = env.iter().find(|(known, value)| known == name && !value.is_empty());
        if found.is_none() {
            missing.borrow_mut().push(name.to_owned());
        }
        found.map(|(_, value)| value.clone())
    })?;

    match missing.into_inner().as_slice() {
        [] => Ok(Some(path)),
        names => Err(ConfigError::new(format!("missing value for {}", names.join(", ")))),
    }
}

fn is_recursive_read_only(volume_mount: &VolumeMount, isolation: &PodIsolation) -> Result<bool, ConfigError> {
    match volume_mount.recursive_read_only.as_deref() {
        None | Some("" | "Disabled") => Ok(false),
        Some(_) if isolation.recursive_read_only => Ok(true),
        Some("IfPossible") => Ok(false),
        Some(_) => Err(ConfigError::new(format!(
            "volume {:?} requested recursive read-only mode, but it is not supported by the runtime",
            volume_mount.name
        ))),
    }
}

fn with_leading_slash(path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("/{path}") }
}
