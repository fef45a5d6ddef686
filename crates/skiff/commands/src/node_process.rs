//! Supervises the agent of `skiff server`. The agent has its own session and outlives the server; a restarted server
//! adopts it, unless its configuration has changed.
//!
//! The server locks a file and passes it to the agent as its standard input. The kernel then holds the lock exactly as
//! long as the agent lives, so any server can wait for the agent's exit without polling.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use api_client::options::log_format;
use data_dir::layout::AgentFiles;
use host::process::Daemon;
use k8s_openapi::api::core::v1::Node;
use offload::PathExt;
use offload::fs::File;
use settings::supervised;
use tokio_util::sync::CancellationToken;
use transport::retry::Backoff;

use crate::flags::{AgentFlags, ServerFlags};

const LOG: &str = "agent.log";
/// Initial and maximum backoff before the agent is restarted.
const MIN_RESTART_BACKOFF: Duration = Duration::from_millis(100);
const MAX_RESTART_BACKOFF: Duration = Duration::from_secs(10);
/// A server that is ready within this time starts its agent only then.
const USUAL_START_TIME: Duration = Duration::from_secs(10);

/// What an agent gets from its server besides flags.
pub struct AgentContext {
    pub log_level: String,
    /// The URL in its kubeconfigs, and their CA.
    pub connection: String,
}

impl AgentContext {
    fn fingerprint(&self, flags: &AgentFlags) -> Result<String> {
        let node = format!("{} {:?}", flags.node.name()?, flags.node.addressing.node_ips());
        let drop_ins = kubelet::options::RegistryFlags::drop_in_digest(&flags.node.data_dir);
        let log = format!("{} {}", self.log_level, log_format().as_str());
        let derived = [node, drop_ins, log, self.connection.clone()];
        Ok(supervised::fingerprint(&program_file()?, &flags.node.data_dir, &flags.to_arguments(), &derived))
    }
}

/// Keeps one agent running until shutdown, which the agent survives.
pub async fn supervise(flags: AgentFlags, server: AgentContext, shutdown: CancellationToken) -> Result<()> {
    let directory = flags.node.data_dir.join("agent");
    offload::fs::create_dir_all(&directory)
        .with_context(|| format!("cannot create {}", directory.display()))?;
    let lock = directory.join("agent.lock");
    installer::processes::stop_outdated_agent(&lock, &server.fingerprint(&flags)?).await?;
    restart_on_exit(&flags, &server, &shutdown).await
}

/// Keeps the agent of an earlier start running while the server waits for a quorum, so that the node keeps its DNS and its
/// static pods.
pub async fn supervise_during_start(flags: &ServerFlags, shutdown: &CancellationToken) -> Result<()> {
    if flags.disable_agent || !AgentFiles::below(&flags.node.data_dir).kubelet_kubeconfig.is_present() {
        return Ok(());
    }
    tokio::time::sleep(USUAL_START_TIME).await;

    // The credentials may change once the server is up. Without them in its fingerprint, this agent is then replaced.
    let server = AgentContext { log_level: flags.log_level.clone(), connection: String::new() };
    let flags = AgentFlags { join: Default::default(), node: flags.node.clone() };
    restart_on_exit(&flags, &server, shutdown).await
}

async fn restart_on_exit(
    flags: &AgentFlags,
    server: &AgentContext,
    shutdown: &CancellationToken,
) -> Result<()> {
    let directory = flags.node.data_dir.join("agent");
    let lock = directory.join("agent.lock");
    let mut backoff = Backoff::new(MIN_RESTART_BACKOFF, MAX_RESTART_BACKOFF);

    loop {
        let lock_file = tokio::select! {
            biased;
            () = shutdown.cancelled() => return Ok(()),
            () = host::daemon_log::keep_rotating(directory.join(LOG)) => return Ok(()),
            lock_file = wait_for_lock(lock.clone()) => lock_file?,
        };

        // The control plane must outlast whatever keeps its node from starting, such as a binary that is being replaced.
        if let Err(error) = spawn_agent(flags, server, lock_file, &directory) {
            tracing::error!(error = format!("{error:#}"), "failed to start the agent; retrying");
        }
        if shutdown.run_until_cancelled(backoff.wait()).await.is_none() {
            return Ok(());
        }
    }
}

/// Takes the lock, waiting for the agent that holds it to exit.
async fn wait_for_lock(path: PathBuf) -> Result<File> {
    small_code::spawn_blocking(move || {
        host::lock::acquire_private(&path).with_context(|| format!("cannot lock {}", path.display()))
    })
    .await
    .context("the thread that waits for the agent failed")?
}

fn spawn_agent(flags: &AgentFlags, server: &AgentContext, lock: File, directory: &Path) -> Result<()> {
    let daemon = Daemon::new(program_file()?, directory.join(LOG))
        .args(flags.to_arguments())
        .stdin(lock)
        .env(supervised::VARIABLE, server.fingerprint(flags)?)
        .env("SKIFF_LOG", &server.log_level)
        .env(crate::logging::FORMAT_VARIABLE, log_format().as_str());

    let identity = daemon.spawn()?;
    tracing::info!(pid = identity.pid, "started the agent");
    Ok(())
}

/// Stops an agent whose Node was deleted. The agent outlives the server, and a restart of the server is expected to register the
/// node again.
pub async fn stop_if_unregistered(client: &kube::Client, node: &str, data_dir: &Path) -> Result<()> {
    match api_client::Api::<Node>::all(client.clone()).get_opt(node).await {
        Ok(Some(_)) => {}
        Ok(None) => {
            installer::processes::stop_outdated_agent(&data_dir.join("agent/agent.lock"), "none").await?
        }
        Err(error) => tracing::warn!(%error, "failed to check whether this server's Node exists"),
    }
    Ok(())
}

/// The path of this executable. After an upgrade it holds the new binary, from which the agent then starts.
pub fn program_file() -> Result<PathBuf> {
    let executable = std::env::current_exe().context("cannot find the running executable")?;
    if executable.is_present() {
        return Ok(executable);
    }
    // The kernel appends this to the path of a replaced file.
    let path = executable.to_str().and_then(|path| path.strip_suffix(" (deleted)"));
    Ok(path.map_or(executable.clone(), PathBuf::from))
}
