//! The agent's side of the DNS daemon: how it is started, kept current, and replaced without a gap.
//!
//! A replacement listens on another port. Once it has the cluster's names, the packet rules switch to it, and its predecessor
//! gets time for the queries that it has received.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use host::mount::bind_mounts::is_same_file;
use host::process::{Daemon, Identity};
use offload::fs::File;
use supervisor::{Reports, Supervised};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

use crate::daemon::{COMMAND, LOG, SOCKET, directory_in, is_daemon, socket_in};
use crate::responder::ResponderConfig;
use crate::updates::Desired;

/// How long an outdated daemon keeps the queries while its replacement lacks the cluster's names.
const NAMES_TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than a query to three unresponsive servers takes.
const DRAIN_TIME: Duration = Duration::from_secs(7);

/// How an agent runs the daemon.
#[derive(Clone, Debug)]
pub struct DaemonConfig {
    /// Skiff's binary.
    pub program: PathBuf,
    /// The agent's data directory.
    pub data_dir: PathBuf,
    /// Is told if the daemon keeps failing.
    pub reports: Reports,
}

pub(crate) struct DaemonProcess<'a> {
    pub config: &'a DaemonConfig,
    pub responder: &'a ResponderConfig,
    pub is_redirected: bool,
    pub desired: watch::Receiver<Desired>,
    /// The port that the packet rules should lead to.
    pub wanted_port: &'a watch::Sender<Option<u16>>,
    /// The one that they do lead to.
    pub active_port: watch::Receiver<Option<u16>>,
    /// Absent during an update, so that one which is cancelled halfway closes it.
    pub connection: Mutex<Option<Connection>>,
}

pub(crate) struct Connection {
    daemon: Identity,
    stream: UnixStream,
    sent: Desired,
}

impl Connection {
    /// Returns the daemon's port once it serves `desired`.
    async fn send(&mut self, desired: Desired) -> Result<u16> {
        let text = serde_json::to_vec(&desired.update_since(&self.sent))?;
        self.sent = desired;

        self.stream.write_u32(text.len().try_into()?).await?;
        self.stream.write_all(&text).await?;
        Ok(self.stream.read_u16().await?)
    }
}

#[async_trait]
impl Supervised for DaemonProcess<'_> {
    fn name(&self) -> &'static str {
        "the DNS daemon"
    }

    fn log_file(&self) -> PathBuf {
        directory_in(&self.config.data_dir).join(LOG)
    }

    /// One that has lost its socket counts as a predecessor.
    async fn find(&self) -> Result<Option<Identity>> {
        let mut connection = self.connection.lock().await;
        *connection = self.connect().await;
        Ok(connection.as_ref().map(|connection| connection.daemon))
    }

    async fn is_current(&self, daemon: Identity) -> Result<bool> {
        let binary = format!("/proc/{}/exe", daemon.pid);
        Ok(is_same_file(Path::new(&binary), Path::new("/proc/self/exe"))
            && is_daemon(&daemon, &self.config.data_dir)
            && daemon.arguments().get(1..) == Some(&self.arguments()))
    }

    /// It keeps serving until the packet rules lead to its successor.
    async fn retire(&self, _daemon: Identity) -> Result<()> {
        let mut desired = self.desired.clone();
        if timeout(NAMES_TIMEOUT, desired.wait_for(|desired| desired.objects.is_some())).await.is_err() {
            tracing::warn!("replacing the DNS daemon although the cluster's names are not known yet");
        }
        Ok(())
    }

    async fn spawn(&self) -> Result<Identity> {
        // Only one can have port 53.
        if !self.is_redirected {
            self.stop_daemons_except(None).await?;
        }

        let directory = directory_in(&self.config.data_dir);
        host::files::create_dir(&directory, 0o700)
            .with_context(|| format!("failed to create {}", directory.display()))?;
        Ok(Daemon::new(&self.config.program, self.log_file()).args(self.arguments()).spawn()?)
    }

    async fn probe(&self, daemon: Identity) -> Result<()> {
        self.update(daemon).await
    }

    /// It still serves, but has no log any more, and no later agent could reach it.
    fn lost_file(&self) -> Option<PathBuf> {
        let socket = directory_in(&self.config.data_dir).join(SOCKET);
        matches!(offload::fs::exists(&socket), Ok(false)).then_some(socket)
    }

    async fn accompany(&self, daemon: Identity) -> Infallible {
        tokio::join!(self.send_changes(daemon), self.retire_predecessors(daemon)).0
    }
}

impl DaemonProcess<'_> {
    fn arguments(&self) -> Vec<String> {
        let ResponderConfig { addresses, domain, resolv_conf } = self.responder;
        let mut arguments =
            vec![COMMAND.to_owned(), "--data-dir".to_owned(), self.config.data_dir.display().to_string()];
        arguments.extend(addresses.iter().map(|address| format!("--address={address}")));
        arguments.push(format!("--cluster-domain={domain}"));
        arguments.push(format!("--log-level={}", api_client::options::log_level()));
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
        let directory = File::open(directory_in(&self.config.data_dir)).ok()?;
        let stream = UnixStream::connect(socket_in(&directory)).await.ok()?;
        let daemon = Identity::of(stream.peer_cred().ok()?.pid()?)?;
        Some(Connection { daemon, stream, sent: Desired::default() })
    }

    /// Sends what has changed, which may be nothing, and points the packet rules at the daemon.
    async fn update(&self, daemon: Identity) -> Result<()> {
        let mut slot = self.connection.lock().await;
        let is_to_daemon = |connection: &Connection| connection.daemon == daemon;
        let mut connection = match slot.take().filter(is_to_daemon) {
            Some(connection) => connection,
            None => self.connect().await.filter(is_to_daemon).context("it does not listen on its socket")?,
        };

        let desired = self.desired.borrow().clone();
        let port = connection.send(desired).await?;
        *slot = Some(connection);

        self.wanted_port.send_if_modified(|wanted| wanted.replace(port) != Some(port));
        Ok(())
    }

    async fn send_changes(&self, daemon: Identity) -> Infallible {
        let mut desired = self.desired.clone();
        desired.mark_changed();
        while desired.changed().await.is_ok() {
            // The next probe sends everything again.
            if let Err(error) = self.update(daemon).await {
                tracing::warn!(error = format!("{error:#}"), "failed to update the DNS daemon");
            }
        }
        std::future::pending().await
    }

    async fn retire_predecessors(&self, current: Identity) {
        let port = *self.wanted_port.borrow();
        if self.active_port.clone().wait_for(|active| *active == port).await.is_ok() {
            sleep(DRAIN_TIME).await;
            if let Err(error) = self.stop_daemons_except(Some(current)).await {
                tracing::warn!(error = format!("{error:#}"), "failed to stop an outdated DNS daemon");
            }
        }
    }

    /// They are found among all processes, since an agent may have died in the middle of a replacement.
    async fn stop_daemons_except(&self, kept: Option<Identity>) -> Result<()> {
        let data_dir = self.config.data_dir.clone();
        let search = small_code::spawn_blocking(move || {
            let mut processes = host::process::all()?;
            processes.retain(|process| Some(*process) != kept && is_daemon(process, &data_dir));
            anyhow::Ok(processes)
        });

        for daemon in search.await?? {
            supervisor::stop(daemon, Duration::ZERO).await?;
        }
        Ok(())
    }
}
