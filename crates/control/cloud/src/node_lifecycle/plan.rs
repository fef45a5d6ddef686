//! Decides what to do with a Node, given the state of its instance. Pure.

use k8s_openapi::api::core::v1::Node;
use pod_rules::node_status::is_ready;
use serde_json::{Value, json};

use crate::node::plan::{SHUTDOWN_TAINT, has_taint, is_uninitialized, taints};
use crate::provider::InstanceState;

/// The change to make to a Node.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Action {
    Nothing,
    Recheck,
    Delete,
    /// A merge patch that adds or removes the taint.
    Taint(Value),
}

/// Whether to check the node's instance. As in upstream's `MonitorNodes`, a Ready node costs no request to the cloud.
/// Uninitialized nodes are skipped too.
pub(super) fn needs_check(node: &Node) -> bool {
    !is_ready(node) && !is_uninitialized(node) && node.metadata.deletion_timestamp.is_none()
}

/// Decides the action. `instance` is `None` if it was not queried.
/// `was_missing` says that the previous check also found the instance missing.
pub(super) fn plan(node: &Node, instance: Option<InstanceState>, was_missing: bool) -> Action {
    let tainted = has_taint(node, SHUTDOWN_TAINT);
    match instance {
        Some(InstanceState::Gone) if was_missing => Action::Delete,
        Some(InstanceState::Gone) => Action::Recheck,
        Some(InstanceState::Off) if !tainted => {
            let mut all: Vec<Value> = taints(node).iter().map(|taint| json!(taint)).collect();
            all.push(json!({"key": SHUTDOWN_TAINT, "effect": "NoSchedule"}));
            patch_taints(node, &all)
        }
        None | Some(InstanceState::On) if tainted => {
            let kept = taints(node).iter().filter(|taint| taint.key != SHUTDOWN_TAINT);
            patch_taints(node, &kept.map(|taint| json!(taint)).collect::<Vec<_>>())
        }
        None => Action::Nothing,
        Some(InstanceState::On | InstanceState::Off) => Action::Recheck,
    }
}

/// The patch replaces the taints, so it is conditional on the resourceVersion.
fn patch_taints(node: &Node, taints: &[Value]) -> Action {
    Action::Taint(json!({
        "metadata": {"resourceVersion": node.metadata.resource_version}, "spec": {"taints": taints},
    }))
}
