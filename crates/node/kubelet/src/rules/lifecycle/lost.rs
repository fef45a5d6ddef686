//! Containers that the pod's status remembers and the runtime does not, after a reset, a prune or a change of runtime.
//! Their absence does not mean that they never ran.

use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod};

/// The exit code of a container whose end nobody saw.
pub(super) const UNKNOWN_EXIT_CODE: i32 = 137;

/// A container's status as the API has it.
pub(crate) fn reported_status<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStatus> {
    let status = pod.status.as_ref()?;
    let lists =
        [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses];
    lists.into_iter().flatten().flatten().find(|status| status.name == name)
}

/// How the last instance of a container that the runtime does not have ended. `None` if it never ran.
pub(super) fn last_termination(pod: &Pod, name: &str) -> Option<ContainerStateTerminated> {
    let reported = reported_status(pod, name)?;
    let state = reported.state.as_ref()?;
    if state.running.is_some() {
        let message =
            "The container could not be located when the pod was deleted.  The container used to be Running";
        return Some(unknown_termination(message));
    }

    state.terminated.clone().or_else(|| reported.last_state.as_ref()?.terminated.clone())
}

pub(super) fn unknown_termination(message: &str) -> ContainerStateTerminated {
    ContainerStateTerminated {
        reason: Some("ContainerStatusUnknown".to_owned()),
        message: Some(message.to_owned()),
        exit_code: UNKNOWN_EXIT_CODE,
        ..ContainerStateTerminated::default()
    }
}

/// The restart count of the next instance of a container that the runtime does not have.
pub(super) fn next_restart_count(pod: &Pod, name: &str) -> u32 {
    let reported = reported_status(pod, name).filter(|status| status.container_id.is_some());
    reported.and_then(|status| u32::try_from(status.restart_count + 1).ok()).unwrap_or(0)
}
