//! Plans the requests by which nodes check that they can enforce sizes; see `pod_rules::size_enforcement`. Pure.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Node;
use pod_rules::size_enforcement::{self, DirectoryCheck, Enforcement, MAX_CHECKS};
use serde_json::{Map, Value};

/// Whether a volume with an enforced size can be provisioned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Possible,
    Impossible(String),
    /// The node has yet to check.
    Unknown,
}

pub(super) fn verdict(node: &Node, directory: &str) -> Verdict {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    match DirectoryCheck::of(node, directory).and_then(|check| check.result) {
        Some(Enforcement::Possible) => Verdict::Possible,
        Some(Enforcement::Impossible(reason)) => {
            Verdict::Impossible(format!("node {name} cannot enforce sizes in {directory}: {reason}"))
        }
        None => Verdict::Unknown,
    }
}

/// The patch of a node's annotations that leaves it with checks of the `wanted` directories only. Beyond the limit, PVCs wait
/// until those in other directories are provisioned or deleted.
pub(super) fn annotation_changes(node: &Node, wanted: &BTreeSet<String>) -> Map<String, Value> {
    let mut changes: Map<String, Value> =
        size_enforcement::keys(node).map(|key| (key.to_owned(), Value::Null)).collect();
    for directory in wanted.iter().take(MAX_CHECKS) {
        let key = size_enforcement::key(directory);
        match DirectoryCheck::of(node, directory) {
            Some(_) => changes.remove(&key),
            None => changes.insert(key, DirectoryCheck::request(directory).encode().into()),
        };
    }
    changes
}
