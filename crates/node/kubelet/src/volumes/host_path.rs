//! hostPath volumes: their `type`, and paths that are missing.
//!
//! Every runtime creates a directory for a path that is missing when a container starts. In the place of a device that keeps udev
//! from putting it back, and below a mount point it hides that the disk is missing. So the path is checked before each start.

use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use api_client::events::EventType;
use host::mount::known_mounts::{KnownMounts, MissingMount, is_volatile};
use k8s_openapi::api::core::v1::{HostPathVolumeSource, Pod, Volume};
use offload::PathExt;
use offload::fs::File;
use pod_rules::status::containers_that_existed;

use super::VolumeManager;
use crate::rules::pod::{all_containers, full_name, uid};

/// Below a pod's directory. For a volume without a type, `NAME.file` says that its path was not a directory, and holds a format
/// number. `NAME.empty` stands in for a device that it has never had. `NAME.without-disk` says that a PVC was set up while its disk
/// was missing, and holds a format number.
pub(super) const RECORDS_DIR: &str = "host-paths";
/// Devices whose names do not show it.
const NAMED_DEVICES: [&str; 12] = [
    "fuse",
    "gpiomem",
    "kfd",
    "kmsg",
    "kvm",
    "log",
    "nvidia-uvm",
    "nvidiactl",
    "rfkill",
    "tun",
    "uinput",
    "vchiq",
];

#[derive(Debug, thiserror::Error)]
pub(super) enum HostPathError {
    #[error("hostPath type check failed: {} is not {expected}", path.display())]
    WrongType { path: PathBuf, expected: &'static str },
    #[error("{0} is an invalid volume type")]
    UnknownType(String),
    #[error("open {}: {source}", path.display())]
    Create { path: PathBuf, source: io::Error },
    #[error("hostPath type check failed: {} does not exist, and a directory must not take the place of a device or file", .0.display())]
    Gone(PathBuf),
    #[error("hostPath type check failed: {} does not exist: {missing}", path.display())]
    DiskNotMounted { path: PathBuf, missing: MissingMount },
}

/// Whether the path has the name of a device node, or of udev's link to one. Directories such as `/dev/dri` do not.
fn is_device_path(path: &Path) -> bool {
    let Ok(below) = path.strip_prefix("/dev") else { return false };
    let names: Vec<_> = below.iter().map(|name| name.to_string_lossy()).collect();
    let (Some(first), Some((name, parents))) = (names.first(), names.split_last()) else { return false };
    if ["shm", "mqueue", "hugepages"].iter().any(|directory| first.starts_with(directory)) {
        return false;
    }

    name.ends_with(|last: char| last.is_ascii_digit())
        || ["tty", "sd"].iter().any(|prefix| name.starts_with(prefix))
        || NAMED_DEVICES.contains(&name.as_ref())
        || parents.last().is_some_and(|parent| parent.starts_with("by-") || parent == "mapper")
}

/// Fails for a device that is missing.
pub(super) fn require_if_device(path: &Path) -> Result<(), HostPathError> {
    if is_device_path(path) && !path.is_present() {
        Err(HostPathError::Gone(path.to_owned()))
    } else {
        Ok(())
    }
}

/// Whether the kubelet or the runtime creates this path.
pub(super) fn is_created_if_missing(path: &Path, path_type: &str) -> bool {
    matches!(path_type, "DirectoryOrCreate" | "FileOrCreate")
        || (path_type.is_empty() && !is_device_path(path))
}

/// Creates `path` if `path_type` asks for that, and otherwise checks that it is of that type.
pub(super) fn create_or_check(path: &Path, path_type: &str) -> Result<(), HostPathError> {
    let failed = |source| HostPathError::Create { path: path.to_owned(), source };
    match path_type {
        "DirectoryOrCreate" if !path.is_present() => {
            return host::files::create_dir(path, 0o755).map_err(failed);
        }
        // In place: a rename would replace a dangling link, or the file that another pod has just got.
        "FileOrCreate" if !path.is_present() => {
            let created = File::options().append(true).create(true).mode(0o644).open(path);
            return created.map(drop).map_err(failed);
        }
        _ => {}
    }
    check(path, path_type)
}

pub(super) fn check(path: &Path, path_type: &str) -> Result<(), HostPathError> {
    let found = offload::fs::metadata(path).map(|metadata| metadata.file_type());
    let (expected, matches) = match path_type {
        "" => return Ok(()),
        "DirectoryOrCreate" | "Directory" => ("a directory", found.is_ok_and(|found| found.is_dir())),
        "FileOrCreate" | "File" => ("a file", found.is_ok_and(|found| found.is_file())),
        "Socket" => ("a socket file", found.is_ok_and(|found| found.is_socket())),
        "CharDevice" => ("a character device", found.is_ok_and(|found| found.is_char_device())),
        "BlockDevice" => ("a block device", found.is_ok_and(|found| found.is_block_device())),
        other => return Err(HostPathError::UnknownType(other.to_owned())),
    };
    if matches { Ok(()) } else { Err(HostPathError::WrongType { path: path.to_owned(), expected }) }
}

/// A pod that shares its mounts with the host may be what mounts the disk.
fn is_mounted_bidirectionally(pod: &Pod, volume: &Volume) -> bool {
    let mut mounts = all_containers(pod).flat_map(|container| container.volume_mounts.iter().flatten());
    mounts
        .any(|mount| mount.name == volume.name && mount.mount_propagation.as_deref() == Some("Bidirectional"))
}

fn was_mounted_before(pod: &Pod, volume: &Volume) -> bool {
    let earlier = containers_that_existed(pod);
    let containers = all_containers(pod).filter(|container| earlier.contains(&container.name.as_str()));
    containers
        .flat_map(|container| container.volume_mounts.iter().flatten())
        .any(|mount| mount.name == volume.name)
}

/// Whether a path is on a tmpfs, or would be created on one.
fn is_in_memory(path: &Path) -> bool {
    matches!(path.ancestors().find_map(|path| host::system::file_system_id(path).ok()), Some(None))
}

/// A full disk must not keep pods from starting, so a failure is only logged.
pub(super) fn remember_mount(known: &KnownMounts, path: &Path) {
    if let Err(error) = known.remember(path) {
        tracing::warn!(%error, path = %path.display(), "failed to record the mount point of a volume's disk");
    }
}

impl VolumeManager {
    /// Creates or checks the path of a hostPath volume. It is not created while its disk is missing.
    pub(super) fn prepare_host_path(
        &self,
        pod: &Pod,
        volume: &Volume,
        source: &HostPathVolumeSource,
        path: &Path,
    ) -> Result<(), HostPathError> {
        self.runtime_socket.warn_if_missing(&self.events, pod, path);

        let path_type = source.type_.as_deref().unwrap_or_default();
        let is_of_kubelet =
            path.starts_with(self.paths.agent_dir()) || path.starts_with(node_files::paths::UPSTREAM_ROOT);
        if is_volatile(path) || is_of_kubelet || is_mounted_bidirectionally(pod, volume) {
            return create_or_check(path, path_type);
        }

        let failed = |source| HostPathError::Create { path: path.to_owned(), source };
        let of_pod = self.paths.known_mounts_of_pod(uid(pod));
        let missing = self.paths.known_mounts().find_missing(path).map_err(failed)?;
        match missing.or(of_pod.find_missing(path).map_err(failed)?) {
            Some(missing) if !path.is_present() => {
                return Err(HostPathError::DiskNotMounted { path: path.to_owned(), missing });
            }
            // Nothing is created, and a pod that only watches a removable disk must start without it.
            Some(missing) => {
                let note = format!("hostPath {} may lack its data: {missing}", path.display());
                self.events.pod_event(pod, EventType::Warning, "VolumeDataMissing", note);
            }
            // It holds nothing that a later pod could miss, so its record goes with this pod.
            None if is_in_memory(path) => remember_mount(&of_pod, path),
            None => self.remember_disk(path),
        }

        if !path.is_present() && was_mounted_before(pod, volume) && is_created_if_missing(path, path_type) {
            self.warn_of_new_path(pod, path);
        }
        create_or_check(path, path_type)
    }

    pub(super) fn warn_of_new_path(&self, pod: &Pod, path: &Path) {
        let note = format!(
            "hostPath {} has been used before, but is not on this node; it is created empty",
            path.display()
        );
        tracing::warn!(pod = full_name(pod), "{note}");
        self.events.pod_event(pod, EventType::Warning, "VolumeDataMissing", note);
    }

    /// Checks the path again for a container that starts. Returns what it is to mount.
    pub(super) fn recheck_host_path(
        &self,
        pod: &Pod,
        volume: &Volume,
        source: &HostPathVolumeSource,
        path: PathBuf,
    ) -> Result<PathBuf, HostPathError> {
        if source.type_.as_ref().is_some_and(|path_type| !path_type.is_empty()) {
            return self.prepare_host_path(pod, volume, source, &path).map(|()| path);
        }

        let records = self.paths.pod_dir(uid(pod)).join(RECORDS_DIR);
        let failed = |source| HostPathError::Create { path: records.clone(), source };
        let was_file = records.join(format!("{}.file", volume.name));

        match path.stat() {
            Ok(found) if !found.is_dir() && !was_file.is_present() => {
                host::files::create_dir_if_missing(&records, 0o750).map_err(failed)?;
                offload::fs::write(was_file, "1\n").map_err(failed)?;
            }
            Err(_) if was_file.is_present() => return Err(HostPathError::Gone(path)),
            // As upstream, the pod starts with an empty directory, but that is not in the device's place.
            Err(_) if is_device_path(&path) => {
                let stand_in = records.join(format!("{}.empty", volume.name));
                host::files::create_dir_if_missing(&stand_in, 0o755).map_err(failed)?;

                let note = format!(
                    "device {} does not exist, so the container gets an empty directory; give the hostPath a type to have it wait",
                    path.display()
                );
                self.events.pod_event(pod, EventType::Warning, "DeviceMissing", note);
                return Ok(stand_in);
            }
            _ => {}
        }
        self.prepare_host_path(pod, volume, source, &path).map(|()| path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_are_told_from_directories_by_their_names() {
        for path in
            ["/dev/ttyUSB0", "/dev/serial/by-id/usb-stick", "/dev/dri/card0", "/dev/net/tun", "/dev/sdb"]
        {
            assert!(is_device_path(path.as_ref()), "{path}");
        }
        for path in
            ["/dev", "/dev/dri", "/dev/serial/by-id", "/dev/shm/cache-1", "/dev/longhorn", "/mnt/disk1"]
        {
            assert!(!is_device_path(path.as_ref()), "{path}");
        }
    }

    #[test]
    fn a_file_is_created_behind_a_dangling_link() {
        let directory = tempfile::tempdir().expect("a directory");
        let link = directory.path().join("link");
        std::os::unix::fs::symlink("target", &link).expect("a link");
        create_or_check(&link, "FileOrCreate").expect("created");
        assert!(link.is_link());
        assert!(directory.path().join("target").is_regular_file());
    }
}
