//! Finds the sandboxes and containers of earlier runs.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;
use cri::messages::{ContainerEventType, ContainerState};
use host::files::damage::{self, Damage, FileError};
use host::process::Identity;
use offload::PathExt;
use small_code::SpawnBoxed;
use tokio::sync::OwnedMutexGuard;

use crate::monitor::{self, Connection};
use crate::records::{self, ContainerRecord, NETWORK_NAMESPACE, Record, SandboxRecord};
use crate::runtime::Runtime;
use crate::state::{Container, Sandbox};
use crate::{containers, lost_records, named_netns, sandboxes, shared};

/// How long a monitor may take to report. One that is still starting its container goes on in the background.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn recover(runtime: &Arc<Runtime>) -> Result<()> {
    named_netns::prepare_directory();
    let mut container_records = read_all::<ContainerRecord>(runtime, &runtime.layout.containers()).await?;
    let mut copies: Vec<_> =
        container_records.iter_mut().filter_map(|(_, record)| Some(*record.sandbox.take()?)).collect();
    copies.retain(|copy| copy.instance.boot_id != runtime.node.boot_id);
    recover_sandboxes(runtime, copies, &container_records).await?;

    let mut awaited = Vec::new();
    for (directory, record) in container_records {
        if runtime.sandboxes.get(&record.sandbox_id).is_err() {
            give_up(runtime, &directory).await;
            continue;
        }

        let layers = runtime.images.recover_layers(&record.layers);
        let container = Arc::new(Container::new(record, directory, layers));
        runtime.containers.insert(container.id(), container.record.name(), container.clone());

        // In this order: a monitor that exits in between has saved its status.
        let connection = Connection::open(&container.directory).await?;
        let saved = monitor::saved_status(&container.directory)?;
        if connection.is_none() && saved.is_none() {
            continue;
        }

        // The kubelet would replace a container that is listed as created, so even a slow one must not be.
        container.status.send_replace(saved.unwrap_or_default());
        let operation = container.operation.clone().lock_owned().await;
        runtime.watchers.spawn_boxed(adopt(runtime.clone(), container.clone(), connection, operation));
        awaited.push(container);
    }

    let deadline = tokio::time::Instant::now() + REPORT_TIMEOUT;
    for container in awaited {
        if tokio::time::timeout_at(deadline, container.operation.lock()).await.is_err() {
            tracing::warn!(id = container.id(), "a container's monitor has not reported yet");
        }
    }
    Ok(())
}

/// A record that is inaccessible or of a newer format stops the start: its container may be running, and need not be lost.
async fn read_all<R: Record>(runtime: &Runtime, parent: &Path) -> Result<Vec<(PathBuf, R)>, FileError> {
    let entries = offload::fs::read_dir(parent).and_then(Iterator::collect::<Result<Vec<_>, _>>);

    let mut found = Vec::new();
    for entry in entries.map_err(FileError::access(parent))? {
        let directory = entry.path();
        if directory.is_regular_file() {
            damage::set_aside(&directory, &Damage::IsNoDirectory, runtime.layout.root())?;
        } else if let Some(record) = records::read(&runtime.layout, &directory)? {
            found.push((directory, record));
        } else {
            give_up(runtime, &directory).await;
        }
    }
    Ok(found)
}

async fn give_up(runtime: &Runtime, directory: &Path) {
    if let Err(error) = lost_records::give_up(runtime, directory).await {
        tracing::warn!(
            error = format!("{error:#}"),
            directory = %directory.display(),
            "failed to remove an incomplete sandbox or container"
        );
    }
}

/// `copies` stand in for the records that a power cut has kept from the disk.
async fn recover_sandboxes(
    runtime: &Arc<Runtime>,
    copies: Vec<SandboxRecord>,
    containers: &[(PathBuf, ContainerRecord)],
) -> Result<()> {
    let parent = runtime.layout.sandboxes();
    for copy in &copies {
        let directory = parent.join(copy.id());
        if records::is_lost(&directory)
            && let Err(error) = restore_record(&directory, copy)
        {
            tracing::warn!(
                id = copy.id(),
                error = format!("{error:#}"),
                "failed to restore a sandbox's record"
            );
        }
    }

    for (directory, record) in read_all::<SandboxRecord>(runtime, &parent).await? {
        if record.is_held && record.instance.boot_id == runtime.node.boot_id {
            restore_namespaces(&record, &directory, containers);
        }
        recover_sandbox(runtime, record, directory).await;
    }

    // Even on a full disk, their containers must not be forgotten.
    for copy in copies {
        if runtime.sandboxes.get(copy.id()).is_err() {
            let directory = parent.join(copy.id());
            recover_sandbox(runtime, copy, directory).await;
        }
    }
    Ok(())
}

fn restore_record(directory: &Path, record: &SandboxRecord) -> Result<()> {
    host::files::create_dir(directory, 0o700)?;
    records::write_unsynced(directory, record)
}

/// The mounts are missing if this runtime is in another mount namespace than the last, or somebody has unmounted them. That must not
/// restart running containers. A stopped sandbox has none.
fn restore_namespaces(record: &SandboxRecord, directory: &Path, containers: &[(PathBuf, ContainerRecord)]) {
    if shared::is_intact(record, directory) {
        return;
    }

    let running = containers
        .iter()
        .filter(|(_, container)| container.sandbox_id == record.id())
        .filter_map(|(bundle, _)| Identity::read(&bundle.join(oci_runtime::INIT_FILE)))
        .find(Identity::is_alive);
    if let Some(process) = running
        && let Err(error) = shared::restore_namespaces(record, directory, process)
    {
        tracing::warn!(
            id = record.id(),
            error = format!("{error:#}"),
            "failed to restore a sandbox's namespaces"
        );
    }
}

fn is_running(runtime: &Runtime, record: &SandboxRecord, directory: &Path) -> bool {
    let is_alive = match record.pause() {
        Some(pause) => pause.is_alive(),
        None => record.is_held && shared::is_intact(record, directory),
    };
    is_alive && record.instance.boot_id == runtime.node.boot_id
}

async fn recover_sandbox(runtime: &Arc<Runtime>, record: SandboxRecord, directory: PathBuf) {
    let is_running = is_running(runtime, &record, &directory);
    let netns = directory.join(NETWORK_NAMESPACE);
    if is_running
        && record.has_own_network()
        && let Err(error) = runtime.network.restore(&sandboxes::attachment(&record, &directory, &netns)).await
    {
        tracing::warn!(id = record.instance.id, %error, "failed to restore a sandbox's host ports and addresses");
    }

    let sandbox = Arc::new(Sandbox::new(record, directory));
    sandbox.has_addresses.store(is_running || named_netns::is_mounted(&netns), Ordering::Relaxed);
    sandbox.is_ready.store(is_running, Ordering::Relaxed);
    sandboxes::register(runtime, &sandbox);
}

/// Without this file of the built-in OCI runtime, no exec and no exec probe works.
fn mend_init_file(container: &Container, pid: i32) {
    let path = container.directory.join(oci_runtime::INIT_FILE);
    let is_builtin = container.record.instance.program.is_none();
    if is_builtin
        && !Identity::read(&path).is_some_and(|recorded| recorded.is_alive())
        && let Some(init) = Identity::of(pid).filter(Identity::is_alive)
    {
        let damage = Damage::Contents("it does not name the container's process".to_owned());
        if let Err(error) = damage::replace(&path, init.to_string().as_bytes(), &damage, &container.directory)
        {
            tracing::warn!(%error, "failed to record a container's process");
        }
    }
}

/// Follows a container that was started earlier. `operation` is released once its state is known.
async fn adopt(
    runtime: Arc<Runtime>,
    container: Arc<Container>,
    mut connection: Option<Connection>,
    operation: OwnedMutexGuard<()>,
) {
    let current = match &mut connection {
        Some(connection) => connection.reader.next_status().await,
        None => Ok(None),
    };

    match current {
        Ok(Some(status)) if status.has_finished() => containers::finish(&runtime, &container, status).await,
        Ok(Some(status)) => {
            mend_init_file(&container, status.pid);
            let was_starting = container.state() == ContainerState::ContainerCreated;
            container.status.send_replace(status);
            drop(operation);
            if was_starting {
                runtime.publish(
                    &container.record.sandbox_id,
                    container.id(),
                    ContainerEventType::ContainerStartedEvent,
                );
            }
            containers::watch(runtime, container, connection).await;
        }
        Ok(None) => containers::watch(runtime, container, None).await,
        Err(error) => {
            tracing::error!(id = container.id(), error = format!("{error:#}"), "failed to adopt a container")
        }
    }
}
