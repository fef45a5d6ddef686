//! A sandbox's CRI configuration.

use cri::messages::{
    Int64Value, LinuxPodSandboxConfig, LinuxSandboxSecurityContext, PodSandboxConfig, PodSandboxMetadata,
    PortMapping, ProfileType, Protocol, SecurityProfile, StringMap,
};
use k8s_openapi::api::core::v1::Pod;
use small_code::CollectBTree;

use super::security::{namespaces, selinux_options, supplemental_groups, supplemental_groups_policy};
use super::{ClusterFacts, ConfigError, Resolver, sandbox_dns};
use crate::rules::pod::{all_containers, ephemeral_containers, name, namespace, spec, uid};

const MAX_HOSTNAME: usize = 63;
const MAX_KERNEL_HOSTNAME: usize = 64;

pub(super) fn hostname(pod: &Pod) -> String {
    let pod_spec = spec(pod);
    let requested = pod_spec
        .hostname_override
        .as_deref()
        .or(pod_spec.hostname.as_deref())
        .filter(|name| !name.is_empty());
    let text = requested.unwrap_or_else(|| name(pod));

    // A DNS label must not end in these characters, so upstream's `truncatePodHostnameIfNeeded` trims them too.
    let truncated: String = text.chars().take(MAX_HOSTNAME).collect();
    truncated.trim_end_matches(['-', '.']).to_owned()
}

/// The pod's fully qualified name, if it has a subdomain. `hostnameOverride` replaces the whole name.
pub(super) fn fqdn(pod: &Pod, cluster_domain: &str) -> Option<String> {
    let subdomain = spec(pod).subdomain.as_deref().filter(|subdomain| !subdomain.is_empty())?;
    if spec(pod).hostname_override.is_some() {
        return None;
    }
    Some(format!("{}.{subdomain}.{}.svc.{cluster_domain}", hostname(pod), namespace(pod)))
}

/// The kernel's host name: the FQDN with `setHostnameAsFQDN`, if the pod has one.
fn kernel_hostname(pod: &Pod, cluster: &ClusterFacts) -> String {
    if spec(pod).set_hostname_as_fqdn == Some(true)
        && let Some(fqdn) = fqdn(pod, &cluster.domain)
    {
        return fqdn;
    }
    hostname(pod)
}

/// Refuses a host name that the kernel would, for which runtimes report only "invalid argument".
pub fn check_hostname_length(config: &PodSandboxConfig) -> Result<(), ConfigError> {
    let length = config.hostname.len();
    if length <= MAX_KERNEL_HOSTNAME {
        return Ok(());
    }
    Err(ConfigError::new(format!(
        "failed to construct FQDN from pod hostname and cluster domain, FQDN {} is too long \
         ({MAX_KERNEL_HOSTNAME} characters is the max, {length} characters requested)",
        config.hostname
    )))
}

pub fn sandbox_config(
    pod: &Pod,
    attempt: u32,
    cluster: &ClusterFacts,
    resolver: &Resolver,
    log_directory: &str,
) -> PodSandboxConfig {
    let uid = uid(pod).to_owned();
    let pod_spec = spec(pod);
    let host_network = pod_spec.host_network.unwrap_or(false);

    let mut labels: StringMap = pod.metadata.labels.clone().unwrap_or_default();
    labels.insert("io.kubernetes.pod.name".to_owned(), name(pod).to_owned());
    labels.insert("io.kubernetes.pod.namespace".to_owned(), namespace(pod).to_owned());
    labels.insert("io.kubernetes.pod.uid".to_owned(), uid.clone());

    PodSandboxConfig {
        metadata: Some(PodSandboxMetadata {
            name: name(pod).to_owned(),
            uid,
            namespace: namespace(pod).to_owned(),
            attempt,
        }),
        hostname: if host_network { String::new() } else { kernel_hostname(pod, cluster) },
        log_directory: log_directory.to_owned(),
        dns_config: Some(sandbox_dns(pod, cluster, resolver)),
        port_mappings: port_mappings(pod),
        labels,
        annotations: pod.metadata.annotations.clone().unwrap_or_default(),
        linux: Some(linux_sandbox_config(pod, cluster)),
    }
}

/// A privileged container needs a privileged sandbox. That includes ephemeral containers.
fn has_privileged_container(pod: &Pod) -> bool {
    let declared = all_containers(pod).map(|container| &container.security_context);
    let ephemeral = ephemeral_containers(pod).iter().map(|container| &container.security_context);
    declared.chain(ephemeral).flatten().any(|context| context.privileged == Some(true))
}

fn linux_sandbox_config(pod: &Pod, cluster: &ClusterFacts) -> LinuxPodSandboxConfig {
    let context = spec(pod).security_context.clone().unwrap_or_default();
    let sysctls =
        context.sysctls.iter().flatten().map(|sysctl| (sysctl_name(&sysctl.name), sysctl.value.clone()));

    LinuxPodSandboxConfig {
        cgroup_parent: cluster.groups.pod_cgroup(pod),
        security_context: Some(LinuxSandboxSecurityContext {
            namespace_options: Some(namespaces(pod)),
            privileged: has_privileged_container(pod),
            // The pause program needs no call that the default profile forbids.
            seccomp: Some(SecurityProfile {
                profile_type: ProfileType::RuntimeDefault.into(),
                localhost_ref: String::new(),
            }),
            supplemental_groups: supplemental_groups(pod),
            supplemental_groups_policy: supplemental_groups_policy(pod).into(),
            selinux_options: selinux_options(pod, None),
            run_as_user: context.run_as_user.map(|value| Int64Value { value }),
            // Runtimes refuse a group without a user.
            run_as_group: context.run_as_user.and(context.run_as_group).map(|value| Int64Value { value }),
            ..LinuxSandboxSecurityContext::default()
        }),
        sysctls: sysctls.collect_btree(),
        ..LinuxPodSandboxConfig::default()
    }
}

/// Runtimes expect dots as separators. In a name that is separated by slashes, dots and slashes swap places.
pub(crate) fn sysctl_name(name: &str) -> String {
    if name.matches(['.', '/']).next() != Some("/") {
        return name.to_owned();
    }
    name.split('/').map(|part| part.replace('.', "/")).collect::<Vec<_>>().join(".")
}

/// As upstream, the runtime also learns of ports that it need not map: those without a host port, and those of a pod on the
/// host's network.
fn port_mappings(pod: &Pod) -> Vec<PortMapping> {
    let mut mappings = Vec::new();
    for port in all_containers(pod).flat_map(|container| container.ports.iter().flatten()) {
        let protocol = match port.protocol.as_deref() {
            Some("UDP") => Protocol::Udp,
            Some("SCTP") => Protocol::Sctp,
            _ => Protocol::Tcp,
        };
        mappings.push(PortMapping {
            protocol: protocol.into(),
            container_port: port.container_port,
            host_port: port.host_port.unwrap_or(0),
            host_ip: port.host_ip.clone().unwrap_or_default(),
        });
    }
    mappings
}
