//! Warnings about Nodes, ResourceQuotas, ResourceSlices, RuntimeClasses and ServiceAccounts.

use api_machinery::meta;
use api_machinery::quantity::Quantity;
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

/// Warns of a new quota that allows more requests than limits.
pub(super) fn quota(quota: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    if old.is_some() {
        return warnings;
    }

    let hard = |name: &str| Quantity::from_json(&quota["spec"]["hard"][name]);
    for resource in ["cpu", "memory", "storage", "ephemeral-storage"] {
        let mut name = format!("requests.{resource}");
        if hard(&name).is_none() && matches!(resource, "cpu" | "memory") {
            name = resource.to_owned();
        }

        if let Some(request) = hard(&name)
            && let Some(limit) = hard(&format!("limits.{resource}"))
            && request > limit
        {
            warnings.push(format!(
                "ResourceQuota {name} ({request}) should be less than limits.{resource} ({limit})"
            ));
        }
    }
    warnings
}

pub(super) fn resource_slice(slice: &Value, _: Option<&Value>) -> Vec<String> {
    let driver = crate::fill::text(&slice["spec"], "driver");
    if !driver.contains(char::is_uppercase) {
        return Vec::new();
    }
    vec![format!("spec.driver: driver names should be lowercase; {driver:?} contains uppercase characters")]
}
