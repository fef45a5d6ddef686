//! Finds out which admission webhooks a change would call, without calling them.
//!
//! The copy runs no webhook plugin. Each webhook gets an admission policy with the same rules and selectors, which only warns. So
//! the API server does the matching, and a response's warnings name the webhooks.

use anyhow::{Result, ensure};
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use import::copy::Objects;
use serde_json::{Value, json};

pub const PLUGINS: [&str; 2] = ["MutatingAdmissionWebhook", "ValidatingAdmissionWebhook"];
pub const RESOURCES: [&str; 2] = [
    "mutatingwebhookconfigurations.admissionregistration.k8s.io",
    "validatingwebhookconfigurations.admissionregistration.k8s.io",
];
/// Ends the names of the policies, which are `NUMBER.WEBHOOK` otherwise.
const SUFFIX: &str = ".what-if.skiff.dev";

pub fn replace_with_policies(objects: &mut Objects, trusted: &[String]) -> Result<()> {
    let configurations = Vec::from_iter(RESOURCES.iter().flat_map(|resource| objects.list(resource)));
    for name in trusted.iter().filter(|name| *name != "*") {
        let has_name = |configuration: &Value| {
            meta::name(configuration) == name
                || configuration.array_field("webhooks").iter().any(|one| one["name"] == *name)
        };
        ensure!(
            configurations.iter().any(has_name),
            "--trust-webhook: found no webhook or configuration {name:?}"
        );
    }

    for (number, configuration) in configurations.iter().enumerate() {
        for webhook in untrusted(configuration, trusted) {
            let name = format!("{number}.{}{SUFFIX}", webhook.str_field("name"));
            let binding = json!({"policyName": name, "validationActions": ["Warn"]});
            insert(
                objects,
                "validatingadmissionpolicies",
                "ValidatingAdmissionPolicy",
                &name,
                policy_spec(webhook),
            )?;
            insert(
                objects,
                "validatingadmissionpolicybindings",
                "ValidatingAdmissionPolicyBinding",
                &name,
                binding,
            )?;
        }
    }
    Ok(())
}

/// The webhooks of a configuration that can be called, and that the user has not vouched for.
pub fn untrusted<'a>(configuration: &'a Value, trusted: &[String]) -> Vec<&'a Value> {
    let mut webhooks = Vec::from_iter(configuration.array_field("webhooks"));
    webhooks.retain(|webhook| {
        let names = ["*", meta::name(configuration), webhook.str_field("name")];
        !webhook.array_field("rules").is_empty() && !trusted.iter().any(|name| names.contains(&name.as_str()))
    });
    webhooks
}

/// The webhook whose policy gave this warning.
pub fn named_in(warning: &str) -> Option<&str> {
    let policy = warning.split('\'').nth(1)?.strip_suffix(SUFFIX)?;
    policy.split_once('.').map(|(_, webhook)| webhook)
}

fn policy_spec(webhook: &Value) -> Value {
    json!({
        "failurePolicy": "Fail",
        "matchConditions": webhook.array_field("matchConditions"),
        "matchConstraints": {
            "resourceRules": webhook["rules"],
            "matchPolicy": webhook["matchPolicy"],
            "namespaceSelector": webhook["namespaceSelector"],
            "objectSelector": webhook["objectSelector"],
        },
        "validations": [{"expression": "false"}],
    })
}

fn insert(objects: &mut Objects, plural: &str, kind: &str, name: &str, spec: Value) -> Result<()> {
    let metadata = json!({"name": name, "uid": format!("{plural}:{name}"), "generation": 1});
    let object = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": metadata, "spec": spec});
    objects.insert(&format!("{plural}.admissionregistration.k8s.io"), &object)
}
