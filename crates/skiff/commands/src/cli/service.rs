//! What a long-running command does around its own work: it checks whose directory it was given, lowers its OOM score, and reports
//! to systemd or to its server.

use std::convert::Infallible;
use std::path::PathBuf;

use anyhow::Result;
use data_dir::ownership::{KUBELET, other_program, refuse_foreign};
use installer::openrc;
use small_code::SpawnBoxedInSet;
use tokio::task::JoinSet;

use crate::cli::Command;

/// A command that reports to systemd.
pub enum Service {
    /// A server or an agent, whose units `skiff install` writes.
    Installed { role: &'static str, data_dir: PathBuf },
    /// `skiff kubelet`, in a unit of the user's.
    Kubelet,
}

/// Runs before the command writes a file or starts a process.
pub fn prepare(command: &Command) -> Result<Option<Service>> {
    let (role, directory) = match command {
        Command::Server(flags) => (Some("server"), Some(&flags.node.data_dir)),
        Command::Agent(flags) => (Some("agent"), Some(&flags.node.data_dir)),
        Command::KubeApiserver(flags) => (None, flags.server.data_dir.as_ref()),
        Command::Kubelet(flags) => (None, Some(&flags.root_dir)),
        Command::Runtime(flags) => (None, Some(&flags.root)),
        _ => (None, None),
    };
    let Some(directory) = directory else { return Ok(None) };

    // `skiff kubelet` replaces the stock one in place.
    let is_kubelet = matches!(command, Command::Kubelet(_));
    if !(is_kubelet && matches!(other_program(directory), Some((KUBELET, _)))) {
        refuse_foreign(directory)?;
    }

    if role.is_some() || is_kubelet {
        installer::oom::protect();
    }
    if is_kubelet {
        return Ok(Some(Service::Kubelet));
    }
    Ok(role.map(|role| Service::Installed { role, data_dir: directory.clone() }))
}

/// Runs before [`accompany`], which writes the units.
pub async fn check_start(service: Option<&Service>) -> Result<()> {
    match service {
        Some(Service::Installed { role, .. }) => installer::versions::check_trial(role).await,
        _ => Ok(()),
    }
}

/// Runs beside the command from its very start, so that no wait for the network or a quorum trips the watchdog.
pub async fn accompany(service: Option<Service>) -> Infallible {
    let Some(service) = service else { std::future::pending::<Infallible>().await };

    // In a task of its own, so that it goes on while the start waits for a slow disk.
    let mut heartbeat = JoinSet::new();
    if matches!(service, Service::Installed { role: "agent", .. }) && settings::supervised::is_supervised() {
        heartbeat.spawn_boxed(crate::agent::node_process::keep_beating());
    }

    let refresh = async {
        let Service::Installed { role, data_dir } = service else { return };
        if openrc::is_running() && openrc::has_script("/".as_ref(), role) {
            return host::files::daemon_log::keep_rotating(openrc::log_file(role)).await;
        }

        if let Err(error) = installer::units::refresh_own(role, &data_dir).await {
            tracing::warn!(error = format!("{error:#}"), "failed to update the systemd units");
        }
        if let Err(error) = installer::trial::watch(role).await {
            tracing::warn!(error = format!("{error:#}"), "failed to clean up after an interrupted upgrade");
        }
    };
    tokio::join!(installer::notify::keep_reporting(), refresh).0
}
