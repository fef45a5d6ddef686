//! What a Node says of itself.

use k8s_openapi::api::core::v1::{Node, NodeCondition};

use crate::snapshot::polarity::{Polarity, polarity};

pub const DISK_PRESSURE: &str = "DiskPressure";
/// `skiff cluster` gives its nodes this label.
const LOCAL_CLUSTER_LABEL: &str = "skiff.dev/local-cluster";

pub fn is_of_local_cluster(node: &Node) -> bool {
    node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(LOCAL_CLUSTER_LABEL))
}

pub fn is_cordoned(node: &Node) -> bool {
    node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true))
}

/// The status of a node's `Ready` condition.
pub fn readiness(node: &Node) -> &str {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.find(|condition| condition.type_ == "Ready").map_or("True", |condition| &condition.status)
}

pub fn is_healthy(node: &Node) -> bool {
    problem_conditions(node).next().is_none()
}

pub fn has_disk_pressure(node: &Node) -> bool {
    problem_conditions(node).any(|condition| condition.type_ == DISK_PRESSURE)
}

pub fn problem_conditions(node: &Node) -> impl Iterator<Item = &NodeCondition> {
    let conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.filter(|condition| match condition.type_.as_str() {
        "Ready" => condition.status != "True",
        // k3s sets this on its healthy servers.
        "EtcdIsVoter" => false,
        kind if polarity(kind) == Polarity::Healthy => condition.status == "False",
        // That is the convention of Nodes, also for a type whose name does not say so.
        _ => condition.status == "True",
    })
}
