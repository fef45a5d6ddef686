//! Rejects pods with forbidden sysctls. Pure.

use k8s_openapi::api::core::v1::{Pod, Sysctl};

use super::NodeFacts;
use crate::rules::pod::spec;
use crate::rules::podspec::sysctl_name;

/// Namespaced sysctls that cannot affect other pods; upstream's `SafeSysctlAllowlist`.
const SAFE_SYSCTLS: [&str; 14] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_notsent_lowat",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_slow_start_after_idle",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

pub(crate) const SYSCTL_FORBIDDEN: &str = "SysctlForbidden";
pub(crate) const REJECTED: &str = "Pod was rejected: ";

pub(super) fn sysctl_rejection(pod: &Pod, node: &NodeFacts) -> Option<String> {
    let context = spec(pod).security_context.as_ref()?;
    let found = context.sysctls.iter().flatten().find_map(|sysctl| why_forbidden(pod, node, sysctl))?;
    Some(format!("forbidden sysctl: {found}"))
}

fn why_forbidden(pod: &Pod, node: &NodeFacts, sysctl: &Sysctl) -> Option<String> {
    let name = sysctl_name(&sysctl.name);

    if !SAFE_SYSCTLS.contains(&name.as_str())
        && !node.unsafe_sysctls.iter().any(|pattern| matches_pattern(pattern, &name))
    {
        Some(format!("{name:?} not allowlisted"))
    } else if name.starts_with("net.") && spec(pod).host_network == Some(true) {
        Some(format!("{name:?} not allowed with host net enabled"))
    } else if !name.starts_with("net.") && spec(pod).host_ipc == Some(true) {
        Some(format!("{name:?} not allowed with host ipc enabled"))
    } else {
        None
    }
}

/// Patterns are normalised like names, as in upstream's `NewAllowlist`.
fn matches_pattern(pattern: &str, name: &str) -> bool {
    let pattern = sysctl_name(pattern);
    match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => pattern == name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sysctl_of_a_vlan_interface_can_be_allowed() {
        let name = sysctl_name("net/ipv4/conf/eth0.100/rp_filter");
        for pattern in ["net.ipv4.conf.eth0/100.rp_filter", "net/ipv4/conf/*"] {
            assert!(matches_pattern(pattern, &name), "{pattern}");
        }
        for pattern in ["net/ipv4/conf/eth0/rp_filter", "net.ipv4.conf.eth0.100.rp_filter"] {
            assert!(!matches_pattern(pattern, &name), "{pattern}");
        }
    }
}
