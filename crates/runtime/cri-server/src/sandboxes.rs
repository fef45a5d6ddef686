//! Running, stopping and removing sandboxes.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cri::messages::{
    ContainerEventType, DnsConfig, RemovePodSandboxRequest, RunPodSandboxRequest, RunPodSandboxResponse,
    StopPodSandboxRequest,
};
use host::process::Identity;
use oci_spec::runtime::Spec;
use sandbox_network::Attachment;
use small_code::SpawnBoxed;

use crate::error::blocking;
use crate::handlers::Start;
use crate::records::{self, SandboxRecord};
use crate::runtime::Runtime;
use crate::state::Sandbox;
use crate::{containers, named_netns, shared, spec};

const KILL_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(runtime: Arc<Runtime>, request: RunPodSandboxRequest) -> Result<RunPodSandboxResponse> {
    let config = request.config.filter(|config| config.metadata.is_some());
    let config = config.context("sandbox config must include metadata")?;
    let mut record = SandboxRecord { config, handler: request.runtime_handler, ..SandboxRecord::default() };
    let handler = runtime.handlers.get(&record.handler)?;
    ensure!(
        handler.features.user_namespaces || record.user_namespace().is_none(),
        "user namespaces need the built-in OCI runtime"
    );

    record.instance = runtime.new_instance(handler.program.clone(), record.cgroup_parent())?;
    let id = record.instance.id.clone();
    let directory = runtime.layout.sandboxes().join(&id);
    let spec = spec::sandbox::build(&runtime.node, &record, &directory, runtime.layout.pause_root())?;
    // A repeated request must not create a second sandbox while this one is under way.
    runtime.sandboxes.reserve(&id, record.name())?;

    let created = create(&runtime, &mut record, &directory, spec).await;
    let sandbox = Arc::new(Sandbox::new(record, directory));
    if let Err(error) = created {
        if let Err(cleanup) = tear_down_and_remove(&runtime, &sandbox).await {
            tracing::warn!(id, error = format!("{cleanup:#}"), "failed to clean up after a failed sandbox");
            // Listed as not ready, it gets further attempts from the kubelet.
            register(&runtime, &sandbox);
        }
        return Err(error);
    }

    sandbox.has_addresses.store(true, Ordering::Relaxed);
    sandbox.is_ready.store(true, Ordering::Relaxed);
    register(&runtime, &sandbox);
    runtime.publish(&id, &id, ContainerEventType::ContainerCreatedEvent);
    runtime.publish(&id, &id, ContainerEventType::ContainerStartedEvent);
    Ok(RunPodSandboxResponse { pod_sandbox_id: id })
}

async fn create(
    runtime: &Arc<Runtime>,
    record: &mut SandboxRecord,
    directory: &Path,
    spec: Spec,
) -> Result<()> {
    let id = record.instance.id.clone();
    // Only other programs keep something of a sandbox that outlasts a power cut, and takes its record to undo.
    let is_durable =
        record.instance.program.is_some() || record.has_own_network() && runtime.network.calls_plugins();
    let write = if is_durable { records::write } else { records::write_unsynced };

    let owned_runtime = runtime.clone();
    let sysctls = run_blocking(record, directory, move |record, directory| {
        owned_runtime.node.check_admits_process(&record.instance)?;
        host::files::create_dir(directory, 0o700)?;
        // First, so that whatever follows can be undone after a crash. Of a plain sandbox, its directory tells enough.
        let has_host_ports = record.config.port_mappings.iter().any(|port| port.host_port != 0);
        if is_durable || has_host_ports || record.needs_pause() {
            write(directory, record)?;
        }

        create_shared_files(record, directory)?;
        shared::create(record, &spec::hostname(record), directory)?;
        if record.needs_pause() {
            write_pause_spec(&owned_runtime, record, directory, &spec).map(|()| Vec::new())
        } else {
            oci_runtime::sysctls::files_of(&spec)
        }
    })
    .await?;

    if record.user_namespace().is_some() {
        runtime.handlers.run(&record.instance, directory, &["create-namespaces".as_ref()], &[]).await?;
    }

    // Before the sysctls, which may name the interface, and the pause process, from which gVisor copies its addresses.
    if record.has_own_network() {
        let netns = offload::in_place(|| {
            named_netns::add(&id, directory);
            named_netns::path(&id, directory)
        });
        let attached = runtime.network.attach(&attachment(record, directory, &netns)).await;
        let ips = attached.with_context(|| format!("failed to setup network for sandbox {id:?}"))?;
        record.ips = ips.iter().map(ToString::to_string).collect();
    }

    if record.needs_pause() {
        record.process = start_pause(runtime, record, directory).await?.to_string();
    } else {
        record.is_held = true;
    }
    run_blocking(record, directory, move |record, directory| {
        shared::set_sysctls(record, directory, &sysctls)?;
        write(directory, record)
    })
    .await
}

pub fn write_pause_spec(
    runtime: &Runtime,
    record: &SandboxRecord,
    directory: &Path,
    spec: &Spec,
) -> Result<()> {
    spec::write(directory, spec)?;
    runtime.seccomp_programs.add_to(directory, spec, &record.instance, &runtime.handlers)
}

pub async fn start_pause(runtime: &Runtime, record: &SandboxRecord, directory: &Path) -> Result<Identity> {
    let (status, _) = runtime.handlers.start(&record.instance, directory, Start::Sandbox).await?;
    ensure!(status.error.is_empty(), "failed to start sandbox {:?}: {}", record.instance.id, status.error);
    Identity::of(status.pid).context("the sandbox's process exited at once")
}

/// Runs `work` on a thread that may block, with copies of the record and the path.
async fn run_blocking<T: Send + 'static>(
    record: &SandboxRecord,
    directory: &Path,
    work: impl FnOnce(&SandboxRecord, &Path) -> Result<T> + Send + 'static,
) -> Result<T> {
    let record = record.clone();
    let directory = directory.to_owned();
    blocking(move || work(&record, &directory)).await
}

pub fn attachment<'a>(record: &'a SandboxRecord, directory: &'a Path, netns: &'a Path) -> Attachment<'a> {
    Attachment { id: &record.instance.id, netns, directory, config: &record.config }
}

/// Creates the files that the containers of a pod share.
fn create_shared_files(record: &SandboxRecord, directory: &Path) -> Result<()> {
    let resolv_conf = match &record.config.dns_config {
        Some(dns) => render_resolv_conf(dns).into_bytes(),
        None => read_host_file("/etc/resolv.conf")?,
    };
    let hostname = format!("{}\n", spec::hostname(record)).into_bytes();
    let hosts = read_host_file("/etc/hosts")?;
    for (name, content) in [("hostname", hostname), ("hosts", hosts), ("resolv.conf", resolv_conf)] {
        offload::fs::write(directory.join(name), content)?;
        host::files::set_mode(&directory.join(name), 0o644)?;
    }
    Ok(())
}

/// A file that the host lacks counts as empty.
fn read_host_file(path: &str) -> std::io::Result<Vec<u8>> {
    match offload::fs::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        content => content,
    }
}

fn render_resolv_conf(dns: &DnsConfig) -> String {
    let list = |keyword: &str, values: &[String]| match values {
        [] => String::new(),
        _ => format!("{keyword} {}\n", values.join(" ")),
    };
    let servers: String = dns.servers.iter().map(|server| format!("nameserver {server}\n")).collect();
    [list("search", &dns.searches), servers, list("options", &dns.options)].concat()
}

/// Lists a sandbox. One with a pause process is ready only for as long as that runs.
pub fn register(runtime: &Arc<Runtime>, sandbox: &Arc<Sandbox>) {
    runtime.sandboxes.insert(sandbox.id(), sandbox.record.name(), sandbox.clone());
    if sandbox.is_ready()
        && let Some(pause) = sandbox.record.pause()
    {
        runtime.watchers.spawn_boxed(watch(runtime.clone(), sandbox.clone(), pause));
    }
}

async fn watch(runtime: Arc<Runtime>, sandbox: Arc<Sandbox>, pause: Identity) {
    let mut backoff = transport::retry::Backoff::from_millis(100, 30_000);
    while let Err(error) = pause.exited().await {
        tracing::warn!(id = sandbox.id(), %error, "failed to watch a sandbox's process; retrying");
        backoff.wait().await;
    }
    runtime.mark_not_ready(&sandbox);
}

pub async fn stop(runtime: Arc<Runtime>, request: StopPodSandboxRequest) -> Result<()> {
    let Some(sandbox) = runtime.sandboxes.find(&request.pod_sandbox_id)? else { return Ok(()) };
    let _operation = sandbox.operation.write().await;
    tear_down(&runtime, &sandbox).await
}

pub async fn remove(runtime: Arc<Runtime>, request: RemovePodSandboxRequest) -> Result<()> {
    let Some(sandbox) = runtime.sandboxes.find(&request.pod_sandbox_id)? else { return Ok(()) };
    let _operation = sandbox.operation.write().await;
    tear_down_and_remove(&runtime, &sandbox).await?;
    runtime.publish(sandbox.id(), sandbox.id(), ContainerEventType::ContainerDeletedEvent);
    Ok(())
}

async fn tear_down(runtime: &Runtime, sandbox: &Sandbox) -> Result<()> {
    if sandbox.is_torn_down.load(Ordering::Relaxed) {
        return Ok(());
    }

    let Sandbox { record, directory, .. } = sandbox;
    for container in runtime.containers_of(sandbox.id()) {
        containers::terminate(runtime, &container, Duration::ZERO).await?;
    }

    // After a reboot, the recorded identity may be that of another process.
    if record.instance.boot_id == runtime.node.boot_id
        && let Some(pause) = record.pause()
    {
        pause.kill()?;
        tokio::time::timeout(KILL_TIMEOUT, pause.exited())
            .await
            .context("the sandbox's process did not exit")??;
    }
    shared::release_uts_and_ipc(directory)?;
    runtime.mark_not_ready(sandbox);
    containers::release_process_resources(runtime, &record.instance, directory).await?;

    if record.has_own_network() {
        let netns = named_netns::path(sandbox.id(), directory);
        let detached = runtime.network.detach(&attachment(record, directory, &netns)).await;
        detached.with_context(|| format!("failed to destroy network for sandbox {:?}", sandbox.id()))?;
    }
    sandbox.has_addresses.store(false, Ordering::Relaxed);

    let id = sandbox.id().to_owned();
    let directory = directory.clone();
    blocking(move || named_netns::remove(&id).and_then(|()| shared::release_rest(&directory))).await?;

    sandbox.is_torn_down.store(true, Ordering::Relaxed);
    Ok(())
}

async fn tear_down_and_remove(runtime: &Runtime, sandbox: &Sandbox) -> Result<()> {
    tear_down(runtime, sandbox).await?;
    for container in runtime.containers_of(sandbox.id()) {
        containers::delete(runtime, &container).await?;
    }

    let directory = sandbox.directory.clone();
    blocking(move || records::remove_directory(&directory)).await?;
    runtime.sandboxes.remove(sandbox.id());
    Ok(())
}
