//! Which exits of containers go into the records of the last day: a failure when it is seen, and any other before its log is removed.

use std::path::Path;
use std::time::Duration;

use super::PodWorker;
use super::oom_kills::{OOM_KILLED, was_seen_by_earlier_kubelet};
use crate::last_day::{Exit, Subject};
use crate::lifecycle::{Action, RuntimeContainer, RuntimePod, State};
use crate::pod::{find_container, namespace};

/// The log of a failure that is older is recorded again when it is removed, so that it is kept for a day from then on.
const RECORD_AGAIN_AFTER: Duration = Duration::from_secs(3600);
const MAX_MESSAGE_CHARS: usize = 1000;

impl PodWorker {
    /// Call it before `observed` becomes the worker's view of the runtime.
    pub(super) fn record_failures(&mut self, observed: &RuntimePod) {
        self.recorded_exits.retain(|(id, _)| observed.containers.iter().any(|container| container.id == *id));

        for container in observed.containers.iter().filter(|container| container.state == State::Exited) {
            let is_known = match &self.runtime {
                Some(before) => before
                    .containers
                    .iter()
                    .any(|known| known.id == container.id && known.state == State::Exited),
                None => was_seen_by_earlier_kubelet(&self.pod, container),
            };
            if !is_known && self.has_failed(container) {
                self.record_exit(container);
            }
        }
    }

    /// Call it before the action starts. Whoever finds that the pod is gone from the API then finds its records too.
    pub(super) fn record_removals(&mut self, action: &Action, runtime: &RuntimePod) {
        for container in runtime.containers.iter().filter(|container| container.state == State::Exited) {
            let is_removed = match action {
                Action::Delete => true,
                Action::RemoveDead { containers, .. } => containers.contains(&container.id),
                _ => false,
            };
            if is_removed {
                self.record_exit(container);
            }
        }
    }

    fn was_stopped(&self, container: &RuntimeContainer) -> bool {
        let since = self.worker_state.terminating_since;
        since.is_some_and(|since| container.finished_at.is_some_and(|finished| finished >= since))
    }

    fn has_failed(&self, container: &RuntimeContainer) -> bool {
        if container.reason == OOM_KILLED {
            true
        } else if self.was_stopped(container) {
            self.eviction.borrow().is_some()
        } else {
            container.exit_code != 0
        }
    }

    fn record_exit(&mut self, container: &RuntimeContainer) {
        let now = self.now();
        let mut recorded = self.recorded_exits.iter();
        let is_recorded = recorded.any(|(id, at)| *id == container.id && now < *at + RECORD_AGAIN_AFTER);
        if is_recorded || !self.deps.last_day.is_enabled() || namespace(&self.pod).is_empty() {
            return;
        }
        self.recorded_exits.push((container.id.clone(), now));

        let eviction = self.eviction.borrow().clone();
        let (reason, message) = match &eviction {
            Some(eviction) if self.was_stopped(container) => (&eviction.reason, &eviction.message),
            _ => (&container.reason, &container.message),
        };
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
            reason: reason.chars().take(MAX_MESSAGE_CHARS).collect(),
            message: message.chars().take(MAX_MESSAGE_CHARS).collect(),
            failed: self.has_failed(container),
            memory_limit: limit.map_or_default(|limit| limit.0.chars().take(MAX_MESSAGE_CHARS).collect()),
            ..Exit::default()
        };
        self.deps.last_day.record_exit(exit, Path::new(&container.log_path));
    }
}
