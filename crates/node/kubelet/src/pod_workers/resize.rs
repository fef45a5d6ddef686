//! A worker's part of in-place resize: requests the allocation and records the events. The rest of the worker sees the
//! pod with its granted resources.

use std::sync::Arc;

use api_client::events::EventType;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use pod_rules::resources::{Resources, spec_requests};

use super::PodWorker;
use crate::allocation::{PendingResize, ResizeOutcome};
use crate::lifecycle::resize::{Grants, as_granted, event, granted_before, is_same, requested};
use crate::lifecycle::{ResizeState, RuntimePod, Waiting, WorkerState};
use crate::pod::{spec, uid};

/// The requests that are allocated to a pod.
pub(super) fn amount(pod: &Pod) -> Resources {
    spec_requests(spec(pod))
}

/// Restores the actual resources of containers from the status that an earlier kubelet wrote.
pub(super) fn remember(memory: &mut WorkerState, status: Option<&PodStatus>) {
    let lists = status.map(|status| [&status.container_statuses, &status.init_container_statuses]);
    for known in lists.into_iter().flatten().flatten().flatten() {
        let id = known.container_id.as_deref().and_then(|id| id.rsplit('/').next());
        if let Some((id, resources)) = id.zip(known.resources.clone()) {
            memory.containers.entry(known.name.clone()).or_default().has = Some((id.to_owned(), resources));
        }
    }
}

impl PodWorker {
    /// Requests a pending resize, and updates `self.granted`.
    pub(super) fn grant(&mut self, runtime: &RuntimePod, ending: bool) {
        let wanted = requested(&self.pod);
        let mut grants = match self.grants.take() {
            Some(grants) => grants,
            None => {
                let grants = granted_before(&self.pod, runtime, &self.memory);
                self.deps.allocations.record(uid(&self.pod), amount(&as_granted(&self.pod, &grants)));
                grants
            }
        };
        if is_same(&grants, &wanted) {
            if self.memory.resizing.pending.take().is_some() {
                self.deps.allocations.cancel_resize(uid(&self.pod));
            }
        } else if !ending {
            self.request_resize(&mut grants, &wanted);
        }
        self.granted = if is_same(&grants, &wanted) {
            self.pod.clone()
        } else {
            Arc::new(as_granted(&self.pod, &grants))
        };
        self.grants = Some(grants);
    }

    fn request_resize(&mut self, grants: &mut Grants, wanted: &Grants) {
        let pending_resize = PendingResize {
            amount: amount(&self.pod),
            priority: spec(&self.pod).priority.unwrap_or(0),
            class: pod_rules::qos::class(&self.pod),
        };
        let outcome = match self.deps.cpus.refuse_resize(&self.pod, grants, wanted) {
            Some(message) => {
                self.deps.allocations.cancel_resize(uid(&self.pod));
                ResizeOutcome::Infeasible(message)
            }
            None => self.deps.allocations.request_resize(uid(&self.pod), pending_resize),
        };
        let (reason, message) = match outcome {
            ResizeOutcome::Granted => {
                grants.clone_from(wanted);
                self.memory.resizing = ResizeState { begun: true, ..ResizeState::default() };
                // Downward API volumes show requests and limits.
                self.refresh_at = Some(self.now());
                // Retry a failed resize at once.
                self.memory.retry_at.remove(&crate::lifecycle::Op::Resize);
                let note = event(&self.pod, "started", "");
                return self.deps.events.pod_event(&self.pod, EventType::Normal, "ResizeStarted", note);
            }
            ResizeOutcome::TooEarly => return,
            ResizeOutcome::Deferred(message) => ("Deferred", message),
            ResizeOutcome::Infeasible(message) => ("Infeasible", message),
        };
        let pending = Waiting { reason: reason.to_owned(), message };
        if self.memory.resizing.pending.as_ref() != Some(&pending) {
            let note = event(&self.pod, reason, &pending.message);
            let kind = format!("Resize{reason}");
            self.deps.events.pod_event(&self.pod, EventType::Warning, &kind, note);
            self.memory.resizing.pending = Some(pending);
        }
    }

    pub(super) fn resized(&mut self) {
        if std::mem::take(&mut self.memory.resizing.begun) {
            self.memory.resizing.error = None;
            let note = event(&self.granted, "completed", "");
            self.deps.events.pod_event(&self.pod, EventType::Normal, "ResizeCompleted", note);
        }
    }

    /// Records a failed resize, which will be retried.
    pub(super) fn not_resized(&mut self, error: &str) {
        if self.memory.resizing.error.as_deref() != Some(error) {
            let note = event(&self.granted, "error", error);
            self.deps.events.pod_event(&self.pod, EventType::Warning, "ResizeError", note);
            self.memory.resizing.error = Some(error.to_owned());
        }
    }
}
