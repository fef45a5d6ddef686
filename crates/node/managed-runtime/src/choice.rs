//! Which container runtime a node uses: the default, the record of it in the data directory, and changing it.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use api_machinery::shell::ShellCommand;
use host::cgroup::Hierarchy;
use host::files::damage::{self, FileError, Format};
use host::mount::{LinuxMounts, Mounts as _};
use node_files::paths::agent_dir_in;
use offload::PathExt;
use serde::{Deserialize, Serialize};

use super::config::RuntimeConfig;
use super::lookup::{daemon_of, is_pod_process, runtime_socket};
use super::settings::RuntimeKind;
use crate::builtin::POD_STATE_DIRS;
use crate::containerd::Layout;
use crate::containerd::additions::ContainerdAdditions;
use crate::daemon::{DaemonError, write_private};

const FILE: &str = "agent/container-runtime.json";
const FORMAT: u32 = 1;

/// What a node used at its last start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuntimeChoice {
    format: u32,
    /// The runtime that Skiff last ran here. It stays recorded while an external one is in use.
    pub runtime: Option<RuntimeKind>,
    /// The socket of the external runtime, if one is in use.
    pub endpoint: Option<PathBuf>,
}

impl RuntimeChoice {
    /// Reads the record. If it is lost, the runtimes' own files tell which one ran last.
    pub fn read(data_dir: &Path) -> Result<Self, DaemonError> {
        match read_record(data_dir) {
            Err(FileError::Damaged { .. }) => Ok(Self::complete(None, data_dir)),
            recorded => Ok(Self::complete(recorded?, data_dir)),
        }
    }

    fn complete(recorded: Option<Self>, data_dir: &Path) -> Self {
        let recorded = recorded.unwrap_or(Self { format: FORMAT, runtime: None, endpoint: None });
        Self { runtime: recorded.runtime.or_else(|| last_used_runtime(data_dir)), ..recorded }
    }

    /// The node's CRI socket; `None` if no node has run in this data directory.
    pub fn socket(&self, data_dir: &Path) -> Option<PathBuf> {
        self.endpoint.clone().or_else(|| Some(daemon_of(self.runtime?, data_dir).socket))
    }

    /// The directory of the runtime, if Skiff manages it.
    pub fn managed_directory(&self, data_dir: &Path) -> Option<PathBuf> {
        if self.endpoint.is_some() { None } else { Some(daemon_of(self.runtime?, data_dir).directory) }
    }

    fn write(&self, data_dir: &Path) -> Result<(), DaemonError> {
        let path = data_dir.join(FILE);
        let text = serde_json::to_vec(self).map_err(io::Error::other).map_err(DaemonError::file(&path))?;
        write_private(&path, &text)
    }
}

fn read_record(data_dir: &Path) -> Result<Option<RuntimeChoice>, FileError> {
    damage::read_json(&data_dir.join(FILE), Some(Format("format", FORMAT)))
}

/// Versions of Skiff that wrote no record ran only containerd.
fn last_used_runtime(data_dir: &Path) -> Option<RuntimeKind> {
    let containerd = daemon_of(RuntimeKind::Containerd, data_dir);
    let builtin = daemon_of(RuntimeKind::Builtin, data_dir);
    let last_logged = |log: &Path| log.stat().and_then(|file| file.modified()).ok();

    if last_logged(&builtin.log_file) > last_logged(&containerd.log_file) {
        Some(RuntimeKind::Builtin)
    } else if containerd.directory.is_present() {
        Some(RuntimeKind::Containerd)
    } else {
        builtin.directory.join("images").is_present().then_some(RuntimeKind::Builtin)
    }
}

/// What a node ran before. For a user who may not look, as in `skiff check-config`, the node counts as new.
fn remembered_choice(data_dir: &Path) -> Result<Option<RuntimeChoice>, DaemonError> {
    use io::ErrorKind::{NotADirectory, PermissionDenied};
    match RuntimeChoice::read(data_dir) {
        // The checks of the data directory report both, with their remedies.
        Err(DaemonError::Record(FileError::Access { cause, .. }))
            if matches!(cause.kind(), PermissionDenied | NotADirectory) =>
        {
            Ok(None)
        }
        choice => choice.map(Some),
    }
}

/// The runtime of a node without `--container-runtime`.
pub fn default_runtime(config: &RuntimeConfig) -> Result<RuntimeKind, DaemonError> {
    Ok(match remembered_choice(&config.data_dir)?.and_then(|choice| choice.runtime) {
        Some(remembered) => remembered,
        // No other runtime could apply them.
        None if ContainerdAdditions::has_drop_ins(&config.data_dir) => RuntimeKind::Containerd,
        None => RuntimeKind::Builtin,
    })
}

/// Refuses to leave a runtime whose pods still run: each of them would run twice, on the same volumes.
pub fn check_change(config: &RuntimeConfig) -> anyhow::Result<()> {
    let data_dir = std::path::absolute(&config.configured_data_dir)?;
    let Some(previous) = remembered_choice(&data_dir)? else { return Ok(()) };
    let Some(socket) = previous.socket(&data_dir) else { return Ok(()) };
    if is_same_socket(&socket, &runtime_socket(config)) {
        return Ok(());
    }

    match (previous.runtime, previous.endpoint) {
        (_, Some(endpoint)) => check_external_runtime_is_idle(config, &endpoint),
        (Some(kind), None) if config.managed_runtime() != Some(kind) => {
            check_runtime_is_idle(kind, &data_dir)
        }
        _ => Ok(()),
    }
}

/// `/var/run` is a link to `/run`.
fn is_same_socket(first: &Path, second: &Path) -> bool {
    let resolve = |path: &Path| host::files::paths::resolve(path).unwrap_or_else(|_| path.to_owned());
    resolve(first) == resolve(second)
}

fn check_runtime_is_idle(kind: RuntimeKind, data_dir: &Path) -> anyhow::Result<()> {
    let name = daemon_of(kind, data_dir).name;
    if has_running_pods(kind, data_dir)
        .with_context(|| format!("cannot tell whether {name} has containers"))?
    {
        bail!(
            "cannot change the container runtime while {name} has containers. Run `{}` and start \
             again, or keep --container-runtime {kind}",
            ShellCommand::new("skiff stop").option("--data-dir", &data_dir.to_string_lossy())
        );
    }
    Ok(())
}

/// Whatever runs in the pods' cgroup is that runtime's, which may have had either cgroup driver.
fn check_external_runtime_is_idle(config: &RuntimeConfig, socket: &Path) -> anyhow::Result<()> {
    let endpoint = format!("unix://{}", socket.display());
    let unknown = || format!("cannot tell whether the runtime at {endpoint} has containers");
    let hierarchy = Hierarchy::detect().with_context(unknown)?;

    for pods in &config.pod_cgroups {
        if hierarchy.has_processes(pods).with_context(unknown)? {
            bail!(
                "cannot change the container runtime while the one at {endpoint} has containers. Stop Skiff, run `{} rmp --all --force` \
                 and start again, or keep that --container-runtime-endpoint",
                ShellCommand::new("crictl").option("--runtime-endpoint", &endpoint)
            );
        }
    }
    Ok(())
}

/// Asks the kernel, because the daemon may be down while its containers run.
fn has_running_pods(kind: RuntimeKind, data_dir: &Path) -> io::Result<bool> {
    let state_dirs: &[&str] = match kind {
        RuntimeKind::Builtin => &POD_STATE_DIRS,
        RuntimeKind::Containerd => &["state"],
    };
    for name in state_dirs {
        let directory = host::files::paths::resolve(&daemon_of(kind, data_dir).directory.join(name))?;
        if LinuxMounts.under(&directory)?.iter().any(|mount| *mount != directory) {
            return Ok(true);
        }
    }

    Ok(host::process::all()?.iter().any(|process| is_pod_process(kind, data_dir, process)))
}

/// Records the runtime of a starting kubelet, and retires the one that it replaces. [`check_change`] must have passed.
pub async fn remember(config: &RuntimeConfig) -> Result<(), DaemonError> {
    let data_dir = &config.configured_data_dir;
    let recorded = damage::or_set_aside(read_record(data_dir), &agent_dir_in(data_dir))?;
    let previous = RuntimeChoice::complete(recorded.clone(), data_dir);
    let current = RuntimeChoice {
        format: FORMAT,
        runtime: config.managed_runtime().or(previous.runtime),
        endpoint: config.runtime_endpoint.clone(),
    };

    if let Some(replaced) = previous.runtime
        && current.runtime == Some(replaced.other())
    {
        let daemon = daemon_of(replaced, data_dir);
        if let Some(running) = daemon.find_running().await? {
            daemon.stop(running).await?;
        }
        // After a reboot its sandboxes still hold their addresses, and nothing would release them.
        if previous.endpoint.is_none() {
            let addresses = Layout::under(data_dir).ipam_dir();
            host::files::remove::remove_tree(&addresses).map_err(DaemonError::file(&addresses))?;
        }
        tracing::warn!(
            directory = %daemon.directory.display(),
            "this node no longer uses {}; images are not carried over, and its directory may be deleted",
            daemon.name
        );
    }

    if recorded.as_ref() == Some(&current) {
        return Ok(());
    }
    match current.write(data_dir) {
        // A kubelet must also start on a full disk.
        Err(error) if current == previous => {
            tracing::warn!(%error, "failed to record the container runtime");
            Ok(())
        }
        written => written,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_node_with_drop_ins_uses_containerd() {
        let data = tempfile::tempdir().expect("a directory");
        let drop_ins = data.path().join("agent/etc/containerd/config.toml.d");
        std::fs::create_dir_all(&drop_ins).expect("a directory");
        let config = RuntimeConfig::under(data.path());
        assert_eq!(default_runtime(&config).expect("no drop-in"), RuntimeKind::Builtin);

        std::fs::write(drop_ins.join("a.toml"), "oom_score = 1\n").expect("a file");
        assert_eq!(default_runtime(&config).expect("a drop-in"), RuntimeKind::Containerd);
    }

    #[tokio::test]
    async fn a_node_stays_on_its_runtime() {
        let data = tempfile::tempdir().expect("a directory");
        let mut config = RuntimeConfig::under(data.path());
        assert_eq!(default_runtime(&config).expect("a new node"), RuntimeKind::Builtin);
        std::fs::create_dir_all(Layout::under(data.path()).directory).expect("a directory");
        assert_eq!(default_runtime(&config).expect("an upgraded node"), RuntimeKind::Containerd);

        config.runtime_kind = RuntimeKind::Builtin;
        check_change(&config).expect("containerd has no pods");
        remember(&config).await.expect("recorded");
        config.runtime_kind = RuntimeKind::Containerd;
        config.runtime_endpoint = Some("/run/crio/crio.sock".into());
        remember(&config).await.expect("recorded");
        assert_eq!(default_runtime(&config).expect("a record"), RuntimeKind::Builtin);

        let fixture = include_str!("../../../testing/e2e/fixtures/node-state/container-runtime.json");
        let file = data.path().join(FILE);
        assert_eq!(std::fs::read_to_string(&file).expect("a record"), fixture.trim_end());
        assert_eq!(
            RuntimeChoice::read(data.path()).expect("a record").socket(data.path()),
            config.runtime_endpoint
        );

        std::fs::create_dir_all(data.path().join("agent/runtime")).expect("a directory");
        std::fs::write(daemon_of(RuntimeKind::Builtin, data.path()).log_file, "").expect("a log");
        std::fs::write(&file, b"{\xff").expect("a file");
        assert_eq!(default_runtime(&config).expect("a damaged record"), RuntimeKind::Builtin);
        remember(&config).await.expect("rebuilt");
        assert_eq!(std::fs::read_to_string(&file).expect("a record"), fixture.trim_end());

        std::fs::write(&file, r#"{"format": 2}"#).expect("a file");
        assert!(default_runtime(&config).expect_err("a newer format").to_string().contains("has format 2"));
    }
}
