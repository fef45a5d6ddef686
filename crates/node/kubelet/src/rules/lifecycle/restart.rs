//! Restart policies and restart rules of containers.

use k8s_openapi::api::core::v1::{Container, Pod};

use super::RuntimeContainer;
use crate::rules::pod::{is_sidecar, spec};
use crate::rules::podspec::container_hash;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RestartPolicy {
    Always,
    OnFailure,
    Never,
}

impl RestartPolicy {
    fn parse(text: Option<&str>) -> Option<Self> {
        match text? {
            "Always" => Some(Self::Always),
            "OnFailure" => Some(Self::OnFailure),
            "Never" => Some(Self::Never),
            _ => None,
        }
    }

    pub(super) fn of_pod(pod: &Pod) -> Self {
        Self::parse(spec(pod).restart_policy.as_deref()).unwrap_or(Self::Always)
    }

    /// A container's own policy overrides its pod's.
    fn of_container(pod: &Pod, container: &Container) -> Self {
        Self::parse(container.restart_policy.as_deref()).unwrap_or_else(|| Self::of_pod(pod))
    }
}

/// The action of the container's first rule that matches an exit code.
pub(super) fn matching_action(container: &Container, exit_code: i32) -> Option<&str> {
    for rule in container.restart_policy_rules.iter().flatten() {
        let Some(codes) = &rule.exit_codes else { continue };
        let listed = codes.values.iter().flatten().any(|code| *code == exit_code);
        let matches = if codes.operator == "NotIn" { !listed } else { listed };
        if matches {
            return Some(&rule.action);
        }
    }
    None
}

/// Whether a container runs again after this exit. Rules come before policies, as in upstream's `ContainerShouldRestart`.
pub(super) fn restarts(pod: &Pod, container: &Container, exit_code: i32) -> bool {
    if matching_action(container, exit_code) == Some("Restart") {
        return true;
    }

    match RestartPolicy::of_container(pod, container) {
        RestartPolicy::Always => true,
        RestartPolicy::OnFailure => exit_code != 0,
        RestartPolicy::Never => false,
    }
}

/// Whether a container that failed its probes is restarted.
pub(super) fn restarts_after_kill(pod: &Pod, container: &Container) -> bool {
    RestartPolicy::of_container(pod, container) != RestartPolicy::Never
}

/// Whether an init container that exited with `exit_code` is restarted. Only a sidecar is after it succeeded.
pub(super) fn should_restart_init(pod: &Pod, container: &Container, exit_code: i32) -> bool {
    is_sidecar(container) || (exit_code != 0 && restarts(pod, container, exit_code))
}

/// Whether the spec has changed so that the instance must be replaced.
pub(super) fn is_outdated(container: &Container, instance: &RuntimeContainer) -> bool {
    !instance.hash.is_empty() && instance.hash != container_hash(container)
}
