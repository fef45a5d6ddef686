//! The system containers `kubelet` and `runtime` of the Summary API.
//!
//! Upstream reads their cgroups. Here the server, the agent and containerd usually share one, so each process is measured.

use std::io;
use std::path::Path;

use host::cgroup::Usage;
use host::cgroup::process_usage::ProcessUsage;
use jiff::Timestamp;
use tokio::net::UnixStream;

#[derive(Debug, Clone)]
pub(crate) struct DaemonSample {
    pub name: &'static str,
    pub pid: u32,
    pub started: Timestamp,
    pub usage: Usage,
}

/// Leaves out a daemon that cannot be measured, so that the pods' statistics do not depend on it.
pub(super) async fn sample_daemons(runtime_socket: &Path, boot_time: Timestamp) -> Vec<DaemonSample> {
    let daemons = [("kubelet", Ok(std::process::id())), ("runtime", listener_pid(runtime_socket).await)];
    let mut samples = Vec::new();
    for (name, pid) in daemons {
        match pid.and_then(|pid| sample_daemon(name, pid, boot_time)) {
            Ok(sample) => samples.push(sample),
            Err(error) => tracing::debug!(%error, name, "failed to read the usage of a system container"),
        }
    }
    samples
}

fn sample_daemon(name: &'static str, pid: u32, boot_time: Timestamp) -> io::Result<DaemonSample> {
    let process = ProcessUsage::read(pid)?;
    let started = boot_time.checked_add(process.started_after_boot).map_err(io::Error::other)?;
    Ok(DaemonSample { name, pid, started, usage: process.usage })
}

async fn listener_pid(socket: &Path) -> io::Result<u32> {
    match UnixStream::connect(socket).await?.peer_cred()?.pid() {
        // 0 is a process in another PID namespace, and 1 is systemd with socket activation.
        Some(pid) if pid > 1 => Ok(pid.unsigned_abs()),
        _ => Err(io::Error::other(format!("{} does not identify its server", socket.display()))),
    }
}
