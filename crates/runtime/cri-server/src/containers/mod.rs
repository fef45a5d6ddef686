//! Starting, changing, stopping and removing containers.

mod create;
mod exit;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use cri::messages::{
    ContainerEventType, ContainerState, RemoveContainerRequest, ReopenContainerLogRequest,
    StartContainerRequest, StopContainerRequest, UpdateContainerResourcesRequest,
};
use host::containers::protocol::{Status, kind};
use small_code::SpawnBoxed;
use tokio::time::timeout;

pub use create::create;
pub use exit::{finish, release_process_resources, watch};

use crate::error::blocking;
use crate::handlers::{self, Start};
use crate::monitor::{self, Connection, Delivery};
use crate::runtime::Runtime;
use crate::state::{Container, Sandbox};
use crate::{records, signals, spec};

/// A process can survive SIGKILL for as long as it waits for a dead disk.
const KILL_TIMEOUT: Duration = Duration::from_secs(110);

pub async fn start(runtime: Arc<Runtime>, request: StartContainerRequest) -> Result<()> {
    let container = runtime.containers.get(&request.container_id)?;
    let sandbox = runtime.sandboxes.get(&container.record.sandbox_id)?;
    let _sandbox_operation = sandbox.operation.read().await;
    let _operation = container.operation.lock().await;
    ensure!(
        container.state() == ContainerState::ContainerCreated,
        "container {:?} was already started",
        container.id()
    );

    match launch(&runtime, &sandbox, &container).await {
        Ok((status, connection)) => {
            container.status.send_replace(status);
            runtime.publish(sandbox.id(), container.id(), ContainerEventType::ContainerStartedEvent);
            runtime.watchers.spawn_boxed(watch(runtime.clone(), container.clone(), Some(connection)));
            release_host_mounts(&container).await;
            Ok(())
        }
        Err(error) => {
            let message = format!("unable to start container process: {error:#}");
            let status = Status {
                finished_at: runtime.now(),
                exit_code: Status::START_ERROR_CODE,
                error: message.clone(),
                ..Status::default()
            };
            exit::save_status(&container, &status).await;
            finish(&runtime, &container, status).await;
            bail!(message)
        }
    }
}

/// A running container has copies of its overlays. On the host, they would only slow down all that reads or copies the mount table.
async fn release_host_mounts(container: &Container) {
    // External OCI runtimes and hooks look for the root at the spec's path.
    let instance = &container.record.instance;
    if instance.program.is_some() || instance.has_poststop_hooks {
        return;
    }

    if let Err(error) = exit::unmount_overlays(container).await {
        tracing::warn!(
            id = container.id(),
            error = format!("{error:#}"),
            "failed to unmount a container's root"
        );
    }
}

async fn launch(runtime: &Runtime, sandbox: &Sandbox, container: &Container) -> Result<(Status, Connection)> {
    // The spec names the namespaces of these processes by PID.
    sandbox.running_pause()?;
    create::target_pid(runtime, &container.record)?;

    let config = &container.record.config;
    let instance = &container.record.instance;
    if let Some(directory) = std::path::Path::new(&config.log_path).parent() {
        tokio::fs::create_dir_all(directory).await.context("failed to create the log's directory")?;
    }

    let start = Start::Container {
        log: &config.log_path,
        oom_events: runtime.node.oom_events_file(instance),
        stdin: config.stdin,
        terminal: config.tty,
    };
    let (status, connection) = runtime.handlers.start(instance, &container.directory, start).await?;
    ensure!(status.error.is_empty(), status.error);
    Ok((status, connection))
}

pub async fn stop(runtime: Arc<Runtime>, request: StopContainerRequest) -> Result<()> {
    let Some(container) = runtime.containers.find(&request.container_id)? else { return Ok(()) };
    terminate(&runtime, &container, Duration::from_secs(request.timeout.try_into().unwrap_or(0))).await
}

/// Sends the stop signal, and SIGKILL after `grace`. No lock is held meanwhile, so a later call can shorten the wait.
pub async fn terminate(runtime: &Runtime, container: &Container, grace: Duration) -> Result<()> {
    if container.state() == ContainerState::ContainerCreated {
        // Lets a start finish.
        drop(container.operation.lock().await);
    }
    if container.state() != ContainerState::ContainerRunning {
        return Ok(());
    }

    if !grace.is_zero() {
        // Once only, as in containerd: many programs abandon their graceful shutdown at a second signal.
        let signal = signals::number(container.record.config.stop_signal)?;
        container.stop_signal_sent.get_or_try_init(|| send_signal(runtime, container, signal)).await?;
        if timeout(grace, container.exited()).await.is_ok() {
            return Ok(());
        }
    }

    send_signal(runtime, container, signals::KILL).await?;
    let exited = timeout(KILL_TIMEOUT, container.exited()).await;
    exited.with_context(|| format!("container {:?} did not exit after SIGKILL", container.id()))
}

async fn send_signal(runtime: &Runtime, container: &Container, signal: u8) -> Result<()> {
    let instance = &container.record.instance;
    if handlers::hides_processes(instance) {
        return runtime
            .handlers
            .run(instance, &container.directory, &["kill".as_ref()], &[&signal.to_string()])
            .await;
    }

    // Only the parent knows that the PID is still the container's.
    monitor::request(&container.directory, kind::SIGNAL, &[signal]).await.map(drop)
}

pub async fn remove(runtime: Arc<Runtime>, request: RemoveContainerRequest) -> Result<()> {
    let Some(container) = runtime.containers.find(&request.container_id)? else { return Ok(()) };
    delete(&runtime, &container).await
}

pub async fn delete(runtime: &Runtime, container: &Container) -> Result<()> {
    terminate(runtime, container, Duration::ZERO).await?;

    let _operation = container.operation.lock().await;
    ensure!(
        container.state() != ContainerState::ContainerRunning,
        "container {:?} has just started",
        container.id()
    );

    release_process_resources(runtime, &container.record.instance, &container.directory).await?;
    let directory = container.directory.clone();
    blocking(move || records::remove_directory(&directory)).await?;

    runtime.containers.remove(container.id());
    runtime.publish(&container.record.sandbox_id, container.id(), ContainerEventType::ContainerDeletedEvent);
    Ok(())
}

pub async fn reopen_log(runtime: Arc<Runtime>, request: ReopenContainerLogRequest) -> Result<()> {
    let container = runtime.containers.get(&request.container_id)?;
    let delivery = monitor::request(&container.directory, kind::REOPEN_LOG, &[]).await?;
    ensure!(delivery == Delivery::Done, "container is not running");
    Ok(())
}

pub async fn update_resources(runtime: Arc<Runtime>, request: UpdateContainerResourcesRequest) -> Result<()> {
    let container = runtime.containers.get(&request.container_id)?;
    let sandbox = runtime.sandboxes.get(&container.record.sandbox_id)?;
    let _operation = container.operation.lock().await;
    let resources = spec::resources::merge(&container.resources.lock(), &request.linux.unwrap_or_default());
    let mut limits = spec::resources::build(&runtime.node, &resources)?;

    let mut record = container.record.clone();
    let directory = container.directory.clone();
    if container.state() == ContainerState::ContainerRunning {
        runtime.handlers.update(&record.instance, &directory, limits.clone()).await?;
    }

    // A container that has not started takes its limits from the spec, and a restarted runtime reads them from the
    // record.
    record.config.linux.get_or_insert_default().resources = Some(resources.clone());
    blocking(move || {
        let mut spec = spec::read(&directory)?;
        let current = spec::linux_mut(&mut spec).resources_mut().get_or_insert_default();
        limits.set_devices(current.devices_mut().take());
        *current = limits;
        spec::write(&directory, &spec)?;
        records::write_container(&directory, &record, &sandbox.record)
    })
    .await?;

    *container.resources.lock() = resources;
    Ok(())
}
