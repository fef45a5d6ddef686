//! A worker's part of in-place resize: requests the allocation and records the events. The rest of the worker sees the
//! pod with its granted resources.

use std::sync::Arc;

use api_client::events::EventType;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use pod_rules::resources::{Resources, spec_requests};

use super::PodWorker;
use crate::resources::allocation::{PendingResize, ResizeOutcome};
use crate::rules::lifecycle::resize::{
    Grants, desired_resources, grants_are_equal, resize_event_message, restore_grants, with_granted_resources,
};
use crate::rules::lifecycle::{ResizeState, ResizedInstance, RuntimePod, Waiting, WorkerState};
use crate::rules::pod::{spec, uid};
use crate::rules::podspec::pod_limits;

/// The requests that are allocated to a pod.
pub(super) fn pod_requests(pod: &Pod) -> Resources {
    spec_requests(spec(pod))
}

/// Restores the actual resources of containers from the status that an earlier kubelet wrote.
pub(super) fn restore_actual_resources(worker_state: &mut WorkerState, status: Option<&PodStatus>) {
    let Some(status) = status else { return };
    let init = status.init_container_statuses.iter().flatten();
    for container in status.container_statuses.iter().flatten().chain(init) {
        let id = container.container_id.as_deref().and_then(|id| id.rsplit('/').next());
        if let Some((id, resources)) = id.zip(container.resources.clone()) {
            worker_state.containers.entry(container.name.clone()).or_default().resized =
                Some(ResizedInstance { id: id.to_owned(), resources });
        }
    }
}

impl PodWorker {
    /// Requests a pending resize, and updates `self.granted_pod`.
    pub(super) fn update_grants(&mut self, runtime: &RuntimePod, terminating: bool) {
        let desired = desired_resources(&self.pod);
        let mut grants = match self.grants.take() {
            Some(grants) => grants,
            None => self.restore_allocation(runtime),
        };

        if grants_are_equal(&grants, &desired) {
            if self.worker_state.resizing.pending.take().is_some() {
                self.deps.allocations.cancel_resize(uid(&self.pod));
            }
        } else if !terminating {
            self.request_resize(&mut grants, &desired);
        }

        self.granted_pod = if grants_are_equal(&grants, &desired) {
            self.pod.clone()
        } else {
            Arc::new(with_granted_resources(&self.pod, &grants))
        };
        self.grants = Some(grants);
    }

    /// Records what an earlier kubelet granted the pod, or else its spec's resources, and returns that.
    fn restore_allocation(&mut self, runtime: &RuntimePod) -> Grants {
        let grants = restore_grants(&self.pod, runtime, &self.worker_state);
        let restored = with_granted_resources(&self.pod, &grants);
        self.deps.allocations.record(uid(&self.pod), pod_requests(&restored));

        // Only a change of these limits updates the containers that inherit them.
        if spec(&restored).resources.is_some() && runtime.has_running_containers() {
            self.worker_state.limits = Some(pod_limits(&restored));
        }
        grants
    }

    fn request_resize(&mut self, grants: &mut Grants, desired: &Grants) {
        let pending_resize = PendingResize {
            requests: pod_requests(&self.pod),
            priority: spec(&self.pod).priority.unwrap_or(0),
            class: pod_rules::qos::class(&self.pod),
        };
        let outcome = match self.deps.cpus.infeasible_resize_message(&self.pod, grants, desired) {
            Some(message) => {
                self.deps.allocations.cancel_resize(uid(&self.pod));
                ResizeOutcome::Infeasible(message)
            }
            None => self.deps.allocations.request_resize(uid(&self.pod), pending_resize),
        };

        match outcome {
            ResizeOutcome::Granted => {
                grants.clone_from(desired);
                self.start_resize();
            }
            ResizeOutcome::TooEarly => {}
            ResizeOutcome::Deferred(message) => self.record_pending_resize("Deferred", message),
            ResizeOutcome::Infeasible(message) => self.record_pending_resize("Infeasible", message),
        }
    }

    fn start_resize(&mut self) {
        self.worker_state.resizing = ResizeState { in_progress: true, ..ResizeState::default() };
        // Downward API volumes show requests and limits.
        self.refresh_volumes_at = Some(self.now());
        // Retry a failed resize at once.
        self.worker_state.retry_at.remove(&crate::rules::lifecycle::Operation::Resize);

        let note = resize_event_message(&self.pod, "started", "");
        self.deps.events.pod_event(&self.pod, EventType::Normal, "ResizeStarted", note);
    }

    fn record_pending_resize(&mut self, reason: &str, message: String) {
        let pending = Waiting::new(reason, message);
        if self.worker_state.resizing.pending.as_ref() != Some(&pending) {
            let note = resize_event_message(&self.pod, reason, &pending.message);
            let event_reason = format!("Resize{reason}");
            self.deps.events.pod_event(&self.pod, EventType::Warning, &event_reason, note);
            self.worker_state.resizing.pending = Some(pending);
        }
    }

    pub(super) fn complete_resize(&mut self) {
        if std::mem::take(&mut self.worker_state.resizing.in_progress) {
            self.worker_state.resizing.error = None;
            let note = resize_event_message(&self.granted_pod, "completed", "");
            self.deps.events.pod_event(&self.pod, EventType::Normal, "ResizeCompleted", note);
        }
    }

    /// Records a failed resize, which will be retried.
    pub(super) fn record_resize_error(&mut self, error: &str) {
        if self.worker_state.resizing.error.as_deref() != Some(error) {
            let note = resize_event_message(&self.granted_pod, "error", error);
            self.deps.events.pod_event(&self.pod, EventType::Warning, "ResizeError", note);
            self.worker_state.resizing.error = Some(error.to_owned());
        }
    }
}
