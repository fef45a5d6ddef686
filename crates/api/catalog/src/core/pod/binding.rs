//! Bindings: a pod's assignment to a node.

use api_machinery::field::Errors;
use serde_json::Value;

use crate::at::At;

/// Follows upstream's `ValidatePodBinding`.
pub(crate) fn validate(binding: &Value, errors: &mut Errors) {
    let root = At::root(binding);
    let target = root.get("target");
    let kind = target.get("kind");
    if !matches!(kind.text(), "" | "Node") {
        kind.not_supported(errors, &["Node", "<empty>"]);
    }
    target.get("name").must_be_set(errors);
}
