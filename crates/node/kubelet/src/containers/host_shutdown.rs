//! Stops a node's containers for a shutdown of the machine. Unlike `node_shutdown` it fails no pod, so they all return after a reboot.
//!
//! This runs in a process of its own and reads only the runtime, so it works whether or not the kubelet and the API server are up. A
//! kubelet that is up keeps reporting statuses, and starts nothing while the [`Hold`] lasts.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cri::messages::{Container, ContainerState};
use futures::future::{join, join_all};
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod};
use node_files::paths::agent_dir_in;
use offload::PathExt;
use offload::fs::{File, TryLockError};
use small_code::StableSort;
use tokio::time::{Instant, timeout_at};

use crate::containers::runtime_manager::{run_hook, stop_with_signal};
use crate::rules::lifecycle::{RuntimePod, State};
use crate::rules::pod::{grace_period, spec};
use crate::rules::podspec::{CRITICAL_ANNOTATION, SIDECAR_ANNOTATION, add_recorded_container, stop_signal};
use crate::shared::runtime::{CONTAINER_NAME, POD_UID, Runtime};

const LOCK_FILE: &str = "shutdown.lock";
/// What containerd reports for a container that a reboot has ended.
const INTERRUPTED_EXIT_CODE: i32 = 255;

/// Keeps the kubelet from acting on its pods. It ends with its process, so it cannot outlast a boot.
pub struct Hold {
    _lock: File,
}

impl Hold {
    /// Takes the hold for the node of this data directory.
    pub fn take(data_dir: &Path) -> io::Result<Hold> {
        let lock = host::files::lock::acquire_private(&agent_dir_in(data_dir).join(LOCK_FILE))?;
        Ok(Hold { _lock: lock })
    }

    pub(crate) fn is_taken(data_dir: &Path) -> bool {
        let lock = File::open(agent_dir_in(data_dir).join(LOCK_FILE));
        lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }
}

/// An empty file, which needs no free block.
fn interruption_marker(pod_dir: &Path, container_id: &str) -> PathBuf {
    pod_dir.join(format!("interrupted-{container_id}"))
}

fn mark_interrupted(pod_dir: &Path, container: &Container) {
    if let Err(error) = File::create(interruption_marker(pod_dir, &container.id)) {
        tracing::warn!(%error, container = container.id, "failed to record that a container is interrupted");
    }
}

/// Records that the running ones of these containers are about to be stopped with their node, for the next kubelet.
pub fn record_interruption(data_dir: &Path, containers: &[Container]) {
    for container in containers {
        if container.state() == ContainerState::ContainerRunning
            && let Some(directory) = own_pod_dir(data_dir, container.labels.get(POD_UID))
        {
            mark_interrupted(&directory, container);
        }
    }
}

/// Gives the containers that a shutdown has stopped a reason that tells them from those that crashed.
///
/// One that exits with 0 has not finished its work. It counts as failed, so that `OnFailure` restarts it and no Job takes it for
/// complete.
pub(crate) fn fail_interrupted_containers(pod_dir: &Path, pod: &mut RuntimePod) {
    for container in &mut pod.containers {
        if container.state != State::Exited || !interruption_marker(pod_dir, &container.id).is_present() {
            continue;
        }

        if container.exit_code == 0 {
            container.exit_code = INTERRUPTED_EXIT_CODE;
        }
        if container.reason != "OOMKilled" {
            container.reason = "NodeShutdown".to_owned();
        }
    }
}

/// Upper limits on the pods' own grace periods.
#[derive(Clone, Copy, Default)]
pub struct GraceLimits {
    /// For most pods.
    pub regular: Duration,
    /// For critical pods, which stop after the others because those may need their network or volumes.
    pub critical: Duration,
}

/// Stops the running containers of this node's pods. Returns the number of those pods.
pub async fn stop_containers(
    client: &cri::Client,
    data_dir: &Path,
    limits: GraceLimits,
) -> Result<usize, cri::Error> {
    crate::volumes::pod_pauses::thaw_paused_pods(data_dir);

    let mut pods: BTreeMap<PathBuf, Vec<Container>> = BTreeMap::new();
    for container in client.containers(None).await? {
        if container.state() == ContainerState::ContainerRunning
            && let Some(directory) = own_pod_dir(data_dir, container.labels.get(POD_UID))
        {
            pods.entry(directory).or_default().push(container);
        }
    }

    for (is_critical, limit) in [(false, limits.regular), (true, limits.critical)] {
        let group = pods.iter().filter(|(_, containers)| {
            containers[0].annotations.contains_key(CRITICAL_ANNOTATION) == is_critical
        });
        join_all(group.map(|(directory, containers)| stop_pod(client, directory, containers, limit))).await;
    }
    Ok(pods.len())
}

/// Stops the sandboxes of this node's pods.
pub async fn stop_sandboxes(client: &cri::Client, data_dir: &Path) -> Result<(), cri::Error> {
    let mut sandboxes = client.sandboxes(None).await?;
    sandboxes.retain(|sandbox| own_pod_dir(data_dir, sandbox.labels.get(POD_UID)).is_some());
    join_all(sandboxes.iter().map(|sandbox| client.stop_sandbox(&sandbox.id))).await.into_iter().collect()
}

/// `None` for the pods that others run in an external runtime.
fn own_pod_dir(data_dir: &Path, uid: Option<&String>) -> Option<PathBuf> {
    let directory = agent_dir_in(data_dir).join("pods").join(uid?);
    directory.is_present().then_some(directory)
}

/// As at a deletion: all preStop hooks begin at once, and sidecars get their signals last, in reverse order.
async fn stop_pod(runtime: &dyn Runtime, directory: &Path, containers: &[Container], limit: Duration) {
    let mut pod = Pod { spec: Some(Default::default()), ..Pod::default() };
    for container in containers {
        add_recorded_container(&mut pod, &container.labels, &container.annotations);
        mark_interrupted(directory, container);
    }
    let termination = Termination { runtime, deadline: Instant::now() + grace_period(&pod).min(limit), pod };

    let (mut sidecars, regular): (Vec<_>, Vec<_>) =
        containers.iter().partition(|container| sidecar_index(container).is_some());
    let regular_stops = regular.iter().map(async |container| {
        termination.run_pre_stop_hook(container).await;
        termination.stop(container).await;
    });
    let sidecar_hooks = sidecars.iter().map(|sidecar| termination.run_pre_stop_hook(sidecar));
    join(join_all(regular_stops), join_all(sidecar_hooks)).await;

    sidecars.stable_sort_by_key(|sidecar| sidecar_index(sidecar));
    for sidecar in sidecars.iter().rev() {
        termination.stop(sidecar).await;
    }
}

fn sidecar_index(container: &Container) -> Option<usize> {
    container.annotations.get(SIDECAR_ANNOTATION)?.parse().ok()
}

/// One pod's termination. A step that fails is logged, and holds up no other.
struct Termination<'a> {
    runtime: &'a dyn Runtime,
    pod: Pod,
    deadline: Instant,
}

impl Termination<'_> {
    fn spec_of(&self, container: &Container) -> Option<&ContainerSpec> {
        let name = container.labels.get(CONTAINER_NAME)?;
        spec(&self.pod).containers.iter().find(|known| known.name == *name)
    }

    async fn run_pre_stop_hook(&self, container: &Container) {
        let Some(spec) = self.spec_of(container) else { return };
        let Some(hook) = spec.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.as_ref()) else {
            return;
        };

        let run = async {
            let network = self.runtime.sandbox(&container.pod_sandbox_id).await?.network;
            let pod_ip = match network {
                Some(network) if !network.ip.is_empty() => network.ip,
                // A pod in the host's network has no address of its own.
                _ => host::network::primary_address().to_string(),
            };
            run_hook(self.runtime, spec, &container.id, &pod_ip, hook, self.deadline - Instant::now())
                .await?;
            anyhow::Ok(())
        };
        if let Err(error) = timeout_at(self.deadline, run).await.unwrap_or_else(|elapsed| Err(elapsed.into()))
        {
            tracing::warn!(container = spec.name, %error, "preStop hook failed");
        }
    }

    async fn stop(&self, container: &Container) {
        let signal = self.spec_of(container).and_then(stop_signal::of);
        let remaining = self.deadline - Instant::now();
        if let Err(error) = stop_with_signal(self.runtime, &container.id, signal, remaining).await {
            tracing::warn!(container = container.id, %error, "failed to stop a container");
        }
    }
}
