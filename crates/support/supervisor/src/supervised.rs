//! What differs between the supervised processes.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use host::process::Identity;
use tokio::time::timeout;

use crate::inspect::describe_standstill;

/// The time between SIGTERM and SIGKILL.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// SIGKILL does not end a process that waits in the kernel, as for a disk that hangs.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// A process that outlives its supervisor.
#[async_trait]
pub trait Supervised: Send + Sync {
    /// What messages call it, in the middle of a sentence.
    fn name(&self) -> &'static str;

    /// The file to which it logs. The supervisor rotates it.
    fn log_file(&self) -> PathBuf;

    /// The process of an earlier start, even if it does not respond.
    async fn find(&self) -> Result<Option<Identity>>;

    /// Whether it has the program and settings that a new one would get. After an error it is kept, since none could take its place.
    async fn is_current(&self, process: Identity) -> Result<bool>;

    /// Makes way for the successor of an outdated process.
    async fn retire(&self, process: Identity) -> Result<()> {
        stop(process, STOP_TIMEOUT).await
    }

    /// Starts a process, without waiting for it.
    async fn spawn(&self) -> Result<Identity>;

    /// Succeeds if the process itself responds, whatever the state of the things that it depends on. May be cancelled.
    async fn probe(&self, process: Identity) -> Result<()>;

    /// Runs after its first response, before it counts as running.
    async fn finish_start(&self, _process: Identity) {}

    /// Runs for as long as it counts as running.
    async fn accompany(&self, _process: Identity) -> Infallible {
        std::future::pending().await
    }

    /// A file that a running process has lost and does not create again. It then gets a successor, and is not killed for that.
    fn lost_file(&self) -> Option<PathBuf> {
        None
    }

    /// Why it has exited, if the last line of its log is not the best explanation.
    fn explain_exit(&self) -> Option<String> {
        None
    }

    /// Fails if it must not be started again after a failure.
    fn check_restart(&self) -> Result<()> {
        Ok(())
    }
}

/// Sends SIGTERM, and SIGKILL after the grace period. Returns when the process has exited.
pub async fn stop(process: Identity, grace_period: Duration) -> Result<()> {
    let pid = process.pid;
    process.terminate().with_context(|| format!("cannot terminate process {pid}"))?;

    match timeout(grace_period, process.exited()).await {
        Ok(exited) => exited.with_context(|| format!("cannot watch process {pid}")),
        Err(_) => kill(process).await,
    }
}

/// Sends SIGKILL, and returns when the process has exited.
pub(crate) async fn kill(process: Identity) -> Result<()> {
    let pid = process.pid;
    process.kill().with_context(|| format!("cannot kill process {pid}"))?;

    let exited = timeout(KILL_TIMEOUT, process.exited()).await.ok();
    let exited = exited.with_context(|| match describe_standstill(process) {
        Some(standstill) => format!("SIGKILL has no effect: {standstill}"),
        None => format!(
            "process {pid} is stuck in the kernel and cannot be killed; look for a disk or share that hangs"
        ),
    })?;
    exited.with_context(|| format!("cannot watch process {pid}"))
}
