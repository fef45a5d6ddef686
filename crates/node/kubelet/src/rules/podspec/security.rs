//! Users, namespaces and profiles: a container's own settings over its pod's.

use cri::messages::{
    Int64Value, LinuxContainerSecurityContext, NamespaceMode, NamespaceOption, ProfileType, SeLinuxOption,
    SecurityProfile, SupplementalGroupsPolicy,
};
use k8s_openapi::api::core::v1::{AppArmorProfile, Container, Pod, PodSecurityContext, SeccompProfile};

use super::{ConfigError, capabilities};
use crate::rules::pod::{full_name, spec};

/// Paths that the default `procMount` hides.
const MASKED_PATHS: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];

/// Paths that the default `procMount` makes read-only.
const READ_ONLY_PATHS: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

const APP_ARMOR_ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";

fn pod_context(pod: &Pod) -> PodSecurityContext {
    spec(pod).security_context.clone().unwrap_or_default()
}

pub(super) fn namespaces(pod: &Pod) -> NamespaceOption {
    let pod_spec = spec(pod);
    let uses_host = |shared: Option<bool>| shared.unwrap_or(false);
    let network = if uses_host(pod_spec.host_network) { NamespaceMode::Node } else { NamespaceMode::Pod };
    let ipc = if uses_host(pod_spec.host_ipc) { NamespaceMode::Node } else { NamespaceMode::Pod };
    let pid = if uses_host(pod_spec.host_pid) {
        NamespaceMode::Node
    } else if pod_spec.share_process_namespace.unwrap_or(false) {
        NamespaceMode::Pod
    } else {
        NamespaceMode::Container
    };

    NamespaceOption {
        network: network.into(),
        pid: pid.into(),
        ipc: ipc.into(),
        ..NamespaceOption::default()
    }
}

/// The supplemental groups of all containers, including `fsGroup`.
pub(super) fn supplemental_groups(pod: &Pod) -> Vec<i64> {
    let context = pod_context(pod);
    let mut groups = context.supplemental_groups.unwrap_or_default();
    groups.extend(context.fs_group);
    groups
}

pub(super) fn supplemental_groups_policy(pod: &Pod) -> SupplementalGroupsPolicy {
    match pod_context(pod).supplemental_groups_policy.as_deref() {
        Some("Strict") => SupplementalGroupsPolicy::Strict,
        _ => SupplementalGroupsPolicy::Merge,
    }
}

/// Enforces `runAsNonRoot`, as upstream's `verifyRunAsNonRoot` does. `image_user` is a number, a name, or empty.
/// Errors: the container would run as root, or that cannot be ruled out.
pub fn verify_run_as_non_root(
    pod: &Pod,
    container: &Container,
    image_uid: Option<i64>,
    image_user: &str,
) -> Result<(), ConfigError> {
    let context = pod_context(pod);
    let of_container = container.security_context.clone().unwrap_or_default();
    if !of_container.run_as_non_root.or(context.run_as_non_root).unwrap_or(false) {
        return Ok(());
    }

    let refuse = |message: String| Err(ConfigError::new(message));
    let location = format!("(pod: {:?}, container: {})", full_name(pod), container.name);
    match (of_container.run_as_user.or(context.run_as_user), image_uid) {
        (Some(0), _) => refuse(format!("container's runAsUser breaks non-root policy {location}")),
        (Some(_), _) => Ok(()),
        (None, Some(0)) => {
            refuse(format!("container has runAsNonRoot and image will run as root {location}"))
        }
        (None, Some(_)) => Ok(()),
        (None, None) if !image_user.is_empty() => refuse(format!(
            "container has runAsNonRoot and image has non-numeric user ({image_user}), cannot verify user is non-root {location}"
        )),
        (None, None) => refuse(format!("container has runAsNonRoot and image will run as root {location}")),
    }
}

pub fn security_context(pod: &Pod, container: &Container) -> LinuxContainerSecurityContext {
    let context = pod_context(pod);
    let of_container = container.security_context.clone().unwrap_or_default();
    let privileged = of_container.privileged.unwrap_or(false);
    // It is the runtime that unmasks the paths for a privileged container.
    let is_unmasked = of_container.proc_mount.as_deref() == Some("Unmasked");
    let number = |value: Option<i64>| value.map(|value| Int64Value { value });
    let paths = |paths: &[&str]| paths.iter().map(|path| (*path).to_owned()).collect::<Vec<_>>();
    let apparmor = app_armor_profile(pod, container);

    LinuxContainerSecurityContext {
        capabilities: Some(capabilities::of_container(container)),
        privileged,
        namespace_options: Some(namespaces(pod)),
        run_as_user: number(of_container.run_as_user.or(context.run_as_user)),
        run_as_group: number(of_container.run_as_group.or(context.run_as_group)),
        readonly_rootfs: of_container.read_only_root_filesystem.unwrap_or(false),
        supplemental_groups: supplemental_groups(pod),
        supplemental_groups_policy: supplemental_groups_policy(pod).into(),
        no_new_privs: of_container.allow_privilege_escalation == Some(false),
        masked_paths: if is_unmasked { Vec::new() } else { paths(&MASKED_PATHS) },
        readonly_paths: if is_unmasked { Vec::new() } else { paths(&READ_ONLY_PATHS) },
        seccomp: Some(to_seccomp_profile(
            of_container.seccomp_profile.as_ref().or(context.seccomp_profile.as_ref()),
        )),
        apparmor_profile: apparmor.as_ref().map(app_armor_text).unwrap_or_default(),
        apparmor,
        selinux_options: selinux_options(pod, Some(container)),
        ..LinuxContainerSecurityContext::default()
    }
}

/// Whether the container or its pod selects a seccomp profile.
pub(super) fn has_seccomp_profile(pod: &Pod, container: &Container) -> bool {
    let of_container = container.security_context.as_ref();
    of_container.is_some_and(|of_container| of_container.seccomp_profile.is_some())
        || pod_context(pod).seccomp_profile.is_some()
}

/// Unset is unconfined, as upstream's kubelet has it by default.
fn to_seccomp_profile(profile: Option<&SeccompProfile>) -> SecurityProfile {
    let Some(profile) = profile else { return security_profile(ProfileType::Unconfined, None) };
    match profile.type_.as_str() {
        "RuntimeDefault" => security_profile(ProfileType::RuntimeDefault, None),
        "Localhost" => security_profile(ProfileType::Localhost, profile.localhost_profile.as_deref()),
        _ => security_profile(ProfileType::Unconfined, None),
    }
}

fn security_profile(kind: ProfileType, localhost_ref: Option<&str>) -> SecurityProfile {
    SecurityProfile { profile_type: kind.into(), localhost_ref: localhost_ref.unwrap_or_default().to_owned() }
}

/// The SELinux label of a container, or with `None` of the sandbox. Empty options request no label.
pub(crate) fn selinux_options(pod: &Pod, container: Option<&Container>) -> Option<SeLinuxOption> {
    let of_container =
        container.and_then(|container| container.security_context.as_ref()?.se_linux_options.clone());
    let options = of_container.or_else(|| pod_context(pod).se_linux_options)?;

    let label = SeLinuxOption {
        user: options.user.unwrap_or_default(),
        role: options.role.unwrap_or_default(),
        r#type: options.type_.unwrap_or_default(),
        level: options.level.unwrap_or_default(),
    };
    (label != SeLinuxOption::default()).then_some(label)
}

/// The container's field, else its annotation, else the pod's field.
pub(crate) fn app_armor_profile(pod: &Pod, container: &Container) -> Option<SecurityProfile> {
    if let Some(context) = &container.security_context
        && let Some(profile) = &context.app_armor_profile
    {
        return Some(to_app_armor_profile(profile));
    }
    if let Some(profile) = annotated_app_armor_profile(pod, container) {
        return Some(profile);
    }
    pod_context(pod).app_armor_profile.as_ref().map(to_app_armor_profile)
}

fn annotated_app_armor_profile(pod: &Pod, container: &Container) -> Option<SecurityProfile> {
    let key = format!("{APP_ARMOR_ANNOTATION}{}", container.name);
    let (kind, name) = match pod.metadata.annotations.as_ref()?.get(&key)?.as_str() {
        "" => return None,
        "runtime/default" => (ProfileType::RuntimeDefault, None),
        "unconfined" => (ProfileType::Unconfined, None),
        // A malformed value fails closed: the runtime finds no such profile.
        other => (ProfileType::Localhost, Some(other.strip_prefix("localhost/").unwrap_or(other))),
    };
    Some(security_profile(kind, name))
}

/// A profile as the annotation writes it.
fn app_armor_text(profile: &SecurityProfile) -> String {
    match profile.profile_type() {
        ProfileType::RuntimeDefault => "runtime/default".to_owned(),
        ProfileType::Unconfined => "unconfined".to_owned(),
        ProfileType::Localhost => format!("localhost/{}", profile.localhost_ref),
    }
}

/// If unset, the runtime's default applies.
fn to_app_armor_profile(profile: &AppArmorProfile) -> SecurityProfile {
    match profile.type_.as_str() {
        "Localhost" => security_profile(ProfileType::Localhost, profile.localhost_profile.as_deref()),
        "Unconfined" => security_profile(ProfileType::Unconfined, None),
        _ => security_profile(ProfileType::RuntimeDefault, None),
    }
}
