//! Counters of started and exited containers, and of started pods that have their own user namespace.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use k8s_openapi::api::core::v1::Pod;

use crate::rules::lifecycle::{RuntimePod, State, Waiting};
use crate::rules::pod::{init_containers, spec};
use crate::shared::metrics::{
    Kind, Page, STARTED_CONTAINERS, STARTED_CONTAINERS_ERRORS, TERMINATED_CONTAINERS,
};

fn container_type(pod: &Pod, name: &str) -> &'static str {
    if spec(pod).containers.iter().any(|container| container.name == name) {
        "container"
    } else if init_containers(pod).iter().any(|container| container.name == name) {
        "init_container"
    } else {
        "ephemeral_container"
    }
}

/// Counts the containers that have exited between two observations of a pod.
pub(crate) fn count_container_exits(pod: &Pod, before: &RuntimePod, after: &RuntimePod) {
    for exited in after.containers.iter().filter(|container| container.state == State::Exited) {
        let was_counted =
            before.containers.iter().any(|known| known.id == exited.id && known.state == State::Exited);
        if !was_counted {
            let code = exited.exit_code.to_string();
            TERMINATED_CONTAINERS.with([container_type(pod, &exited.name), &code, &exited.reason]).inc();
        }
    }
}

/// Counts an attempt to start a container, and its failure.
pub(super) fn count_container_start(pod: &Pod, name: &str, result: &Result<(), Waiting>) {
    let kind = container_type(pod, name);
    STARTED_CONTAINERS.with([kind]).inc();
    if let Err(waiting) = result {
        STARTED_CONTAINERS_ERRORS.with([waiting.reason.as_str(), kind]).inc();
    }
}

/// Ignores pods without `hostUsers: false`. Clones share their counts.
#[derive(Debug, Clone, Default)]
pub(crate) struct UserNamespaceCounts {
    started: Arc<AtomicU64>,
    errors: Arc<AtomicU64>,
}

impl UserNamespaceCounts {
    /// Counts an attempt to create the pod's sandbox.
    pub fn count_start(&self, pod: &Pod) {
        count_if_user_namespaced(&self.started, pod);
    }

    /// Counts a failure to create the pod's sandbox or to start one of its containers.
    pub fn count_error(&self, pod: &Pod) {
        count_if_user_namespaced(&self.errors, pod);
    }

    pub fn write(&self, page: &mut Page) {
        let help = "[ALPHA] Cumulative number of pods with user namespaces started.";
        let family = page.family("kubelet_started_user_namespaced_pods_total", Kind::Counter, help);
        family.add(&[], self.started.load(Ordering::Relaxed) as f64, None);

        let help = "[ALPHA] Cumulative number of errors when starting pods with user namespaces.";
        let family = page.family("kubelet_started_user_namespaced_pods_errors_total", Kind::Counter, help);
        family.add(&[], self.errors.load(Ordering::Relaxed) as f64, None);
    }
}

fn count_if_user_namespaced(counter: &AtomicU64, pod: &Pod) {
    if spec(pod).host_users == Some(false) {
        counter.fetch_add(1, Ordering::Relaxed);
    }
}
