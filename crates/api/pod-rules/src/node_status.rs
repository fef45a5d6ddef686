//! What a Node's status says about it.

use k8s_openapi::api::core::v1::Node;

/// Whether its condition `Ready` is true.
pub fn is_ready(node: &Node) -> bool {
    let Some(status) = &node.status else { return false };
    status
        .conditions
        .iter()
        .flatten()
        .any(|condition| condition.type_ == "Ready" && condition.status == "True")
}
