//! Warnings about Nodes, RuntimeClasses and ServiceAccounts.

use api_machinery::meta;
use serde_json::Value;

use super::collector::{Warnings, visit};
use super::{ip, node_labels};

pub(super) fn node(node: &Value, _: Option<&Value>) -> Vec<String> {
    Warnings::collect(node, |root, warnings| {
        let spec = root.get("spec");
        warnings.add_if_set(&spec.get("configSource"), "the feature is removed");
        if !spec.get("externalID").is_empty() {
            warnings.add("spec.externalID: this field is deprecated, and is unused by Kubernetes");
        }
        visit(&spec, "podCIDRs.*", &mut |at| ip::cidr(at, warnings));
    })
}

/// Follows upstream's `GetWarningsForRuntimeClass`.
pub(super) fn runtime_class(class: &Value, _: Option<&Value>) -> Vec<String> {
    Warnings::collect(class, |root, warnings| {
        visit(root, "scheduling.nodeSelector", &mut |selector| {
            for message in selector.entries().filter_map(|(key, _)| node_labels::deprecation(key)) {
                warnings.add_at(selector, message);
            }
        });
    })
}

pub(super) fn service_account(new: &Value, old: Option<&Value>) -> Vec<String> {
    const KEY: &str = "kubernetes.io/enforce-mountable-secrets";
    const ADVICE: &str =
        "deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets";

    if old.is_some_and(|old| meta::annotation(old, KEY).is_some()) {
        return Vec::new();
    }
    Warnings::collect(new, |root, warnings| {
        warnings.add_if_set(&root.get("metadata").get("annotations").key(KEY), ADVICE)
    })
}
