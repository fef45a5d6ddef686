//! The node's container runtime as a supervised process.

use std::path::PathBuf;

use anyhow::{Result, bail};
use async_trait::async_trait;
use cri::messages::{ListPodSandboxRequest, PodSandboxFilter, StatusRequest};
use host::process::Identity;
use offload::Mutex;
use supervisor::{Failure, Reports, Supervised, Supervisor};

use super::ManagedRuntime;
use crate::containerd::SandboxNetworks;
use crate::daemon::RuntimeDaemon;

/// A runtime, for its [`Supervisor`]. Containers belong to their shims or monitors, and do not notice when it is replaced.
pub struct RuntimeProcess<'a> {
    runtime: &'a ManagedRuntime,
    daemon: RuntimeDaemon,
    /// What the previous containerd may have leaked, until its successor responds.
    leftovers: Mutex<Option<SandboxNetworks>>,
}

impl ManagedRuntime {
    /// The runtime's process, which may not be running.
    pub fn process(&self) -> RuntimeProcess<'_> {
        RuntimeProcess { runtime: self, daemon: self.daemon(), leftovers: Mutex::new(None) }
    }

    /// Adopts the running daemon if its configuration is current, or starts one. Returns when it responds.
    pub async fn ensure_running(&self) -> Result<Identity, Failure> {
        Supervisor::new(&self.process(), &Reports::default()).ensure_running().await
    }
}

#[async_trait]
impl Supervised for RuntimeProcess<'_> {
    fn name(&self) -> &'static str {
        self.daemon.name
    }

    fn log_file(&self) -> PathBuf {
        self.daemon.log_file.clone()
    }

    async fn find(&self) -> Result<Option<Identity>> {
        Ok(self.daemon.find_running().await?)
    }

    async fn is_current(&self, process: Identity) -> Result<bool> {
        match self.runtime {
            ManagedRuntime::Builtin(builtin) => Ok(builtin.is_current()),
            ManagedRuntime::Containerd(containerd) => Ok(containerd.is_current(process).await?),
        }
    }

    async fn spawn(&self) -> Result<Identity> {
        self.daemon.prepare_start()?;
        let command = match self.runtime {
            ManagedRuntime::Builtin(builtin) => builtin.prepare_command()?,
            ManagedRuntime::Containerd(containerd) => {
                // Listed while containerd is down, so that no sandbox is being created.
                let networks = containerd.list_networks()?;
                *self.leftovers.lock() = Some(networks);
                containerd.prepare_command().await?
            }
        };
        Ok(self.daemon.spawn(command)?)
    }

    async fn probe(&self, _process: Identity) -> Result<()> {
        // A new connection also shows that the socket is still there.
        let client = cri::Client::new(&self.daemon.socket);
        let status = client.status(StatusRequest { verbose: false }).await?.status.unwrap_or_default();
        match status.conditions.into_iter().find(|condition| condition.r#type == "RuntimeReady") {
            Some(condition) if condition.status => {}
            Some(condition) => bail!("it is not ready: {}", condition.message),
            None => bail!("it reports no RuntimeReady condition"),
        }

        // The status may need none of the locks that pods do. No sandbox has this ID, so the response is empty.
        let filter = PodSandboxFilter { id: "probe".to_owned(), ..PodSandboxFilter::default() };
        client.list_pod_sandbox(ListPodSandboxRequest { filter: Some(filter) }).await?;
        Ok(())
    }

    async fn finish_start(&self, process: Identity) {
        self.daemon.write_pid_file(process);

        let leftovers = self.leftovers.lock().take();
        if let Some(networks) = leftovers
            && let Err(error) = networks.release_leaked(&cri::Client::new(&self.daemon.socket)).await
        {
            tracing::warn!(%error, "failed to clean up the network state of the previous containerd");
        }
    }
}
