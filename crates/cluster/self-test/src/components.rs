//! What the node's own processes and components keep failing at.

use std::io;

use host::network::ip_family::IpFamily;
use pod_rules::node_problems::{PACKET_RULES_PROBLEM, POD_NETWORK_PROBLEM, PROCESS_PROBLEM};

use crate::findings::Finding;
use crate::node::TestedNode;
use crate::remedies;

const KEEPS_TRYING: &str = "The agent keeps trying, and its log has the whole error.";

pub fn failing_processes(node: &TestedNode) -> Vec<Finding> {
    let finding =
        |message: &String| Finding::new(PROCESS_PROBLEM, "ProcessKeepsFailing", message, KEEPS_TRYING);
    node.failing_processes.borrow().values().map(finding).collect()
}

pub fn failed_writes(node: &TestedNode) -> Vec<Finding> {
    let errors = [
        ("Services", node.proxy.last_error()),
        ("NetworkPolicies", node.policy.as_ref().and_then(|policy| policy.last_error())),
    ];

    let mut findings = Vec::new();
    for (feature, error) in errors {
        let Some(error) = error else { continue };
        let cause = error.lines().next().unwrap_or_default();
        let message = format!("the rules for {feature} are no longer updated: {cause}");
        findings.push(Finding::new(PACKET_RULES_PROBLEM, "RulesNotUpdated", &message, KEEPS_TRYING));
    }
    findings
}

/// What the agent should have repaired in the kernel, and has not.
pub fn failed_repairs(node: &TestedNode) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(error) = node.kubelet.bridge_failure.borrow().as_ref() {
        let message = format!("the bridge {} cannot be repaired: {error}", host_setup::cni_config::BRIDGE);
        findings.push(Finding::new(POD_NETWORK_PROBLEM, "BridgeNotRepaired", &message, KEEPS_TRYING));
    }
    if node.pod_mtu.is_none() {
        return findings;
    }

    for cidr in &node.settings.pod_cidrs {
        let family = if cidr.is_v4() { IpFamily::V4 } else { IpFamily::V6 };
        let path = host::network::forwarding::sysctl_name(family);
        let name = path.replace('/', ".");
        // `host::system::tunables::sysctl` drops the error's number, from which the remedy follows.
        match offload::fs::read_to_string(format!("/proc/sys/{path}")) {
            Ok(value) if value.trim() == "0" => {}
            Ok(_) => continue,
            Err(error) => {
                findings.push(failed_read(&name, &error));
                continue;
            }
        }

        let message = format!("{name} is off and cannot be restored, so pods do not reach Services");
        let remedy = format!("Run `sysctl -w {name}=1`, and stop the program that turns it off.");
        findings.push(Finding::new(POD_NETWORK_PROBLEM, "SysctlNotRestored", &message, &remedy));
    }
    findings
}

/// What cannot be read has no value, so it is neither right nor wrong. The agent has a problem all the same.
pub fn failed_read(what: &str, error: &io::Error) -> Finding {
    let remedy =
        if error.kind() == io::ErrorKind::NotFound { remedies::UNKNOWN } else { remedies::for_error(error) };
    Finding::new(PROCESS_PROBLEM, "StateNotRead", &format!("the agent cannot read {what}: {error}"), remedy)
}
