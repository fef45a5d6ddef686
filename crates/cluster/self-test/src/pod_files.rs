//! The log directory and the volumes of the test's pod, which are where those of real pods are.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use cri::messages::Mount;
use host::mount::{LinuxMounts, Mounts};
use kubelet::config::self_test_link::PodSettings;

/// The container's log, in the pod's log directory.
pub const LOG: &str = "0.log";
/// One like a ConfigMap's, and one in memory like that of a service account's token.
const DISK_VOLUME: &str = "disk";
const MEMORY_VOLUME: &str = "memory";

fn volume_path(pods: &PodSettings, name: &str) -> PathBuf {
    pods.pod_dir.join("volumes").join(name)
}

pub fn create(pods: &PodSettings) -> Result<()> {
    // An earlier agent may have been killed during its test.
    remove(pods)?;

    let disk = volume_path(pods, DISK_VOLUME);
    let memory = volume_path(pods, MEMORY_VOLUME);
    for directory in [&pods.log_dir, &disk, &memory] {
        host::files::create_dir(directory, 0o750)
            .with_context(|| format!("failed to create {}", directory.display()))?;
    }
    LinuxMounts.tmpfs(&memory, None).with_context(|| format!("failed to mount {}", memory.display()))?;

    // The container prints nothing, and an empty file fits on a full disk.
    for file in [disk.join("file"), memory.join("file"), pods.log_dir.join("file")] {
        offload::fs::write(&file, "self-test\n")
            .with_context(|| format!("failed to write {}", file.display()))?;
    }
    Ok(())
}

pub fn mounts(pods: &PodSettings) -> Vec<Mount> {
    let mount = |name| Mount {
        container_path: format!("/{name}"),
        host_path: volume_path(pods, name).display().to_string(),
        readonly: true,
        ..Mount::default()
    };
    vec![mount(DISK_VOLUME), mount(MEMORY_VOLUME)]
}

pub fn remove(pods: &PodSettings) -> Result<()> {
    for directory in [&pods.pod_dir, &pods.log_dir] {
        if !offload::PathExt::is_present(directory.as_path()) {
            continue;
        }
        host::mount::unmount_under(&LinuxMounts, directory)
            .and_then(|()| host::files::remove::remove_tree(directory))
            .with_context(|| format!("failed to remove {}", directory.display()))?;
    }
    Ok(())
}
