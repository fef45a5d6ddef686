//! Explains nodes.

use k8s_openapi::api::core::v1::{Node, NodeCondition, Pod};
use pod_rules::node_problems;
use serde_json::Value;

use crate::explanation::cause_kind::CauseKind;
use crate::explanation::culprit::{self, ObjectName};
use crate::explanation::similar::is_similar;
use crate::explanation::{Cause, Diagnosis};
use crate::snapshot::node_state::{
    DISK_PRESSURE, is_cordoned, is_of_local_cluster, problem_conditions, readiness,
};
use crate::snapshot::{ClusterSnapshot, MAX_PARTS, node_named};
use crate::text::Quoted;
use crate::volumes::local_volumes::disk;

pub fn diagnose(snapshot: &ClusterSnapshot, node: &Node) -> Diagnosis {
    let mut causes = problems(snapshot, node);
    causes.extend(shared_address(snapshot, node));
    let state = match (causes.is_empty(), is_cordoned(node)) {
        (true, false) => "is ready",
        (true, true) => "is ready, but cordoned",
        (false, _) => "has a problem",
    };
    (state.into(), causes)
}

/// Machines of Vagrant or VirtualBox all have the same address on their default route.
fn shared_address(snapshot: &ClusterSnapshot, node: &Node) -> Option<Cause> {
    let address = internal_address(node)?;
    // A Node that has stopped reporting may be a replaced machine's.
    let mut others = snapshot
        .nodes
        .iter()
        .filter(|other| other.metadata.name != node.metadata.name && readiness(other) != "Unknown");
    let twin = others.find(|other| internal_address(other) == Some(address))?;

    let cause = text!("Node {} has its address {} too", twin.metadata.name.as_deref()?, address.to_string());
    Some(Cause::new(cause).fix(
        "Start each with --node-ip or --flannel-iface for the network on which the nodes reach each other.",
    ))
}

/// Simulated nodes may all have a loopback address.
fn internal_address(node: &Node) -> Option<std::net::IpAddr> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    let address: std::net::IpAddr =
        addresses.iter().find(|address| address.type_ == "InternalIP")?.address.parse().ok()?;
    if address.is_loopback() { None } else { Some(address) }
}

/// The labels of a nodeSelector that no node has, each with a similar one if there is any.
pub fn missing_labels(snapshot: &ClusterSnapshot, selector: &Value) -> Vec<Cause> {
    let existing: Vec<(&String, &String)> =
        snapshot.nodes.iter().flat_map(|node| node.metadata.labels.iter().flatten()).collect();

    let mut causes = Vec::new();
    for (key, value) in selector.as_object().into_iter().flatten().take(MAX_PARTS) {
        let value = value.as_str().unwrap_or_default();
        let exists = existing.iter().any(|&(own_key, own_value)| own_key == key && own_value == value);
        if !snapshot.has_listed("nodes") || exists {
            continue;
        }

        let mut cause = Cause::new(text!("no node has the label {}={}", key, value));
        let intended = existing.iter().find(|&&(own_key, own_value)| {
            (own_key == key && is_similar(own_value, value))
                || (own_value == value && is_similar(own_key, key))
        });
        if let Some((key, value)) = intended {
            cause.because.push(Cause::new(text!("{}={} was meant", key, value)).guess());
        }
        causes.push(cause);
    }
    causes
}

/// The conditions that say that pods do not start on it.
pub fn start_problems(node: &Node) -> Vec<Cause> {
    let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let is_problem = |condition: &&NodeCondition| {
        condition.type_ == node_problems::PODS_CANNOT_START && condition.status == "True"
    };
    conditions.filter(is_problem).map(|condition| condition_cause(node, condition)).collect()
}

/// The conditions that report a problem, with the volumes that fill its disk.
pub fn problems(snapshot: &ClusterSnapshot, node: &Node) -> Vec<Cause> {
    let mut causes = Vec::new();
    for condition in problem_conditions(node).take(MAX_PARTS) {
        let mut cause = condition_cause(node, condition);
        if condition.type_ == DISK_PRESSURE {
            cause.because = disk::node_causes(snapshot, node);
        }
        // The volumes have their own remedies.
        if !cause.because.is_empty() {
            cause.fix = None;
        }
        causes.push(cause);
    }
    causes
}

pub fn condition_cause(node: &Node, condition: &NodeCondition) -> Cause {
    let message = Quoted::new(condition.message.as_deref().unwrap_or_default());
    // The nodes of a local cluster are no machines that one could log in to.
    let fix = |installed: &'static str, local: &'static str| {
        if is_of_local_cluster(node) { local } else { installed }
    };
    let read_log =
        |installed| fix(installed, "Read the node's log, which `skiff cluster export-logs` copies.");

    let cause = match (condition.type_.as_str(), condition.status.as_str()) {
        ("Ready", "Unknown") => Cause::new(text!("its kubelet has stopped reporting: {}", message)).fix(fix(
            "Check that the machine is on, runs a kubelet and can reach the API server.",
            "Check with `skiff cluster list` that the node runs. `skiff cluster start` starts it.",
        )),
        ("Ready", _) => Cause::new(text!("Ready: {}", message))
            .fix(read_log("Read the kubelet's log. On a Skiff node, run: skiff check-config")),
        (DISK_PRESSURE, _) => {
            Cause::new(text!("DiskPressure: {}", message)).fix("Free disk space on the node.")
        }
        (kind @ ("MemoryPressure" | "PIDPressure" | "NetworkUnavailable"), _) => {
            Cause::new(text!("{}: {}", kind, message))
        }
        (kind @ node_problems::SERVER_PROCESS_PROBLEM, _) => {
            Cause::new(text!("its server reports {}: {}", kind, message)).fix(read_log(
                "The server keeps trying. On the node, read that log and run: skiff check-config",
            ))
        }
        (kind @ node_problems::KUBELET_UNREACHABLE, _) => {
            Cause::new(text!("a server reports {}: {}", kind, message)).fix(read_log(
                "Check that the servers can reach the kubelet's port, and read the agent's log. Its pods keep running.",
            ))
        }
        (kind, _) if node_problems::ALL.contains(&kind) => {
            Cause::new(text!("it reports {}: {}", kind, message))
                .fix(read_log("On the node, read the agent's log and run: skiff check-config"))
        }
        (kind, status) => Cause::new(text!("its condition {} is {}: {}", kind, status, message)),
    };

    // What else a node reports while it is not ready is a part of that.
    let topic = if readiness(node) == "True" { &condition.type_ } else { culprit::READY };
    let name = node.metadata.name.as_deref().unwrap_or_default();
    cause.of_kind(CauseKind::FailingCondition).blame(ObjectName::node(name)).topic(topic)
}

/// Whether the pod's node has stopped reporting, so that its status is no longer known.
pub fn has_lost_node(snapshot: &ClusterSnapshot, pod: &Pod) -> bool {
    node_named(snapshot, pod_rules::status::node_name(pod)).is_some_and(|node| readiness(node) == "Unknown")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_voting_member_of_etcd_is_no_problem() {
        for (kind, expected) in [("EtcdIsVoter", 0), ("KernelDeadlock", 1)] {
            let node = json!({"status": {"conditions": [{"type": kind, "status": "True"}]}});
            let node: Node = serde_json::from_value(node).expect("a Node");
            assert_eq!(problems(&ClusterSnapshot::default(), &node).len(), expected, "{kind}");
        }
    }
}
