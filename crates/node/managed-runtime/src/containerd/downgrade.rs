//! Keeps containerd 1 away from the running containers of containerd 2. It takes their shims for dead, and kills them all at once.
//! Its stored images and stopped containers open in either version.

use std::path::Path;

use host::process::{Command, LinuxRunner, Runner};
use node_files::files;

use super::Layout;
use crate::daemon::DaemonError;

/// The version of the task API that came with containerd 2.0.
const TASK_API_OF_CONTAINERD_2: u64 = 3;

/// Fails if starting `program` would kill containers.
pub(super) async fn refuse_harmful(program: &Path, layout: &Layout) -> Result<(), DaemonError> {
    if !has_running_shim_of_containerd_2(layout)? {
        return Ok(());
    }

    // A program that cannot be run is reported when it is started.
    let Ok(output) = LinuxRunner.run(&Command::new(program).args(["--version"])).await else { return Ok(()) };
    let text = String::from_utf8_lossy(&output.stdout);
    match text.split_whitespace().nth(2).map(|version| version.trim_start_matches('v')) {
        Some(version) if version.starts_with("1.") => Err(DaemonError::Downgrade(version.to_owned())),
        _ => Ok(()),
    }
}

/// A shim's bundle outlasts a reboot, but the mount of its container's root does not.
fn has_running_shim_of_containerd_2(layout: &Layout) -> Result<bool, DaemonError> {
    let bundles = layout.bundle("");
    for bundle in files::list(&bundles).map_err(DaemonError::file(&bundles))? {
        let bootstrap = offload::fs::read(bundle.join("bootstrap.json")).unwrap_or_default();
        let bootstrap: serde_json::Value = serde_json::from_slice(&bootstrap).unwrap_or_default();

        if bootstrap["version"].as_u64() >= Some(TASK_API_OF_CONTAINERD_2)
            && host::mount::bind_mounts::is_mount_point(&bundle.join("rootfs")).unwrap_or(false)
        {
            return Ok(true);
        }
    }
    Ok(false)
}
