//! Accessors and predicates for `Pod` objects.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, EphemeralContainer, Pod, PodSpec, Volume};

const DEFAULT_GRACE_SECONDS: i64 = 30;

pub(crate) fn spec(pod: &Pod) -> &PodSpec {
    static EMPTY: std::sync::LazyLock<PodSpec> = std::sync::LazyLock::new(PodSpec::default);
    pod.spec.as_ref().unwrap_or(&EMPTY)
}

pub(crate) fn init_containers(pod: &Pod) -> &[Container] {
    spec(pod).init_containers.as_deref().unwrap_or_default()
}

pub(crate) fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// Whether the pod comes from the node's disk, because no server has responded yet. No server issues the resourceVersion 0.
pub(crate) fn is_saved_copy(pod: &Pod) -> bool {
    pod.metadata.resource_version.as_deref().is_some_and(|version| version.parse() == Ok(0_u64))
}

pub(crate) fn is_host_network(pod: &Pod) -> bool {
    spec(pod).host_network.unwrap_or(false)
}

pub(crate) fn ephemeral_containers(pod: &Pod) -> &[EphemeralContainer] {
    spec(pod).ephemeral_containers.as_deref().unwrap_or_default()
}

/// An ephemeral container as a regular one, without its `targetContainerName`.
pub(crate) fn as_container(ephemeral: &EphemeralContainer) -> Container {
    let ephemeral = ephemeral.clone();
    Container {
        args: ephemeral.args,
        command: ephemeral.command,
        env: ephemeral.env,
        env_from: ephemeral.env_from,
        image: ephemeral.image,
        image_pull_policy: ephemeral.image_pull_policy,
        lifecycle: ephemeral.lifecycle,
        liveness_probe: ephemeral.liveness_probe,
        name: ephemeral.name,
        ports: ephemeral.ports,
        readiness_probe: ephemeral.readiness_probe,
        resize_policy: ephemeral.resize_policy,
        resources: ephemeral.resources,
        restart_policy: ephemeral.restart_policy,
        restart_policy_rules: ephemeral.restart_policy_rules,
        security_context: ephemeral.security_context,
        startup_probe: ephemeral.startup_probe,
        stdin: ephemeral.stdin,
        stdin_once: ephemeral.stdin_once,
        termination_message_path: ephemeral.termination_message_path,
        termination_message_policy: ephemeral.termination_message_policy,
        tty: ephemeral.tty,
        volume_devices: ephemeral.volume_devices,
        volume_mounts: ephemeral.volume_mounts,
        working_dir: ephemeral.working_dir,
    }
}

pub(crate) fn find_container<'a>(pod: &'a Pod, name: &str) -> Option<Cow<'a, Container>> {
    if let Some(container) = all_containers(pod).find(|container| container.name == name) {
        return Some(Cow::Borrowed(container));
    }

    let ephemeral = ephemeral_containers(pod).iter().find(|container| container.name == name)?;
    Some(Cow::Owned(as_container(ephemeral)))
}

/// The annotation that holds the static pod's UID, on both the static pod and its mirror pod.
pub(crate) const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

fn static_pod_uid(pod: &Pod) -> Option<&String> {
    pod.metadata.annotations.as_ref()?.get(MIRROR_ANNOTATION)
}

/// Whether this is a static pod or a mirror pod.
pub(crate) fn is_mirror(pod: &Pod) -> bool {
    static_pod_uid(pod).is_some()
}

/// The pod's UID on this node. A static pod has its own, which is independent of its mirror pod's.
pub(crate) fn uid(pod: &Pod) -> &str {
    static_pod_uid(pod).or(pod.metadata.uid.as_ref()).map_or("", String::as_str)
}

/// `name_namespace(uid)`, as messages name a pod.
pub(crate) fn full_name(pod: &Pod) -> String {
    format!("{}_{}({})", name(pod), namespace(pod), uid(pod))
}

/// The pod's termination grace period. A deletion can shorten it.
pub(crate) fn grace_period(pod: &Pod) -> Duration {
    let requested = if is_deleted(pod) { pod.metadata.deletion_grace_period_seconds } else { None };
    let seconds = requested.or(spec(pod).termination_grace_period_seconds).unwrap_or(DEFAULT_GRACE_SECONDS);
    // Upstream's `calculateEffectiveGracePeriod` also has a minimum of one second.
    clamped_seconds(seconds.max(1))
}

/// The API accepts any number of seconds. Clamping to 68 years keeps time arithmetic from overflowing.
pub(crate) fn clamped_seconds(seconds: i64) -> Duration {
    Duration::from_secs(seconds.clamp(0, i32::MAX.into()).unsigned_abs())
}

pub(crate) fn is_deleted(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// Whether the pod's reported phase is terminal, which is final.
pub(crate) fn is_terminal(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

pub(crate) fn name(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}

pub(crate) fn namespace(pod: &Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or_default()
}

/// Init containers, then the regular ones.
pub(crate) fn all_containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    spec(pod).init_containers.iter().flatten().chain(&spec(pod).containers)
}

/// The volumes that some container mounts or has as a device. As upstream, the others are not set up: charts list volumes
/// for features that are switched off, whose Secrets do not exist.
pub(crate) fn used_volumes(pod: &Pod) -> impl Iterator<Item = &Volume> {
    let declared = all_containers(pod).map(|container| (&container.volume_mounts, &container.volume_devices));
    let ephemeral = ephemeral_containers(pod)
        .iter()
        .map(|ephemeral| (&ephemeral.volume_mounts, &ephemeral.volume_devices));

    let mut used = BTreeSet::new();
    for (mounts, devices) in declared.chain(ephemeral) {
        used.extend(mounts.iter().flatten().map(|mount| mount.name.as_str()));
        used.extend(devices.iter().flatten().map(|device| device.name.as_str()));
    }
    spec(pod).volumes.iter().flatten().filter(move |volume| used.contains(volume.name.as_str()))
}

/// The priority of `system-cluster-critical`.
pub(crate) const CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// Whether the pod is static or has a critical priority, and so is never evicted and may preempt others.
///
/// Any user can write `kubernetes.io/config.source`, so it does not count. The mirror annotation gains a user nothing: a pod
/// from the API that has it is never run.
pub(crate) fn is_critical(pod: &Pod) -> bool {
    is_mirror(pod) || spec(pod).priority.unwrap_or(0) >= CRITICAL_PRIORITY
}
