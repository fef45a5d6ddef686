//! `skiff service`: the steps that the services, the packages and cluster upgrades run.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Subcommand;
use host::process::{Command, LinuxRunner, Runner};
use kubelet::host_shutdown::{GraceLimits, Hold, stop_containers, stop_sandboxes};
use managed_runtime::ManagedRuntime;
use managed_runtime::choice::RuntimeChoice;

use crate::processes::{is_runtime_process, is_skiff, terminate_all};
use crate::service::{ParseService, ROLES};
use crate::{units, upgrade, versions};

const GRACE_LIMITS: GraceLimits =
    GraceLimits { regular: Duration::from_secs(60), critical: Duration::from_secs(20) };
/// A CNI plugin may wait for the API server, which is gone by then.
const SANDBOX_TIMEOUT: Duration = Duration::from_secs(10);

/// The subcommands of `skiff service`.
#[derive(Subcommand, Clone, Debug)]
pub enum ServiceCommand {
    /// Update the systemd units that run this binary
    Refresh,
    /// Fail unless this binary may replace that of the installed service
    CheckUpgrade,
    /// If the machine is shutting down, stop its pods gracefully, and then Skiff
    Shutdown {
        /// Data directory of the installation
        directory: PathBuf,
    },
    /// Upgrade to the binary that `skiff upgrade --cluster` has sent
    Upgrade {
        /// The service to upgrade
        #[arg(value_parser = parse_role)]
        role: &'static str,
        /// SHA-256 of the binary
        digest: String,
        /// Seconds to wait for readiness before rolling back
        timeout: u64,
    },
}

fn parse_role(text: &str) -> Result<&'static str> {
    ROLES.into_iter().find(|role| *role == text).context("must be server or agent")
}

/// Runs `skiff service`. `terminated` completes at SIGTERM.
pub async fn run(
    command: ServiceCommand,
    parse: ParseService,
    terminated: impl Future<Output = ()>,
) -> Result<()> {
    match command {
        ServiceCommand::Refresh => {
            for role in ROLES {
                versions::check_trial(role).await?;
            }
            units::refresh_installed().await
        }
        ServiceCommand::CheckUpgrade => {
            versions::check_replacement(parse, versions::ServiceFlags::Kept).await
        }
        ServiceCommand::Shutdown { directory } => shut_down(&directory).await,
        ServiceCommand::Upgrade { role, digest, timeout } => tokio::select! {
            outcome = upgrade::run_staged(role, digest, timeout, parse) => outcome,
            // It must not hold up a reboot. The service then rolls back.
            () = terminated => anyhow::bail!("interrupted"),
        },
    }
}

async fn is_shutting_down() -> Result<bool> {
    if crate::openrc::is_running() {
        return Ok(std::env::var_os("RC_GOINGDOWN").is_some_and(|value| value == "YES"));
    }

    let state = LinuxRunner.output(&Command::new("systemctl").args(["is-system-running"])).await?;
    Ok(state.stdout.trim_ascii() == b"stopping")
}

async fn shut_down(data_dir: &Path) -> Result<()> {
    if !is_shutting_down().await? {
        println!("the machine is not shutting down, so pods keep running");
        return Ok(());
    }

    let node_stopped = stop_node(data_dir).await;
    stop_server_and_agent(data_dir).await?;
    // While the network is up, an etcd leader can hand over to another member.
    managed_etcd::command::uninstall(data_dir, false).await?;
    node_stopped
}

async fn stop_node(data_dir: &Path) -> Result<()> {
    if let Some(socket) = RuntimeChoice::read(data_dir)?.endpoint {
        return stop_pods(data_dir, &socket).await;
    }

    let Some(runtime) = ManagedRuntime::as_last_started(data_dir)? else { return Ok(()) };
    let daemon = runtime.daemon();
    let running = runtime.ensure_running().await?;
    stop_pods(data_dir, &daemon.socket).await?;
    daemon.stop(running).await?;

    // A shim that is left ignores SIGTERM, and systemd would wait 90 seconds for it.
    for process in host::process::all().context("cannot list processes")? {
        if is_runtime_process(&process, data_dir) {
            process.kill().with_context(|| format!("cannot kill process {}", process.pid))?;
        }
    }
    Ok(())
}

async fn stop_pods(data_dir: &Path, socket: &Path) -> Result<()> {
    // The server and the agent stay up meanwhile, since hooks may need the API and DNS.
    let hold = Hold::take(data_dir);
    if let Err(error) = &hold {
        tracing::warn!(%error, "failed to keep the kubelet from restarting containers; stopping it first");
        stop_server_and_agent(data_dir).await?;
    }

    let client = cri::Client::new(socket);
    let count = stop_containers(&client, data_dir, GRACE_LIMITS).await?;
    println!("stopped {count} pods");

    // Once more, for containers that were just being started.
    stop_server_and_agent(data_dir).await?;
    stop_containers(&client, data_dir, GraceLimits::default()).await?;

    match tokio::time::timeout(SANDBOX_TIMEOUT, stop_sandboxes(&client, data_dir)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(%error, "failed to stop a pod sandbox"),
        Err(_) => tracing::warn!("not all pod sandboxes stopped within {SANDBOX_TIMEOUT:?}"),
    }
    Ok(())
}

/// The server first, or it would restart the agent. systemd restarts nothing during a shutdown.
async fn stop_server_and_agent(data_dir: &Path) -> Result<()> {
    for role in ROLES {
        terminate_all(|process| is_skiff(process, data_dir, role)).await?;
    }
    Ok(())
}
