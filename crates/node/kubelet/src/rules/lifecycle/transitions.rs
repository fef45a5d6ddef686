//! The API server refuses a status in which a terminated container that does not restart has left that state.

use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod, PodStatus};

use super::restart::{RestartPolicy, restarts};
use crate::rules::pod::{init_containers, spec};

/// Keeps the state that the API has in `reported` for each container that may not leave it, such as an init container of an
/// `OnFailure` pod that runs again in a new sandbox. Otherwise no part of the status could be written: the pod would stay
/// Ready, and could not be deleted.
pub(crate) fn keep_terminated_states(reported: &Pod, status: &mut PodStatus) {
    let Some(old) = &reported.status else { return };
    if super::restart_all::has_rule(reported) {
        return;
    }

    let named_restarts = |containers: &[Container], name: &str, exit_code: i32| {
        containers.iter().any(|container| container.name == name && restarts(reported, container, exit_code))
    };
    keep_in_list(&old.container_statuses, &mut status.container_statuses, &|name, exit_code| {
        named_restarts(&spec(reported).containers, name, exit_code)
    });
    keep_in_list(&old.init_container_statuses, &mut status.init_container_statuses, &|name, exit_code| {
        RestartPolicy::of_pod(reported) == RestartPolicy::Always
            || named_restarts(init_containers(reported), name, exit_code)
    });
}

fn keep_in_list(
    reported: &Option<Vec<ContainerStatus>>,
    wanted: &mut Option<Vec<ContainerStatus>>,
    may_restart: &dyn Fn(&str, i32) -> bool,
) {
    for status in wanted.iter_mut().flatten().filter(|status| exit_code(status).is_none()) {
        let Some(old) = reported.iter().flatten().find(|old| old.name == status.name) else { continue };
        if exit_code(old).is_some_and(|code| !may_restart(&old.name, code)) {
            status.clone_from(old);
        }
    }
}

fn exit_code(status: &ContainerStatus) -> Option<i32> {
    Some(status.state.as_ref()?.terminated.as_ref()?.exit_code)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn init_status(state: &Value) -> Value {
        json!({"initContainerStatuses": [
            {"name": "init", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state},
        ]})
    }

    /// Whether an init container that exited with `code` is reported as running when it runs again.
    fn is_reported_as_running(restart_policy: &str, code: i32) -> bool {
        let pod = serde_json::from_value(json!({
            "spec": {"restartPolicy": restart_policy, "containers": [], "initContainers": [{"name": "init"}]},
            "status": init_status(&json!({"terminated": {"exitCode": code}})),
        }));
        let mut status = serde_json::from_value(init_status(&json!({"running": {}}))).expect("a status");
        keep_terminated_states(&pod.expect("a pod"), &mut status);
        exit_code(&status.init_container_statuses.expect("statuses")[0]).is_none()
    }

    #[test]
    fn an_init_container_leaves_the_terminated_state_only_where_the_api_allows_it() {
        assert!(is_reported_as_running("Always", 0));
        assert!(is_reported_as_running("OnFailure", 1));
        assert!(!is_reported_as_running("OnFailure", 0));
        assert!(!is_reported_as_running("Never", 1));
    }
}
