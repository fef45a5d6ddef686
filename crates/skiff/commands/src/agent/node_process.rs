//! The agent of `skiff server` as a supervised process. It has its own session and outlives the server; a restarted server
//! adopts it, unless its configuration has changed.
//!
//! The server locks a file and passes it to the agent as its standard input. So no two agents run at once, any server finds the
//! agent, and the agent has a place for its [heartbeat](host::process::heartbeat).

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api_client::options::log_variables;
use async_trait::async_trait;
use data_dir::layout::AgentFiles;
use host::process::{Daemon, Identity};
use k8s_openapi::api::core::v1::Node;
use offload::PathExt;
use offload::fs::File;
use settings::supervised;
use supervisor::{Environment, Reports, Supervised, Supervisor};
use tokio_util::sync::CancellationToken;

use crate::flags::{AgentFlags, ServerFlags};

const LOCK: &str = "agent/agent.lock";
/// A child of the previous agent has the lock too, until it executes its program.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Shorter than the interval of the supervisor's probes, each of which expects a new beat.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// A server that is ready within this time starts its agent only then.
const USUAL_START_TIME: Duration = Duration::from_secs(10);

/// A server's agent, which may not be running.
pub struct AgentProcess {
    flags: AgentFlags,
    /// The URL in its kubeconfigs, and their CA. `None` until the server is up, which may change them.
    connection: Option<String>,
    last_beat: AtomicU64,
}

impl AgentProcess {
    pub fn new(server: &ServerFlags, connection: Option<String>) -> Self {
        let flags = AgentFlags { join: Default::default(), node: server.node.clone() };
        Self { flags, connection, last_beat: AtomicU64::new(0) }
    }

    /// The agent of an earlier start, if there was one. It has credentials without the server's help.
    fn of_earlier_start(server: &ServerFlags) -> Option<Self> {
        let has_credentials = AgentFiles::below(&server.node.data_dir).kubelet_kubeconfig.is_present();
        (has_credentials && !server.disable_agent).then(|| Self::new(server, None))
    }

    /// Keeps one agent running until shutdown, which the agent survives.
    pub async fn supervise(self, reports: Reports, shutdown: CancellationToken) -> Result<()> {
        shutdown
            .run_until_cancelled(Supervisor::new(&self, &reports).keep_running())
            .await
            .map_or(Ok(()), Err)
    }

    fn fingerprint(&self) -> Result<String> {
        let node = &self.flags.node;
        let identity = format!("{} {:?}", node.name()?, node.addressing.node_ips());
        let drop_ins = kubelet::options::RegistryFlags::drop_in_digest(&node.data_dir);
        let log = format!("{:?}", log_variables());
        let authorities = http_client::system_roots_version();

        let derived = [identity, drop_ins, log, authorities, self.connection.clone().unwrap_or_default()];
        Ok(supervised::fingerprint(&program_file()?, &node.data_dir, &self.flags.to_arguments(), &derived))
    }
}

#[async_trait]
impl Supervised for AgentProcess {
    fn name(&self) -> &'static str {
        "the agent"
    }

    fn log_file(&self) -> PathBuf {
        self.flags.node.data_dir.join("agent/agent.log")
    }

    async fn find(&self) -> Result<Option<Identity>> {
        find_running(&self.flags.node.data_dir)
    }

    /// While the server starts, any agent is better than none. One that is started then is replaced later.
    async fn is_current(&self, agent: Identity) -> Result<bool> {
        if self.connection.is_none() {
            return Ok(true);
        }

        let wanted = self.fingerprint()?;
        let environment = Environment::of(agent).context("cannot read its environment")?;
        Ok(environment.get(supervised::VARIABLE).is_some_and(|found| *found == *wanted))
    }

    async fn spawn(&self) -> Result<Identity> {
        let path = self.flags.node.data_dir.join(LOCK);
        let lock = small_code::spawn_blocking(move || {
            acquire_lock(&path).with_context(|| format!("cannot lock {}", path.display()))
        });

        let daemon = Daemon::new(program_file()?, self.log_file())
            .args(self.flags.to_arguments())
            .stdin(lock.await??)
            .env(supervised::VARIABLE, self.fingerprint()?)
            .envs(log_variables());
        self.last_beat.store(0, Ordering::Relaxed);
        Ok(daemon.spawn()?)
    }

    async fn probe(&self, agent: Identity) -> Result<()> {
        let beat = host::process::heartbeat::last_beat(agent).context("cannot read its heartbeat")?;
        ensure!(self.last_beat.swap(beat, Ordering::Relaxed) != beat, "it has no heartbeat");
        Ok(())
    }
}

fn find_running(data_dir: &Path) -> Result<Option<Identity>> {
    supervisor::find_by_stdin(&data_dir.join(LOCK), "agent").context("cannot list processes")
}

fn acquire_lock(path: &Path) -> std::io::Result<File> {
    if let Some(directory) = path.parent() {
        offload::fs::create_dir_all(directory)?;
    }
    if path.is_directory() {
        offload::fs::remove_dir(path)?;
    }
    host::files::lock::acquire_within(host::files::lock::open_private(path)?, LOCK_TIMEOUT)
}

/// The agent's side: shows its server that its tasks still run.
pub async fn keep_beating() {
    for count in 1.. {
        if let Err(error) = host::process::heartbeat::beat(count) {
            // Someone has started this agent with a server's environment, but without its lock.
            return tracing::warn!(%error, "failed to send a heartbeat to the server");
        }
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
}

/// Keeps the agent of an earlier start running while the server waits for a quorum, so that the node keeps its DNS and its
/// static pods.
pub async fn supervise_during_start(
    flags: &ServerFlags,
    reports: &Reports,
    shutdown: &CancellationToken,
) -> Result<()> {
    let Some(agent) = AgentProcess::of_earlier_start(flags) else { return Ok(()) };
    tokio::time::sleep(USUAL_START_TIME).await;
    agent.supervise(reports.clone(), shutdown.clone()).await
}

/// Leaves an agent behind a server that cannot start. The node then works with the cluster's other servers.
pub async fn start_without_server(flags: &ServerFlags) {
    if let Some(agent) = AgentProcess::of_earlier_start(flags)
        && let Err(error) = Supervisor::new(&agent, &Reports::default()).adopt_or_start().await
    {
        tracing::error!(%error, "this node runs no pods meanwhile");
    }
}

/// Stops the agent of an earlier start. Its containers keep running.
pub async fn stop(data_dir: &Path) -> Result<()> {
    let Some(agent) = find_running(data_dir)? else { return Ok(()) };
    tracing::info!(pid = agent.pid, "stopping the agent");
    supervisor::stop(agent, STOP_TIMEOUT).await.context("cannot stop the agent")
}

/// For `--disable-agent`. No agent would keep the saved pods and their Secrets current.
pub async fn disable(data_dir: &Path) -> Result<()> {
    stop(data_dir).await?;
    crate::agent::saved_pods::erase(data_dir);
    Ok(())
}

/// Stops an agent whose Node was deleted. The agent outlives the server, and a restart of the server is expected to register the
/// node again.
pub async fn stop_if_unregistered(client: &kube::Client, node: &str, data_dir: &Path) -> Result<()> {
    match api_client::Api::<Node>::all(client.clone()).get_opt(node).await {
        Ok(Some(_)) => {}
        Ok(None) => stop(data_dir).await?,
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
