//! Readiness, availability and phase, as the pod's status reports them. The status may be stale.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::core::v1::PodCondition;

use crate::view::PodView;

/// The condition of a type.
pub fn condition<'a>(pod: &'a impl PodView, kind: &str) -> Option<&'a PodCondition> {
    pod.conditions()?.iter().find(|condition| condition.type_ == kind)
}

/// The phase; empty when there is none yet.
pub fn phase(pod: &impl PodView) -> &str {
    pod.phase().unwrap_or("")
}

/// Whether the condition `Ready` is true.
pub fn is_ready(pod: &impl PodView) -> bool {
    condition(pod, "Ready").is_some_and(|condition| condition.status == "True")
}

/// The time when the pod became ready; `None` if it is not ready, or the condition has no time.
pub fn ready_since(pod: &impl PodView) -> Option<Timestamp> {
    let ready = condition(pod, "Ready").filter(|condition| condition.status == "True")?;
    ready.last_transition_time.as_ref().map(|time| time.0)
}

/// When the pod is, or was, ready for `min_ready_seconds`; `None` if it is not ready.
pub fn available_at(pod: &impl PodView, min_ready_seconds: i32) -> Option<Timestamp> {
    let wait = SignedDuration::from_secs(i64::from(min_ready_seconds.max(0)));
    match ready_since(pod) {
        Some(since) => Some(since.saturating_add(wait).unwrap_or(Timestamp::MAX)),
        None if wait.is_zero() && is_ready(pod) => Some(Timestamp::UNIX_EPOCH),
        None => None,
    }
}

/// Whether the pod has been ready for `min_ready_seconds`. Zero means readiness alone.
pub fn is_available(pod: &impl PodView, min_ready_seconds: i32, now: Timestamp) -> bool {
    if min_ready_seconds <= 0 {
        return is_ready(pod);
    }
    available_at(pod, min_ready_seconds).is_some_and(|at| at <= now)
}

/// Whether the phase is `Succeeded` or `Failed`.
pub fn is_terminal(pod: &impl PodView) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

/// Whether the pod is being deleted.
pub fn is_deleting(pod: &impl PodView) -> bool {
    pod.metadata().deletion_timestamp.is_some()
}

/// Whether the pod is neither terminal nor being deleted.
pub fn is_active(pod: &impl PodView) -> bool {
    !is_terminal(pod) && !is_deleting(pod)
}

/// The node that the pod is assigned to; empty when it has none.
pub fn node_name(pod: &impl PodView) -> &str {
    pod.node_name().unwrap_or("")
}

/// The names of the containers of which the pod's status shows an instance.
pub fn containers_that_existed(pod: &Pod) -> Vec<&str> {
    let Some(status) = &pod.status else { return Vec::new() };
    let containers = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    let existed = containers.filter(|container| {
        container.container_id.is_some()
            || container.last_state.as_ref().is_some_and(|last| last.terminated.is_some())
    });
    existed.map(|container| container.name.as_str()).collect()
}

/// Whether the pod has got past the set-up of its volumes before.
pub fn has_had_containers(pod: &Pod) -> bool {
    phase(pod) == "Running" || !containers_that_existed(pod).is_empty()
}
