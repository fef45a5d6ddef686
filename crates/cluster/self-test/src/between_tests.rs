//! Failures that show without a test, and are cheap enough to look for every few seconds.

use pod_rules::node_problems::{PACKET_RULES_PROBLEM, POD_NETWORK_PROBLEM};

use crate::node::TestedNode;
use crate::report::Check;

pub fn failures(node: &TestedNode) -> Vec<Check> {
    let mut checks = write_failures(node);
    if node.is_enabled && node.pod_mtu.is_some() {
        checks.extend(disabled_forwarding(node));
    }
    checks
}

/// `sysctl --system` does this on hardened machines. A test would not see it, since each new sandbox turns forwarding on.
fn disabled_forwarding(node: &TestedNode) -> Vec<Check> {
    let mut checks = Vec::new();
    for cidr in &node.settings.pod_cidrs {
        let name = if cidr.is_v4() { "net.ipv4.ip_forward" } else { "net.ipv6.conf.all.forwarding" };
        let value = offload::fs::read_to_string(format!("/proc/sys/{}", name.replace('.', "/")));
        if value.is_ok_and(|value| value.trim() == "0") {
            let message = format!("{name} was turned off, so pods reach neither Services nor other networks");
            let remedy = format!(
                "Run `sysctl -w {name}=1`, and remove the setting from /etc/sysctl.conf and /etc/sysctl.d."
            );
            checks.push(Check::failed(POD_NETWORK_PROBLEM, &message, &[], &remedy));
        }
    }
    checks
}

fn write_failures(node: &TestedNode) -> Vec<Check> {
    let errors = [
        ("Services", node.proxy.last_error()),
        ("NetworkPolicies", node.policy.as_ref().and_then(|policy| policy.last_error())),
    ];

    let mut checks = Vec::new();
    for (feature, error) in errors {
        let Some(error) = error else { continue };
        let reason = error.lines().next().unwrap_or_default();
        let message = format!("the rules for {feature} are no longer updated: {reason}");
        let remedy = "The agent keeps trying, and its log has the whole error.";
        checks.push(Check::failed(PACKET_RULES_PROBLEM, &message, &[], remedy));
    }
    checks
}
