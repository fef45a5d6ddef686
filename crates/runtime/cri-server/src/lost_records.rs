//! Gives up a sandbox or container whose record is lost. Its processes are killed, since the kubelet starts them a second time.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use cri::messages::PodSandboxConfig;
use host::containers::protocol::kind;
use host::process::Identity;
use sandbox_network::Attachment;

use crate::runtime::Runtime;
use crate::{monitor, named_netns, records, signals};

const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const ID_LENGTH: usize = 64;

/// Undoes what is left of the sandbox or container in `directory`, and removes that.
pub async fn give_up(runtime: &Runtime, directory: &Path) -> Result<()> {
    let id = directory.file_name().unwrap_or_default().to_string_lossy();
    // A shorter name could be a part of any cgroup's.
    if id.len() == ID_LENGTH {
        let killed = tokio::time::timeout(KILL_TIMEOUT, kill_processes(&id, directory)).await;
        killed.context("its processes did not exit")??;
    }

    if directory.starts_with(runtime.layout.sandboxes()) {
        let netns = named_netns::path(&id, directory);
        let attachment =
            Attachment { id: &id, netns: &netns, directory, config: &PodSandboxConfig::default() };
        // A plugin may insist on the pod's name, which no later attempt would know either.
        if let Err(error) = runtime.network.detach(&attachment).await {
            tracing::warn!(%id, %error, "failed to detach a sandbox whose record is lost");
        }
        named_netns::remove(&id)?;
    }
    records::remove_directory(directory)
}

async fn kill_processes(id: &str, directory: &Path) -> Result<()> {
    // Only the monitor knows the container's process on a node without cgroups.
    monitor::request(directory, kind::SIGNAL, &[signals::KILL]).await?;

    loop {
        let mut processes = host::process::all()?;
        processes.retain(|process| is_in_cgroup_of(process, id));
        if processes.is_empty() {
            return Ok(());
        }

        for process in &processes {
            process.kill()?;
        }
        for process in &processes {
            process.exited().await?;
        }
    }
}

fn is_in_cgroup_of(process: &Identity, id: &str) -> bool {
    let cgroups = host::files::read_lossy(Path::new(&format!("/proc/{}/cgroup", process.pid)));
    cgroups.is_ok_and(|cgroups| cgroups.contains(id)) && process.is_alive()
}
