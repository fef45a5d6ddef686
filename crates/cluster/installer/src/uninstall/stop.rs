//! `skiff stop`: stops everything that Skiff runs on this machine, and deletes nothing. The next start is like one after a reboot.

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use cri::messages::{
    ListContainersRequest, ListPodSandboxRequest, StopContainerRequest, StopPodSandboxRequest,
};
use host::cgroup::{Groups, Hierarchy};
use managed_runtime::ManagedRuntime;
use offload::PathExt;

use super::data_dir::DataDir;
use super::{InstallationFlags, PodCgroupNames, owns_shared_names, release_host, stop_processes};

const KILL_ATTEMPTS: u32 = 300;
const KILL_INTERVAL: Duration = Duration::from_millis(100);

/// Flags of `skiff stop`.
#[derive(Args, Clone, Debug)]
pub struct StopFlags {
    #[command(flatten)]
    installation: InstallationFlags,
    /// Seconds that containers get between their stop signal and SIGKILL
    #[arg(long, default_value_t = 30)]
    pub grace_period: u16,
}

/// Stops everything, in an order in which nothing is restarted.
pub async fn run(flags: StopFlags) -> Result<()> {
    let installation = flags.installation.locate()?;
    let data_dir = installation.data_dir.clone();
    anyhow::ensure!(
        data_dir.is_directory(),
        "{} does not exist; pass the installation's --data-dir",
        data_dir.display()
    );
    let on_disk = DataDir::resolve(&data_dir)?;

    stop_processes(&data_dir, &["stop"]).await?;
    managed_etcd::command::uninstall(&data_dir, false).await?;

    let Some(runtime) = ManagedRuntime::as_last_started(&data_dir)? else {
        // The mounts, cgroups and rules of another runtime's containers are still in use.
        println!("Skiff was stopped. It runs no container runtime here, so no containers were stopped");
        return Ok(());
    };
    let pods = match stop_pods(&runtime, &data_dir, flags.grace_period).await {
        // Such a disk must be unmounted for a repair, and the runtime can neither start nor clean up on it.
        Err(error) if is_on_read_only_disk(&runtime) && owns_shared_names(&data_dir).await? => {
            tracing::warn!("{error:#}; the disk is read-only, so killing what is left of the pods");
            kill_pods(&runtime, &installation.cgroup_root).await?;
            "all".to_owned()
        }
        stopped => stopped?.to_string(),
    };
    release_host(&data_dir, &on_disk, &installation).await?;
    println!("Skiff was stopped, with {pods} pods");
    Ok(())
}

fn is_on_read_only_disk(runtime: &ManagedRuntime) -> bool {
    host::system::access::check_writable(&runtime.daemon().directory)
        .is_err_and(|error| error.kind() == ErrorKind::ReadOnlyFilesystem)
}

/// Ends the runtime and all pods without its help.
async fn kill_pods(runtime: &ManagedRuntime, cgroup_root: &str) -> Result<()> {
    let daemon = runtime.daemon();
    if let Some(running) = daemon.find_running().await? {
        daemon.stop(running).await?;
    }

    let driver = runtime.cgroup_driver();
    let group = PodCgroupNames::new(cgroup_root, driver).kubepods();
    let groups = Groups::new(Hierarchy::detect().context("cannot find cgroups")?, driver);
    for _ in 0..KILL_ATTEMPTS {
        groups.kill(&group).with_context(|| format!("cannot kill the processes of the cgroup {group}"))?;
        if groups.remove(&group).await.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(KILL_INTERVAL).await;
    }
    anyhow::bail!("the processes of the cgroup {group} did not exit")
}

/// Stops all pods and then the runtime. Their containers are kept, for logs and restart counts.
async fn stop_pods(runtime: &ManagedRuntime, data_dir: &std::path::Path, grace_period: u16) -> Result<usize> {
    let daemon = runtime.daemon();
    let running = runtime
        .ensure_running()
        .await
        .with_context(|| format!("cannot start {} to stop its containers", daemon.name))?;
    let client = cri::Client::new(&daemon.socket);

    let containers =
        client.list_containers(ListContainersRequest::default()).await.context("cannot list containers")?;
    kubelet::host_shutdown::record_interruption(data_dir, &containers.containers);
    let stops = containers.containers.into_iter().map(|container| {
        let request = StopContainerRequest { container_id: container.id, timeout: grace_period.into() };
        client.stop_container(request)
    });
    futures::future::try_join_all(stops).await.context("cannot stop a container")?;

    let sandboxes = client
        .list_pod_sandbox(ListPodSandboxRequest::default())
        .await
        .context("cannot list pod sandboxes")?;
    for sandbox in &sandboxes.items {
        let request = StopPodSandboxRequest { pod_sandbox_id: sandbox.id.clone() };
        match client.stop_pod_sandbox(request).await {
            Ok(_) => {}
            // Such plugins often need the API server, which is gone.
            Err(error) if runtime.runs_other_cni_plugins() => {
                tracing::warn!("{error}; the CNI plugin may leave state")
            }
            Err(error) => return Err(error).context("cannot stop a pod sandbox"),
        }
    }

    daemon.stop(running).await?;
    Ok(sandboxes.items.len())
}
