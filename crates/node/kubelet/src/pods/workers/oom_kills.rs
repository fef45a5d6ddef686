//! An event for each container that the kernel kills for lack of memory. The pod's status keeps only a container's last exit.

use api_client::events::EventType;
use k8s_openapi::api::core::v1::Pod;

use super::PodWorker;
use crate::rules::lifecycle::{RuntimeContainer, RuntimePod, State};
use crate::rules::pod::all_containers;

/// The runtime's reason for such an exit, and that of the event.
pub(super) const OOM_KILLED: &str = "OOMKilled";

impl PodWorker {
    /// Call it before `observed` becomes the worker's view of the runtime.
    pub(super) fn report_oom_kills(&self, observed: &RuntimePod) {
        for killed in observed.containers.iter().filter(is_killed) {
            let is_known = match &self.runtime {
                Some(before) => before.containers.iter().filter(is_killed).any(|known| known.id == killed.id),
                None => was_seen_by_earlier_kubelet(&self.pod, killed),
            };
            if !is_known {
                let note = describe(&self.granted_pod, &killed.name);
                self.deps.events.container_event(
                    &self.pod,
                    &killed.name,
                    EventType::Warning,
                    OOM_KILLED,
                    note,
                );
            }
        }
    }
}

fn is_killed(container: &&RuntimeContainer) -> bool {
    container.state == State::Exited && container.reason == OOM_KILLED
}

/// Whether the pod's status has got past the time when this instance ran.
pub(super) fn was_seen_by_earlier_kubelet(pod: &Pod, killed: &RuntimeContainer) -> bool {
    let Some(status) = &pod.status else { return false };
    let lists =
        [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses];
    let Some(reported) = lists.into_iter().flatten().flatten().find(|one| one.name == killed.name) else {
        return false;
    };

    let is_later = i64::from(reported.restart_count) > i64::from(killed.restart_count);
    let is_running = reported.state.as_ref().is_some_and(|state| state.running.is_some());
    is_later || (reported.container_id.as_ref().is_some_and(|id| id.ends_with(&killed.id)) && !is_running)
}

/// The node may run out of memory before a container reaches its limit, so the note does not say which has happened.
fn describe(pod: &Pod, name: &str) -> String {
    let container = all_containers(pod).find(|container| container.name == name);
    let limit = container.and_then(|container| container.resources.as_ref()?.limits.as_ref()?.get("memory"));
    match limit {
        Some(limit) => format!("Container {name} was killed for lack of memory. Its limit is {}", limit.0),
        None => format!("Container {name} was killed for lack of memory. It has no limit of its own"),
    }
}
