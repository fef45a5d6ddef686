//! Warnings about selectors that use deprecated node labels.

use super::collector::{Warnings, visit};
use crate::at::At;

/// Follows upstream's `GetNodeLabelDeprecatedMessage`.
pub(super) fn deprecation(key: &str) -> Option<&'static str> {
    Some(match key {
        "beta.kubernetes.io/arch" => r#"deprecated since v1.14; use "kubernetes.io/arch" instead"#,
        "beta.kubernetes.io/os" => r#"deprecated since v1.14; use "kubernetes.io/os" instead"#,
        "failure-domain.beta.kubernetes.io/region" => {
            r#"deprecated since v1.17; use "topology.kubernetes.io/region" instead"#
        }
        "failure-domain.beta.kubernetes.io/zone" => {
            r#"deprecated since v1.17; use "topology.kubernetes.io/zone" instead"#
        }
        "beta.kubernetes.io/instance-type" => {
            r#"deprecated since v1.17; use "node.kubernetes.io/instance-type" instead"#
        }
        "app.kubernetes.io/created-by" => "deprecated since v1.9",
        "scheduler.alpha.kubernetes.io/preferAvoidPods" => {
            "deprecated since v1.22; use Taints and Tolerations instead"
        }
        "node-role.kubernetes.io/master" => r#"use "node-role.kubernetes.io/control-plane" instead"#,
        _ => return None,
    })
}

/// A field whose value is the key of a label.
pub(super) fn warn_about_key(at: &At, warnings: &mut Warnings) {
    if let Some(message) = deprecation(at.text()) {
        warnings.add_at(at, format_args!("{} is {message}", at.text()));
    }
}

pub(super) fn warn_about_selector(selector: &At, warnings: &mut Warnings) {
    visit(selector, "nodeSelectorTerms.*.matchExpressions.*.key", &mut |at| warn_about_key(at, warnings));
}
