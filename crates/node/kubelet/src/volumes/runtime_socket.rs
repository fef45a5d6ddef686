//! Explains a hostPath volume for the socket of a container runtime that this node does not have at that path.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use api_client::events::EventType;
use k8s_openapi::api::core::v1::Pod;

use crate::config::{Config, RuntimeKind};
use crate::shared::events::EventRecorder;

/// Where charts look for a runtime, below `/run`.
const USUAL_SOCKETS: [&str; 6] = [
    "containerd/containerd.sock",
    "k3s/containerd/containerd.sock",
    "crio/crio.sock",
    "cri-dockerd.sock",
    "dockershim.sock",
    "docker.sock",
];

/// The socket of the node's runtime.
pub(crate) struct RuntimeSocket {
    /// `None` for an external runtime.
    kind: Option<RuntimeKind>,
    path: PathBuf,
}

impl RuntimeSocket {
    pub fn of(config: &Config) -> Self {
        Self { kind: config.managed_runtime(), path: config.runtime_socket() }
    }

    /// Records a warning if `host_path` is meant to have a runtime's socket, and does not.
    pub fn warn_if_missing(&self, events: &EventRecorder, pod: &Pod, host_path: &Path) {
        let Some(wanted) = wanted_socket(host_path) else { return };
        if !offload::fs::metadata(&wanted).is_ok_and(|found| found.file_type().is_socket()) {
            events.pod_event(pod, EventType::Warning, "RuntimeSocketMissing", self.explain(&wanted));
        }
    }

    fn explain(&self, wanted: &Path) -> String {
        let (wanted, own) = (wanted.display(), self.path.display());
        match self.kind {
            Some(RuntimeKind::Builtin) => format!(
                "there is no socket at {wanted}: this node runs Skiff's built-in runtime, which serves only the CRI, at {own}; \
                 for containerd's own API, start the node with --container-runtime containerd"
            ),
            Some(RuntimeKind::Containerd) => {
                format!("there is no socket at {wanted}: this node runs Skiff's own containerd, at {own}")
            }
            None => {
                format!("there is no socket at {wanted}: this node's --container-runtime-endpoint is {own}")
            }
        }
    }
}

/// The usual socket that this path is, or whose directory it is. All of `/run` is mounted for many other reasons.
fn wanted_socket(host_path: &Path) -> Option<PathBuf> {
    let below = host_path.strip_prefix("/run").or_else(|_| host_path.strip_prefix("/var/run")).ok()?;
    USUAL_SOCKETS.iter().map(Path::new).find_map(|socket| {
        if socket == below {
            Some(host_path.to_owned())
        } else if socket.parent() == Some(below) && !below.as_os_str().is_empty() {
            Some(host_path.join(socket.file_name()?))
        } else {
            None
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_is_recognised_by_its_path_or_its_own_directory() {
        for (host_path, expected) in [
            ("/run/containerd/containerd.sock", Some("/run/containerd/containerd.sock")),
            ("/run/k3s/containerd/", Some("/run/k3s/containerd/containerd.sock")),
            ("/var/run/docker.sock", Some("/var/run/docker.sock")),
            ("/var/run", None),
            ("/run/cilium", None),
            ("/srv/docker.sock", None),
        ] {
            assert_eq!(
                wanted_socket(Path::new(host_path)).as_deref(),
                expected.map(Path::new),
                "{host_path}"
            );
        }
    }
}
