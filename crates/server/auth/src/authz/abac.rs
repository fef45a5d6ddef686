//! The ABAC authorizer: a file with one JSON policy on each line, read once.

use anyhow::{Context as _, Result, anyhow, bail};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Attributes;
use crate::user::AUTHENTICATED;

const VERSION: &str = "abac.authorization.kubernetes.io/v1beta1";

/// The policies of a file.
pub struct AbacPolicy {
    policies: Vec<Policy>,
}

/// Unknown fields are errors, since a misspelled `readonly` would grant writes.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Policy {
    user: String,
    group: String,
    readonly: bool,
    api_group: String,
    resource: String,
    namespace: String,
    non_resource_path: String,
}

impl AbacPolicy {
    /// Parses a policy file. The error names the line.
    pub fn parse(text: &str) -> Result<AbacPolicy> {
        let mut policies = Vec::new();
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            if !line.is_empty() && !line.starts_with('#') {
                policies.push(Policy::parse(line).with_context(|| format!("line {number}"))?);
            }
        }
        Ok(AbacPolicy { policies })
    }

    /// Whether a policy allows the request.
    pub fn allows(&self, request: &Attributes<'_>) -> bool {
        let is_read = matches!(request.verb, "get" | "list" | "watch");
        self.policies.iter().any(|policy| {
            policy.covers_target(request)
                && (is_read || !policy.readonly)
                && policy.applies_to(request.user, request.groups)
        })
    }

    /// What a user may do in a namespace, as RBAC rules.
    pub fn rules(&self, user: &str, groups: &[String], namespace: &str) -> Vec<Value> {
        let mut rules = Vec::new();
        for policy in &self.policies {
            if !policy.applies_to(user, groups) || !covers(&policy.namespace, namespace) {
                continue;
            }

            let verbs: &[&str] = if policy.readonly { &["get", "list", "watch"] } else { &["*"] };
            if !policy.resource.is_empty() {
                rules.push(
                    json!({"verbs": verbs, "apiGroups": [policy.api_group], "resources": [policy.resource]}),
                );
            }
            if !policy.non_resource_path.is_empty() {
                rules.push(json!({"verbs": verbs, "nonResourceURLs": [policy.non_resource_path]}));
            }
        }
        rules
    }
}

fn covers(pattern: &str, value: &str) -> bool {
    pattern == "*" || pattern == value
}

impl Policy {
    fn parse(line: &str) -> Result<Policy> {
        let object: Value = serde_json::from_str(line)
            .map_err(|error| anyhow!("invalid JSON at column {}", error.column()))?;
        if object["apiVersion"] != VERSION || object["kind"] != "Policy" {
            bail!("expected apiVersion {VERSION} and kind Policy; unversioned policies are not supported");
        }

        let mut policy = Policy::deserialize(&object["spec"]).context("spec")?;
        // As in upstream's `Convert_v1beta1_Policy_To_abac_Policy`, a wildcard does not include anonymous users.
        if policy.user == "*" || policy.group == "*" {
            policy.user = String::new();
            policy.group = AUTHENTICATED.to_owned();
        }
        Ok(policy)
    }

    /// Whether the policy is for the request's resource or non-resource path.
    fn covers_target(&self, request: &Attributes<'_>) -> bool {
        let Some(path) = request.path else {
            return covers(&self.namespace, request.namespace)
                && covers(&self.resource, request.resource)
                && covers(&self.api_group, request.group);
        };

        let pattern = &self.non_resource_path;
        pattern == path || (pattern.ends_with('*') && path.starts_with(pattern.trim_end_matches('*')))
    }

    fn applies_to(&self, user: &str, groups: &[String]) -> bool {
        !(self.user.is_empty() && self.group.is_empty())
            && (self.user.is_empty() || self.user == user)
            && (self.group.is_empty() || groups.contains(&self.group))
    }
}
