//! Follows a container to its exit, and cleans up after it.

use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use cri::messages::{ContainerEventType, ContainerState};
use host::containers::protocol::{STATUS_FILE, Status};
use small_code::SpawnBoxed;

use crate::error::blocking;
use crate::monitor::{self, Connection};
use crate::records::Instance;
use crate::rootfs;
use crate::runtime::Runtime;
use crate::state::Container;

/// containerd's exit code for a container whose real one was lost.
const UNKNOWN_EXIT_CODE: i32 = 255;
/// Those of SIGKILL and SIGTERM.
const STOPPED_EXIT_CODES: [i32; 2] = [137, 143];

/// Publishes the container's exit when its monitor reports it or dies. Without a connection, the monitor is gone already.
pub async fn watch(runtime: Arc<Runtime>, container: Arc<Container>, connection: Option<Connection>) {
    let reported = match connection {
        Some(mut connection) => connection.reader.next_status().await,
        None => Ok(None),
    };
    let last = match reported {
        Ok(None) => monitor::saved_status(&container.directory),
        reported => reported,
    };
    let mut status = match last {
        Ok(status) => status.unwrap_or_default(),
        Err(error) => {
            tracing::error!(
                id = container.id(),
                error = format!("{error:#}"),
                "failed to read a container's status"
            );
            container.status.borrow().clone()
        }
    };

    if !status.has_finished() {
        status.finished_at = runtime.now();
        status.exit_code = UNKNOWN_EXIT_CODE;
        let has_rebooted = container.record.instance.boot_id != runtime.node.boot_id;
        status.error =
            if has_rebooted { "the node restarted" } else { "the container's monitor was killed" }.to_owned();
        save_status(&container, &status).await;
    }

    finish(&runtime, &container, status).await;
}

/// Saves a final status that no monitor has saved.
pub async fn save_status(container: &Container, status: &Status) {
    let path = container.directory.join(STATUS_FILE);
    let text = status.encode();
    if let Err(error) = blocking(move || Ok(host::files::write_atomic(&path, text.as_bytes(), 0o600)?)).await
    {
        tracing::warn!(id = container.id(), %error, "failed to save a container's status");
    }
}

/// Publishes a final status. What fails here is tried again when the container is removed.
pub async fn finish(runtime: &Runtime, container: &Container, status: Status) {
    // Before the status, so that no process of this container is left beside its successor.
    let released = release_process_resources(runtime, &container.record.instance, &container.directory).await;

    // Taken before the status is visible, so that a removal does not unmount at the same time. A start holds it already.
    let _operation = container.operation.try_lock();
    if may_have_damaged_files(container, &status) {
        let images = runtime.images.clone();
        let layers = container.layers.clone();
        runtime.watchers.spawn_boxed(async move { images.verify_layers(layers).await });
    }
    container.status.send_replace(status);
    runtime.publish(&container.record.sandbox_id, container.id(), ContainerEventType::ContainerStoppedEvent);

    // After the status, because unmounting an overlay syncs the whole file system below it.
    if let Err(error) = released.and(unmount_overlays(container).await) {
        tracing::warn!(
            id = container.id(),
            error = format!("{error:#}"),
            "failed to clean up after a container"
        );
    }
}

/// Takes the container's root and image volumes out of the host's mount table, if they are still in it.
pub async fn unmount_overlays(container: &Container) -> Result<()> {
    let directory = container.directory.clone();
    let image_volumes = container.record.config.mounts.iter().filter(|mount| mount.image.is_some()).count();
    blocking(move || rootfs::unmount_overlays(&directory, image_volumes)).await
}

/// Whether a container has just failed by itself. Reading all layers at every start would be too slow on an SD card.
fn may_have_damaged_files(container: &Container, status: &Status) -> bool {
    let was_stopped =
        container.stop_signal_sent.initialized() || STOPPED_EXIT_CODES.contains(&status.exit_code);
    let is_lost = status.exit_code == UNKNOWN_EXIT_CODE && !status.error.is_empty();
    let is_news = container.state() != ContainerState::ContainerExited;
    status.exit_code != 0 && is_news && !was_stopped && !is_lost
}

/// Removes the cgroup of a sandbox or container, and what its OCI runtime keeps.
pub async fn release_process_resources(runtime: &Runtime, instance: &Instance, bundle: &Path) -> Result<()> {
    // Poststop hooks must run once, so the PID file marks that they have not.
    let was_launched = offload::fs::remove_file(bundle.join(host::containers::protocol::PID_FILE)).is_ok();
    if was_launched && let Err(error) = runtime.handlers.delete(instance, bundle).await {
        // A failed hook, or a runtime that was uninstalled, must not keep the pod for ever.
        tracing::warn!(
            id = instance.id,
            error = format!("{error:#}"),
            "the OCI runtime failed to delete a container"
        );
    }

    runtime.node.remove_cgroup(instance).await
}
