//! Questions about a pod's spec that decisions and statuses both ask.

use std::borrow::Cow;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, EphemeralContainer, Pod, PodSpec};

/// What a pod without a grace period gets.
const DEFAULT_GRACE: i64 = 30;

/// Whether containers are restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Restart {
    Always,
    OnFailure,
    Never,
}

impl Restart {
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
}

/// Whether a container that ended with `exit_code` is to be started again.
pub(super) fn restarts(pod: &Pod, container: &Container, exit_code: i32) -> bool {
    for rule in container.restart_policy_rules.iter().flatten() {
        let Some(codes) = &rule.exit_codes else { continue };
        let listed = codes.values.iter().flatten().any(|code| *code == exit_code);
        let matches = if codes.operator == "NotIn" { !listed } else { listed };
        if matches && rule.action == "Restart" {
            return true;
        }
    }
    match Restart::parse(container.restart_policy.as_deref()).unwrap_or_else(|| Restart::of_pod(pod)) {
        Restart::Always => true,
        Restart::OnFailure => exit_code != 0,
        Restart::Never => false,
    }
}

/// Whether a container that its probes gave up on has another one take its place.
pub(super) fn replaces_failed(pod: &Pod, container: &Container) -> bool {
    let own = Restart::parse(container.restart_policy.as_deref());
    own.unwrap_or_else(|| Restart::of_pod(pod)) != Restart::Never
}

/// Whether an init container that ended with `exit_code` is to be started again: once it succeeded it never is.
pub(super) fn init_restarts(pod: &Pod, container: &Container, exit_code: i32) -> bool {
    is_sidecar(container) || (exit_code != 0 && restarts(pod, container, exit_code))
}

pub(super) fn spec(pod: &Pod) -> &PodSpec {
    static EMPTY: std::sync::LazyLock<PodSpec> = std::sync::LazyLock::new(PodSpec::default);
    pod.spec.as_ref().unwrap_or(&EMPTY)
}

pub(super) fn init_containers(pod: &Pod) -> &[Container] {
    spec(pod).init_containers.as_deref().unwrap_or_default()
}

/// An init container that goes on running beside the others.
#[must_use]
pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// Whether the pod shares the node's network.
#[must_use]
pub fn is_host_network(pod: &Pod) -> bool {
    spec(pod).host_network.unwrap_or(false)
}

/// The containers that were added to look into the pod.
pub(crate) fn ephemeral_containers(pod: &Pod) -> &[EphemeralContainer] {
    spec(pod).ephemeral_containers.as_deref().unwrap_or_default()
}

/// An ephemeral container in the terms of the others. What only it has, the container that it looks into, is left out.
pub(crate) fn as_container(found: &EphemeralContainer) -> Container {
    let found = found.clone();
    Container {
        args: found.args,
        command: found.command,
        env: found.env,
        env_from: found.env_from,
        image: found.image,
        image_pull_policy: found.image_pull_policy,
        lifecycle: found.lifecycle,
        liveness_probe: found.liveness_probe,
        name: found.name,
        ports: found.ports,
        readiness_probe: found.readiness_probe,
        resize_policy: found.resize_policy,
        resources: found.resources,
        restart_policy: found.restart_policy,
        restart_policy_rules: found.restart_policy_rules,
        security_context: found.security_context,
        startup_probe: found.startup_probe,
        stdin: found.stdin,
        stdin_once: found.stdin_once,
        termination_message_path: found.termination_message_path,
        termination_message_policy: found.termination_message_policy,
        tty: found.tty,
        volume_devices: found.volume_devices,
        volume_mounts: found.volume_mounts,
        working_dir: found.working_dir,
    }
}

/// The container with this name, of whatever kind.
#[must_use]
pub fn find_container<'a>(pod: &'a Pod, name: &str) -> Option<Cow<'a, Container>> {
    let mut lasting = init_containers(pod).iter().chain(&spec(pod).containers);
    let found = lasting.find(|container| container.name == name).map(Cow::Borrowed);
    let mut ephemeral = ephemeral_containers(pod).iter();
    found.or_else(|| ephemeral.find(|found| found.name == name).map(|found| Cow::Owned(as_container(found))))
}

/// The annotation of static pods and their mirrors: the identity of the former.
pub(crate) const MIRROR: &str = "kubernetes.io/config.mirror";

fn mirrored(pod: &Pod) -> Option<&String> {
    pod.metadata.annotations.as_ref()?.get(MIRROR)
}

/// Whether the pod is a static one, or what the API shows of such a pod.
pub(crate) fn is_mirror(pod: &Pod) -> bool {
    mirrored(pod).is_some()
}

/// The pod's identity on this node: the API's uid, but of static pods one of their own, which the API cannot change.
#[must_use]
pub fn uid(pod: &Pod) -> &str {
    mirrored(pod).or(pod.metadata.uid.as_ref()).map_or("", String::as_str)
}

/// `name_namespace(uid)`, as messages name a pod.
#[must_use]
pub fn full_name(pod: &Pod) -> String {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    format!("{name}_{namespace}({})", uid(pod))
}

/// How long the pod may take to end. Deleting it can shorten that.
#[must_use]
pub fn grace_period(pod: &Pod) -> Duration {
    let asked = pod.metadata.deletion_timestamp.as_ref().and(pod.metadata.deletion_grace_period_seconds);
    let seconds = asked.or(spec(pod).termination_grace_period_seconds).unwrap_or(DEFAULT_GRACE);
    // Upstream's least: zero would be no chance at all.
    lasting(seconds.max(1))
}

/// So many seconds, of which the API takes any number. More than a machine lives are as good as that, and can be added to any
/// time.
pub(super) fn lasting(seconds: i64) -> Duration {
    Duration::from_secs(seconds.clamp(0, i32::MAX.into()).unsigned_abs())
}

/// Whether the pod is to be ended and its object removed.
pub(super) fn is_deleted(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// Whether the API already calls the pod finished; it never lives again then.
pub(crate) fn is_terminal(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}
