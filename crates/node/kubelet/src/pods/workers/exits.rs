//! Which exits of containers go into the records of the last day: a failure when it is seen, and any other before its log is removed.

use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::PodWorker;
use super::oom_kills::{OOM_KILLED, was_seen_by_earlier_kubelet};
use crate::node::last_day::{Exit, Subject};
use crate::rules::lifecycle::{Action, ProbeKind, RuntimeContainer, RuntimePod, State};
use crate::rules::pod::{
    clamped_seconds, find_container, init_containers, is_sidecar, is_terminal, namespace, spec,
};

/// The log of a failure that is older is recorded again when it is removed, so that it is kept for a day from then on.
const RECORD_AGAIN_AFTER: Duration = Duration::from_secs(3600);
const MAX_MESSAGE_CHARS: usize = 1000;

/// Why a container has ended.
#[derive(Clone)]
pub(super) struct Cause {
    reason: String,
    message: String,
    is_failure: bool,
}

impl Cause {
    fn new(reason: &str, message: &str, is_failure: bool) -> Cause {
        let shorten = |text: &str| text.chars().take(MAX_MESSAGE_CHARS).collect();
        Cause { reason: shorten(reason), message: shorten(message), is_failure }
    }
}

impl PodWorker {
    /// Call it before `observed` becomes the worker's view of the runtime.
    pub(super) fn record_failures(&mut self, observed: &RuntimePod) {
        let exists = |id: &str| observed.containers.iter().any(|container| container.id == id);
        self.recorded_exits.retain(|(id, _)| exists(id));
        self.kills.retain(|(id, _)| exists(id));

        for container in observed.containers.iter().filter(|container| container.state == State::Exited) {
            let is_known = match &self.runtime {
                Some(before) => before
                    .containers
                    .iter()
                    .any(|known| known.id == container.id && known.state == State::Exited),
                None => was_seen_by_earlier_kubelet(&self.pod, container),
            };
            if is_known {
                continue;
            }

            // A later kubelet would not know why this one has killed it.
            let cause = self.cause_of(container, observed);
            if cause.is_failure || self.cause_of_kill(container).is_some() {
                self.record_exit(container, cause);
            }
        }
    }

    /// Call it before the action starts. Whoever finds that the pod is gone from the API then finds its records too.
    pub(super) fn record_action(&mut self, action: &Action, runtime: &RuntimePod) {
        for container in &runtime.containers {
            let is_removed = match action {
                Action::Kill { id, message, .. } if *id == container.id => {
                    return self.note_kill(container, message, runtime);
                }
                Action::Delete => true,
                Action::RemoveDead { containers, .. } => containers.contains(&container.id),
                _ => false,
            };
            if is_removed && container.state == State::Exited {
                self.record_exit(container, self.cause_of(container, runtime));
            }
        }
    }

    /// The exit code of a killed container does not tell a failed probe from a new image or size.
    fn note_kill(&mut self, container: &RuntimeContainer, message: &str, runtime: &RuntimePod) {
        if self.worker_state.terminating_since.is_some() || self.cause_of_kill(container).is_some() {
            return;
        }

        let failed_probe = self.worker_state.probe_results(container).and_then(|results| results.failed);
        let is_failure = matches!(failed_probe, Some(ProbeKind::Liveness | ProbeKind::Startup))
            || runtime.ready_sandbox().is_none();
        self.kills.push((container.id.clone(), Cause::new("Killing", message, is_failure)));
    }

    fn cause_of_kill(&self, container: &RuntimeContainer) -> Option<&Cause> {
        self.kills.iter().find(|(id, _)| *id == container.id).map(|(_, cause)| cause)
    }

    fn cause_of(&self, container: &RuntimeContainer, runtime: &RuntimePod) -> Cause {
        let own = |is_failure| Cause::new(&container.reason, &container.message, is_failure);
        let ended_since = |time: Option<Timestamp>| time.is_some() && container.finished_at >= time;

        // The runtime finds out about a power cut only later, when the pod may be deleted already.
        if container.reason == OOM_KILLED || container.reason == "Unknown" {
            return own(true);
        }
        if let Some(cause) = self.cause_of_kill(container) {
            return cause.clone();
        }

        let was_stopped = ended_since(self.worker_state.terminating_since);
        if was_stopped && let Some(eviction) = &*self.eviction.borrow() {
            return Cause::new(&eviction.reason, &eviction.message, true);
        }
        if ended_since(active_deadline(&self.pod)) {
            return Cause::new("DeadlineExceeded", "", true);
        }

        // The last two also hold if an earlier kubelet has stopped it.
        if was_stopped
            || ended_since(start_of_deletion(&self.pod))
            || ended_since(end_of_need_for_sidecar(&self.pod, container, runtime))
        {
            return own(false);
        }
        if container.reason == "NodeShutdown" {
            // A planned reboot harms only what does not run again.
            return own(spec(&self.pod).restart_policy.as_deref() == Some("Never"));
        }
        own(container.exit_code != 0)
    }

    fn record_exit(&mut self, container: &RuntimeContainer, cause: Cause) {
        let now = self.now();
        let mut recorded = self.recorded_exits.iter();
        let is_recorded = recorded.any(|(id, at)| *id == container.id && now < *at + RECORD_AGAIN_AFTER);
        if is_recorded || !self.deps.last_day.is_enabled() || namespace(&self.pod).is_empty() {
            return;
        }
        self.recorded_exits.push((container.id.clone(), now));

        let spec = find_container(&self.granted_pod, &container.name);
        let limit = spec.as_ref().and_then(|spec| spec.resources.as_ref()?.limits.as_ref()?.get("memory"));

        let finished = container.finished_at.unwrap_or(now);
        let exit = Exit {
            pod: Subject::of(&self.pod),
            container: container.name.clone(),
            id: container.id.clone(),
            started: container.started_at.unwrap_or(finished).as_second(),
            finished: finished.as_second(),
            code: container.exit_code,
            reason: cause.reason,
            message: cause.message,
            failed: cause.is_failure,
            memory_limit: limit.map_or_default(|limit| limit.0.chars().take(MAX_MESSAGE_CHARS).collect()),
            ..Exit::default()
        };
        self.deps.last_day.record_exit(exit, Path::new(&container.log_path));
    }
}

fn active_deadline(pod: &Pod) -> Option<Timestamp> {
    let started = pod.status.as_ref()?.start_time.as_ref()?.0;
    started.checked_add(clamped_seconds(spec(pod).active_deadline_seconds?)).ok()
}

fn start_of_deletion(pod: &Pod) -> Option<Timestamp> {
    let deadline = pod.metadata.deletion_timestamp.as_ref()?.0;
    deadline.checked_sub(clamped_seconds(pod.metadata.deletion_grace_period_seconds?)).ok()
}

/// When the last other container of a finished pod has ended. `None` if this is no sidecar.
fn end_of_need_for_sidecar(
    pod: &Pod,
    container: &RuntimeContainer,
    runtime: &RuntimePod,
) -> Option<Timestamp> {
    let is_sidecar_name =
        |name: &str| init_containers(pod).iter().any(|init| init.name == name && is_sidecar(init));
    if !is_terminal(pod) || !is_sidecar_name(&container.name) {
        return None;
    }

    let others = runtime.containers.iter().filter(|other| !is_sidecar_name(&other.name));
    others.filter_map(|other| other.finished_at).max()
}
