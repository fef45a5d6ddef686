//! Warnings about admission webhook configurations.

use api_machinery::value_ext::ValueExt;
use serde_json::Value;

/// The reviews, by group and resource. Webhooks are not called for them, so that a broken one cannot stop authorization.
const EXCLUDED_RESOURCES: [(&str, &str); 6] = [
    ("authentication.k8s.io", "selfsubjectreviews"),
    ("authentication.k8s.io", "tokenreviews"),
    ("authorization.k8s.io", "localsubjectaccessreviews"),
    ("authorization.k8s.io", "selfsubjectaccessreviews"),
    ("authorization.k8s.io", "selfsubjectrulesreviews"),
    ("authorization.k8s.io", "subjectaccessreviews"),
];

/// Warns about rules that name an excluded resource explicitly, rather than through a wildcard.
pub(super) fn configuration(new: &Value, _old: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    for (webhook_index, webhook) in new.array_field("webhooks").iter().enumerate() {
        for (rule_index, rule) in webhook.array_field("rules").iter().enumerate() {
            let rule_lists =
                |field: &str, name: &str| rule.array_field(field).iter().any(|entry| entry == name);
            for (group, resource) in EXCLUDED_RESOURCES {
                if rule_lists("apiGroups", group) && rule_lists("resources", resource) {
                    warnings.push(format!(
                        "webhooks[{webhook_index}].rules[{rule_index}]: {resource}.{group} is excluded from admission \
                         webhooks; this rule will have no effect"
                    ));
                }
            }
        }
    }
    warnings
}
