//! `skiff dns-daemon`: serves a node's DNS queries with what its agent last sent. Like the packet rules, it goes on while the
//! agent is stalled, restarted or upgraded. It has no credentials.
//!
//! The agent connects to a Unix socket, and sends each update as its length and JSON. The daemon responds to each with its port.

use std::convert::Infallible;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use api_machinery::entropy::Entropy;
use clap::Args;
use host::files::daemon_log;
use host::mount::bind_mounts::is_same_file;
use host::process::Identity;
use offload::fs::File;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::metrics;
use crate::responder::{Responder, ResponderConfig};
use crate::updates::Desired;

pub(crate) const COMMAND: &str = "dns-daemon";
pub(crate) const SOCKET: &str = "daemon.sock";
pub(crate) const LOG: &str = "daemon.log";
const MAX_UPDATE_BYTES: u32 = 256 << 20;
/// The agent rotates the log at half of this, but queries are logged also while the agent is stopped.
const MAX_LOG_BYTES: u64 = 2 * daemon_log::MAX_BYTES;

/// Flags of `skiff dns-daemon`, which only an agent passes.
#[derive(Args, Clone, Debug)]
pub struct DaemonFlags {
    /// The agent's data directory
    #[arg(long)]
    data_dir: PathBuf,
    /// An address to serve
    #[arg(long, required = true)]
    address: Vec<IpAddr>,
    /// Cluster DNS domain
    #[arg(long)]
    cluster_domain: String,
    /// File with the upstream name servers
    #[arg(long)]
    resolv_conf: Option<PathBuf>,
    /// Listen on port 53, because no packet rules redirect the queries
    #[arg(long)]
    no_redirect: bool,
}

/// The directory of the socket and the log. Only its owner can enter it.
pub(crate) fn directory_in(data_dir: &Path) -> PathBuf {
    data_dir.join("agent/dns")
}

/// Through a descriptor, because the path of a socket is limited to 107 bytes.
pub(crate) fn socket_in(directory: &File) -> PathBuf {
    host::files::descriptor_path(directory).join(SOCKET)
}

/// Runs until shutdown.
pub async fn run(flags: DaemonFlags, shutdown: CancellationToken) -> Result<()> {
    let config = ResponderConfig {
        addresses: flags.address,
        domain: flags.cluster_domain,
        resolv_conf: flags.resolv_conf.unwrap_or_default(),
    };
    let mut responder = Responder::new(config, Entropy::from_os());
    let port = responder.listen(!flags.no_redirect, &TaskTracker::new(), &shutdown).await?;

    let directory = directory_in(&flags.data_dir);
    let listen = |name| {
        take_over_socket(&directory, name)
            .with_context(|| format!("failed to listen in {}", directory.display()))
    };
    let (for_metrics, for_updates) = (listen(metrics::SOCKET)?, listen(SOCKET)?);
    tracing::info!(port, "serving the cluster DNS");

    tokio::select! {
        outcome = follow_agents(for_updates, &mut responder, port) => outcome,
        Err(error) = metrics::serve(for_metrics) => Err(error).context("failed to accept the agent's connection"),
        never = daemon_log::keep_rotating_above(directory.join(LOG), MAX_LOG_BYTES) => match never {},
        () = shutdown.cancelled() => Ok(()),
    }
}

/// A daemon that this one replaces keeps serving queries, but needs no further updates.
fn take_over_socket(directory: &Path, name: &str) -> std::io::Result<UnixListener> {
    let directory = File::open(directory)?;
    let socket = socket_in(&directory).with_file_name(name);
    match offload::fs::remove_file(&socket) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => UnixListener::bind(socket),
    }
}

async fn follow_agents(listener: UnixListener, responder: &mut Responder, port: u16) -> Result<()> {
    loop {
        let (agent, _) = listener.accept().await.context("failed to accept the agent's connection")?;
        let Err(error) = follow_agent(agent, responder, port).await;
        tracing::info!(%error, "the agent has disconnected; serving the last known names");
    }
}

async fn follow_agent(mut agent: UnixStream, responder: &mut Responder, port: u16) -> Result<Infallible> {
    let mut desired = Desired::default();
    loop {
        let length = agent.read_u32().await?;
        ensure!(length <= MAX_UPDATE_BYTES, "an update is larger than {MAX_UPDATE_BYTES} bytes");
        let mut text = String::new();
        (&mut agent).take(length.into()).read_to_string(&mut text).await?;

        let update = serde_json::from_str(&text)?;
        desired = desired.updated(update).context("an update refers to an unknown object")?;
        responder.apply(&desired);
        agent.write_u16(port).await?;
    }
}

/// Whether a process is a DNS daemon of this data directory and network namespace, of any version.
pub fn is_daemon(process: &Identity, data_dir: &Path) -> bool {
    // First, because reading a process's arguments blocks while it waits for a page of a hung share.
    if !supervisor::shares_network(*process) {
        return false;
    }

    let arguments = process.arguments();
    let [_program, command, _data_dir_flag, directory, ..] = arguments.as_slice() else { return false };
    command == COMMAND && is_same_file(Path::new(directory), data_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_log_is_rotated_without_an_agent() {
        let data = tempfile::tempdir().expect("a directory");
        let log = directory_in(data.path()).join(LOG);
        std::fs::create_dir_all(directory_in(data.path())).expect("created");
        std::fs::File::create(&log).and_then(|file| file.set_len(MAX_LOG_BYTES + 1)).expect("written");
        let flags = DaemonFlags {
            data_dir: data.path().to_owned(),
            address: vec![[127, 0, 0, 1].into()],
            cluster_domain: "cluster.local".to_owned(),
            resolv_conf: None,
            no_redirect: false,
        };

        let emptied = tokio::time::timeout(std::time::Duration::from_secs(60), async {
            while std::fs::metadata(&log).expect("a log").len() > 0 {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
        });
        tokio::select! {
            outcome = run(flags, CancellationToken::new()) => panic!("{outcome:?}"),
            outcome = emptied => outcome.expect("rotated"),
        }
    }
}
