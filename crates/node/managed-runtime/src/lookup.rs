//! Finds a runtime's socket and processes by its data directory, whether or not it runs.

use std::path::{Path, PathBuf};

use host::process::Identity;
use offload::PathExt;

use super::config::RuntimeConfig;
use super::settings::RuntimeKind;
use crate::builtin;
use crate::containerd::Layout;
use crate::daemon::RuntimeDaemon;

/// The daemon of a runtime under a data directory.
pub fn daemon_of(kind: RuntimeKind, data_dir: &Path) -> RuntimeDaemon {
    match kind {
        RuntimeKind::Builtin => builtin::daemon_under(data_dir),
        RuntimeKind::Containerd => Layout::under(data_dir).daemon(),
    }
}

/// The CRI socket that a kubelet uses.
pub fn runtime_socket(config: &RuntimeConfig) -> PathBuf {
    match &config.runtime_endpoint {
        Some(external) => external.clone(),
        None => daemon_of(config.runtime_kind, &config.configured_data_dir).socket,
    }
}

/// Whether this is a process that a runtime keeps for a pod: a shim of containerd, or a monitor of the built-in runtime.
pub fn is_pod_process(kind: RuntimeKind, data_dir: &Path, process: &Identity) -> bool {
    let daemon = daemon_of(kind, data_dir);
    let arguments = process.arguments();
    let Some(program) = arguments.first() else { return false };

    match kind {
        RuntimeKind::Builtin => {
            let resolved = daemon.directory.real_path().ok();
            resolved.iter().chain([&daemon.directory]).any(|root| Path::new(program).starts_with(root))
        }
        RuntimeKind::Containerd => {
            program.contains("containerd-shim")
                && arguments.iter().any(|argument| Path::new(argument) == daemon.socket)
        }
    }
}
