//! The agent's side of the DNS daemon: adopts or starts it, keeps it current, and replaces it without a gap.
//!
//! A replacement listens on another port. Once it has the cluster's names, the packet rules switch to it, and its predecessor
//! gets time for the queries that it has received.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use host::bind_mounts::is_same_file;
use host::process::{Daemon, Identity};
use offload::fs::File;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use transport::retry::Backoff;

use crate::daemon::{COMMAND, directory_in, is_daemon, socket_in};
use crate::responder::ResponderConfig;
use crate::updates::Desired;

const START_TIMEOUT: Duration = Duration::from_secs(120);
const CONNECT_BACKOFF: Backoff = Backoff::from_millis(10, 200);
const RESTART_BACKOFF: Backoff = Backoff::from_millis(50, 10_000);
/// An empty update is sent this often, and a daemon that takes longer than the timeout for any is replaced.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const UPDATE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an outdated daemon keeps the queries while its replacement lacks the cluster's names.
const NAMES_TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than a query to three unresponsive servers takes.
const DRAIN_TIME: Duration = Duration::from_secs(7);

/// What the daemon is started from, and where its files are.
#[derive(Clone, Debug)]
pub struct DaemonPaths {
    /// Skiff's binary.
    pub program: PathBuf,
    /// The agent's data directory.
    pub data_dir: PathBuf,
}

pub(crate) struct Supervisor<'a> {
    pub paths: &'a DaemonPaths,
    pub config: &'a ResponderConfig,
    pub is_redirected: bool,
    pub desired: watch::Receiver<Desired>,
    /// The port that the packet rules should lead to.
    pub wanted_port: &'a watch::Sender<Option<u16>>,
    /// The one that they do lead to.
    pub active_port: watch::Receiver<Option<u16>>,
}

struct Connection {
    daemon: Identity,
    stream: UnixStream,
    sent: Desired,
}

impl Connection {
    /// Returns the daemon's port once it serves `desired`.
    async fn send(&mut self, desired: Desired) -> Result<u16> {
        let text = serde_json::to_vec(&desired.update_since(&self.sent))?;
        self.sent = desired;

        let exchange = async {
            self.stream.write_u32(text.len().try_into()?).await?;
            self.stream.write_all(&text).await?;
            Ok(self.stream.read_u16().await?)
        };
        timeout(UPDATE_TIMEOUT, exchange).await.context("it does not respond")?
    }

    async fn send_changes(&mut self, desired: &mut watch::Receiver<Desired>) -> Result<Infallible> {
        loop {
            tokio::select! {
                changed = desired.changed() => changed?,
                () = sleep(CHECK_INTERVAL) => {}
                _ = self.stream.read_u8() => bail!("it has closed the connection"),
            }
            let current = desired.borrow_and_update().clone();
            self.send(current).await?;
        }
    }
}

impl Supervisor<'_> {
    /// Fails only if the first daemon cannot start, as when its ports are taken.
    pub async fn run(self) -> Result<Infallible> {
        let mut connected = Ok(self.adopt_or_start().await?);
        let mut backoff = RESTART_BACKOFF;
        loop {
            let error = match connected {
                Ok(mut connection) => {
                    let Err(error) = self.keep_current(&mut connection).await;
                    connection.daemon.kill().context("failed to kill the DNS daemon")?;
                    error
                }
                Err(error) => error,
            };
            tracing::error!(error = format!("{error:#}"), "restarting the DNS daemon");

            backoff.wait().await;
            connected = self.start().await;
        }
    }

    pub fn log_file(&self) -> PathBuf {
        directory_in(&self.paths.data_dir).join("daemon.log")
    }

    fn arguments(&self) -> Vec<String> {
        let ResponderConfig { addresses, domain, resolv_conf } = self.config;
        let mut arguments =
            vec![COMMAND.to_owned(), "--data-dir".to_owned(), self.paths.data_dir.display().to_string()];
        arguments.extend(addresses.iter().map(|address| format!("--address={address}")));
        arguments.push(format!("--cluster-domain={domain}"));
        arguments.push(format!("--logging-format={}", api_client::options::log_format().as_str()));

        if !resolv_conf.as_os_str().is_empty() {
            arguments.push(format!("--resolv-conf={}", resolv_conf.display()));
        }
        if !self.is_redirected {
            arguments.push("--no-redirect".to_owned());
        }
        arguments
    }

    /// `None` if no daemon listens.
    async fn connect(&self) -> Option<Connection> {
        let directory = File::open(directory_in(&self.paths.data_dir)).ok()?;
        let stream = UnixStream::connect(socket_in(&directory)).await.ok()?;
        let daemon = Identity::of(stream.peer_cred().ok()?.pid()?)?;
        Some(Connection { daemon, stream, sent: Desired::default() })
    }

    async fn adopt_or_start(&self) -> Result<Connection> {
        let Some(running) = self.connect().await else { return self.start().await };

        let binary = format!("/proc/{}/exe", running.daemon.pid);
        if is_same_file(Path::new(&binary), Path::new("/proc/self/exe"))
            && is_daemon(&running.daemon, &self.paths.data_dir)
            && running.daemon.arguments().get(1..) == Some(&self.arguments())
        {
            tracing::info!(pid = running.daemon.pid, "adopted the DNS daemon");
            return Ok(running);
        }

        let mut desired = self.desired.clone();
        if timeout(NAMES_TIMEOUT, desired.wait_for(|desired| desired.objects.is_some())).await.is_err() {
            tracing::warn!("replacing the DNS daemon although the cluster's names are not known yet");
        }
        self.start().await
    }

    async fn start(&self) -> Result<Connection> {
        // Only one can have port 53.
        if !self.is_redirected {
            self.stop_daemons_except(None).await?;
        }

        let directory = directory_in(&self.paths.data_dir);
        host::files::create_dir(&directory, 0o700)
            .with_context(|| format!("failed to create {}", directory.display()))?;
        let daemon = Daemon::new(&self.paths.program, self.log_file()).args(self.arguments()).spawn()?;
        tracing::info!(pid = daemon.pid, "started the DNS daemon");

        let deadline = Instant::now() + START_TIMEOUT;
        let mut backoff = CONNECT_BACKOFF;
        loop {
            backoff.wait().await;
            if let Some(connection) = self.connect().await
                && connection.daemon == daemon
            {
                return Ok(connection);
            }
            ensure!(daemon.is_alive(), "the DNS daemon did not start; see {}", self.log_file().display());
            if Instant::now() > deadline {
                daemon.kill()?;
            }
        }
    }

    async fn keep_current(&self, connection: &mut Connection) -> Result<Infallible> {
        let mut desired = self.desired.clone();
        let current = desired.borrow_and_update().clone();
        let port = connection.send(current).await?;
        self.wanted_port.send_replace(Some(port));

        let daemon = connection.daemon;
        tokio::select! {
            failed = connection.send_changes(&mut desired) => failed,
            never = self.retire_predecessors(daemon, port) => match never {},
        }
    }

    async fn retire_predecessors(&self, current: Identity, port: u16) -> Infallible {
        if self.active_port.clone().wait_for(|active| *active == Some(port)).await.is_ok() {
            sleep(DRAIN_TIME).await;
            if let Err(error) = self.stop_daemons_except(Some(current)).await {
                tracing::warn!(%error, "failed to stop an outdated DNS daemon");
            }
        }
        std::future::pending().await
    }

    /// They are found among all processes, since an agent may have died in the middle of a replacement.
    async fn stop_daemons_except(&self, kept: Option<Identity>) -> Result<()> {
        let data_dir = self.paths.data_dir.clone();
        let search = small_code::spawn_blocking(move || {
            let mut processes = host::process::all()?;
            processes.retain(|process| Some(*process) != kept && is_daemon(process, &data_dir));
            anyhow::Ok(processes)
        });

        for daemon in search.await?? {
            daemon.kill()?;
            daemon.exited().await?;
        }
        Ok(())
    }
}
