//! Translates a pod's spec into CRI configuration. Pure: ConfigMaps, IP addresses and the node's resolver are passed
//! in.

mod capabilities;
mod container;
mod dns;
mod downward;
mod env;
mod env_file;
mod expand;
mod groups;
mod hosts;
pub(crate) mod huge_pages;
mod resources;
mod sandbox;
mod security;
pub(crate) mod stop_signal;
mod swap;
#[cfg(test)]
mod tests;

use k8s_openapi::api::core::v1::{Container, Pod};

use crate::rules::pod::{name, namespace, uid};

pub(crate) use self::dns::{Resolver, dns_warnings, sandbox_dns, wants_cluster_dns};
pub(crate) use capabilities::verify_dropped_capabilities;
pub(crate) use container::{
    CRITICAL_ANNOTATION, ContainerParts, POD_RESOURCES_ANNOTATION, RESOURCES_ANNOTATION, ROUND_ANNOTATION,
    SIDECAR_ANNOTATION, add_recorded_container, container_config, record_round,
};
pub(crate) use downward::{Downward, field_ref_value, resource_field};
pub(crate) use env::{EnvFiles, EnvSources, environment};
pub(crate) use expand::{SizeBudget, expand, expand_all};
pub use groups::PodCgroupNames;
pub(crate) use hosts::hosts_file;
pub(crate) use resources::{
    NodeResources, OomScope, container_limit, container_resources, cpu_shares, overhead_resources, peak_sum,
    pod_limits, qos_class, quantity, sandbox_resources, total_limit, with_cfs_period,
};
pub(crate) use sandbox::{check_hostname_length, sandbox_config, sysctl_name};
pub(crate) use security::{app_armor_profile, selinux_options};
pub(crate) use security::{security_context, verify_run_as_non_root};
pub(crate) use swap::SwapLimit;

/// A part of the spec that cannot be satisfied. Becomes `CreateContainerConfigError` and is retried.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ConfigError(pub String);

impl ConfigError {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self(message.into())
    }

    pub(crate) fn caused_by(error: impl std::fmt::Display) -> Self {
        Self(error.to_string())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClusterFacts {
    pub domain: String,
    pub dns_servers: Vec<String>,
    pub groups: PodCgroupNames,
    /// `seccompDefault`
    pub seccomp_default: bool,
    /// Whether an OOM kill takes all processes of a container, which needs cgroup v2.
    pub oom_group: bool,
}

impl ClusterFacts {
    pub(crate) fn oom_scope(&self) -> OomScope {
        if self.oom_group { OomScope::Container } else { OomScope::Process }
    }
}

/// A hash of the fields whose change restarts a container.
pub(crate) fn container_hash(container: &Container) -> String {
    let image = container.image.as_deref().unwrap_or_default();
    format!("{:08x}", crc32fast::hash(format!("{}\n{image}", container.name).as_bytes()))
}

/// The name of a pod's log directory, which log collectors parse. Upstream cannot run a pod for which it exceeds the
/// file name limit; here the pod's name is truncated.
pub(crate) fn log_directory_name(pod: &Pod) -> String {
    const MAX_FILE_NAME: usize = 255;
    let namespace = namespace(pod);
    let uid = uid(pod);
    let max_name = MAX_FILE_NAME.saturating_sub(namespace.len() + uid.len() + 2);
    let name = name(pod);
    format!("{namespace}_{}_{uid}", name.get(..max_name).unwrap_or(name))
}
