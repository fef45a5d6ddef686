//! Running, stopping and removing sandboxes.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cri::messages::{
    ContainerEventType, DnsConfig, NamespaceMode, RemovePodSandboxRequest, RunPodSandboxRequest,
    RunPodSandboxResponse, StopPodSandboxRequest,
};
use host::process::Identity;
use rustix::mount::MountFlags;
use sandbox_network::Attachment;
use small_code::SpawnBoxed;

use crate::error::blocking;
use crate::handlers::Start;
use crate::records::{self, NETWORK_NAMESPACE, SHARED_MEMORY, SandboxRecord, USER_NAMESPACE};
use crate::runtime::Runtime;
use crate::state::Sandbox;
use crate::{containers, named_netns, rootfs, spec};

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
            register(&runtime, &sandbox, None);
        }
        return Err(error);
    }

    sandbox.has_addresses.store(true, Ordering::Relaxed);
    register(&runtime, &sandbox, sandbox.record.pause());
    runtime.publish(&id, &id, ContainerEventType::ContainerCreatedEvent);
    runtime.publish(&id, &id, ContainerEventType::ContainerStartedEvent);
    Ok(RunPodSandboxResponse { pod_sandbox_id: id })
}

async fn create(
    runtime: &Arc<Runtime>,
    record: &mut SandboxRecord,
    directory: &Path,
    spec: oci_spec::runtime::Spec,
) -> Result<()> {
    let id = record.instance.id.clone();
    let owned_runtime = runtime.clone();
    run_blocking(record, directory, move |record, directory| {
        host::files::create_dir(directory, 0o700)?;
        // First, so that whatever follows can be undone after a crash.
        records::write(directory, record)?;
        spec::write(directory, &spec)?;
        owned_runtime.seccomp_programs.add_to(directory, &spec, &record.instance, &owned_runtime.handlers)?;
        create_shared_files(record, directory)
    })
    .await?;

    if record.user_namespace().is_some() {
        runtime.handlers.run(&record.instance, directory, &["create-namespaces".as_ref()], &[]).await?;
    }

    // Before the pause process, whose sysctls may name the interface, and from which gVisor copies its addresses.
    if record.has_own_network() {
        let netns = offload::in_place(|| {
            named_netns::add(&id, directory);
            named_netns::path(&id, directory)
        });
        let attached = runtime.network.attach(&attachment(record, directory, &netns)).await;
        let ips = attached.with_context(|| format!("failed to setup network for sandbox {id:?}"))?;
        record.ips = ips.iter().map(ToString::to_string).collect();
    }

    let (status, _) = runtime.handlers.start(&record.instance, directory, Start::Sandbox).await?;
    ensure!(status.error.is_empty(), "failed to start sandbox {id:?}: {}", status.error);
    record.process = Identity::of(status.pid).context("the sandbox's process exited at once")?.to_string();
    run_blocking(record, directory, |record, directory| records::write(directory, record)).await
}

/// Runs `work` on a thread that may block, with copies of the record and the path.
async fn run_blocking(
    record: &SandboxRecord,
    directory: &Path,
    work: impl FnOnce(&SandboxRecord, &Path) -> Result<()> + Send + 'static,
) -> Result<()> {
    let record = record.clone();
    let directory = directory.to_owned();
    blocking(move || work(&record, &directory)).await
}

pub fn attachment<'a>(record: &'a SandboxRecord, directory: &'a Path, netns: &'a Path) -> Attachment<'a> {
    Attachment { id: &record.instance.id, netns, directory, config: &record.config }
}

/// Creates what the containers of a pod share.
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

    if record.namespaces().ipc() != NamespaceMode::Node {
        let path = directory.join(SHARED_MEMORY);
        offload::fs::create_dir(&path)?;
        let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        offload::in_place(|| rustix::mount::mount("shm", &path, "tmpfs", flags, c"mode=1777,size=64m"))
            .context("failed to mount /dev/shm")?;
    }

    // A user namespace must own the pod's network namespace, so `create-namespaces` creates those two together.
    if record.has_own_network() && record.user_namespace().is_none() {
        oci_runtime::namespaces::create_network(&directory.join(NETWORK_NAMESPACE))?;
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

/// Lists a sandbox. It is ready for as long as `pause` runs.
pub fn register(runtime: &Arc<Runtime>, sandbox: &Arc<Sandbox>, pause: Option<Identity>) {
    sandbox.is_ready.store(pause.is_some(), Ordering::Relaxed);
    runtime.sandboxes.insert(sandbox.id(), sandbox.record.name(), sandbox.clone());
    if let Some(pause) = pause {
        runtime.watchers.spawn_boxed(watch(runtime.clone(), sandbox.clone(), pause));
    }
}

async fn watch(runtime: Arc<Runtime>, sandbox: Arc<Sandbox>, pause: Identity) {
    let mut backoff = transport::retry::Backoff::from_millis(100, 30_000);
    while let Err(error) = pause.exited().await {
        tracing::warn!(id = sandbox.id(), %error, "failed to watch a sandbox's process; retrying");
        backoff.wait().await;
    }
    mark_not_ready(&runtime, &sandbox);
}

fn mark_not_ready(runtime: &Runtime, sandbox: &Sandbox) {
    if sandbox.is_ready.swap(false, Ordering::Relaxed) {
        runtime.publish(sandbox.id(), sandbox.id(), ContainerEventType::ContainerStoppedEvent);
    }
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
    mark_not_ready(runtime, sandbox);
    containers::release_process_resources(runtime, &record.instance, directory).await?;

    if record.has_own_network() {
        let netns = named_netns::path(sandbox.id(), directory);
        let detached = runtime.network.detach(&attachment(record, directory, &netns)).await;
        detached.with_context(|| format!("failed to destroy network for sandbox {:?}", sandbox.id()))?;
    }
    sandbox.has_addresses.store(false, Ordering::Relaxed);

    let mounts = [NETWORK_NAMESPACE, USER_NAMESPACE, SHARED_MEMORY].map(|name| directory.join(name));
    let id = sandbox.id().to_owned();
    blocking(move || {
        named_netns::remove(&id)?;
        mounts.iter().try_for_each(|path| rootfs::unmount(path))
    })
    .await?;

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
