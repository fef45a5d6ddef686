//! The audit policy: its file, its validation, and the rule that applies to a request. Pure.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use api_machinery::decode::yaml;
use api_machinery::field::{Errors, Path};
use api_machinery::names::is_dns1123_subdomain;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

/// The version of policies and events.
pub(crate) const API_VERSION: &str = "audit.k8s.io/v1";

const POLICY_FIELDS: [&str; 6] =
    ["apiVersion", "kind", "metadata", "rules", "omitStages", "omitManagedFields"];
/// The fields that narrow a rule.
const MATCHERS: [&str; 7] =
    ["users", "userGroups", "verbs", "resources", "resourceNames", "namespaces", "nonResourceURLs"];

/// How much of a request is recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub enum Level {
    /// Nothing.
    #[default]
    None,
    /// The user, the verb, the resource and the outcome.
    Metadata,
    /// Also the request's object.
    Request,
    /// Also the response's object.
    RequestResponse,
}

impl Level {
    pub(crate) fn as_str(self) -> &'static str {
        ["None", "Metadata", "Request", "RequestResponse"][self as usize]
    }
}

/// The point in a request's life at which an event is generated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum Stage {
    #[default]
    RequestReceived,
    ResponseStarted,
    ResponseComplete,
    Panic,
}

/// The attributes of a request that rules match, besides its user.
#[derive(Clone, Copy, Debug, Default)]
pub struct Attributes<'a> {
    /// The API verb, or the HTTP method in lower case.
    pub verb: &'a str,
    /// The path, without the query.
    pub path: &'a str,
    /// Empty for the core group.
    pub api_group: &'a str,
    /// Such as `v1`.
    pub api_version: &'a str,
    /// The plural name; empty for a non-resource URL.
    pub resource: &'a str,
    /// Such as `status`, or empty.
    pub subresource: &'a str,
    /// Empty at the cluster scope.
    pub namespace: &'a str,
    /// Empty for a collection.
    pub name: &'a str,
}

/// The policy's decision for one request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Selection {
    pub(crate) level: Level,
    pub(crate) omit_managed_fields: bool,
    /// One bit for each stage.
    omitted_stages: u8,
}

impl Selection {
    /// Whether the request has an event at `stage`.
    pub(crate) fn includes(self, stage: Stage) -> bool {
        self.level != Level::None && self.omitted_stages & (1 << stage as u8) == 0
    }
}

/// A valid `audit.k8s.io/v1` Policy.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Policy {
    /// The unknown keys at the top of the file.
    #[serde(skip)]
    pub(crate) skipped_keys: Vec<String>,
    api_version: String,
    kind: String,
    rules: Vec<Rule>,
    pub(crate) omit_stages: Vec<Stage>,
    omit_managed_fields: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    level: Option<Level>,
    users: Vec<String>,
    user_groups: Vec<String>,
    verbs: Vec<String>,
    resources: Vec<GroupResources>,
    namespaces: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct GroupResources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

impl Policy {
    /// Reads YAML or JSON. Unlike upstream it rejects unknown fields in a rule, since a misspelled matcher makes it match more.
    pub fn parse(bytes: &[u8]) -> Result<Policy> {
        let text = yaml::text(bytes)?;
        let mut policy: Policy = yaml::from_str(&text)?;
        policy.skipped_keys = find_stray_keys(&text)?;

        let version = policy.api_version.as_str();
        let kind = policy.kind.as_str();
        if version != API_VERSION || kind != "Policy" {
            bail!("expected apiVersion {API_VERSION} and kind Policy, found {version:?} and {kind:?}");
        }
        if policy.rules.is_empty() {
            bail!("loaded illegal policy with 0 rules");
        }

        let rules = Path::new("rules");
        let mut errors = Errors::new();
        for (index, rule) in policy.rules.iter().enumerate() {
            rule.validate(&rules.index(index), &mut errors);
        }
        let Some(error) = errors.iter().next() else { return Ok(policy) };

        // A missing field has no line, but its rule has.
        let rule = error.field.split('.').next().unwrap_or_default();
        let line = yaml::line_of(&text, &error.field).or_else(|| yaml::line_of(&text, rule));
        match line {
            Some(line) => bail!("line {line}: {error}"),
            None => bail!("{error}"),
        }
    }

    /// Applies the first rule that matches. Without one, nothing is recorded.
    pub(crate) fn select(&self, user: &str, groups: &[String], request: &Attributes<'_>) -> Selection {
        let Some(rule) = self.rules.iter().find(|rule| rule.matches(user, groups, request)) else {
            return Selection::default();
        };

        let omitted = self.omit_stages.iter().chain(&rule.omit_stages);
        Selection {
            level: rule.level.unwrap_or_default(),
            omit_managed_fields: rule.omit_managed_fields.unwrap_or(self.omit_managed_fields),
            omitted_stages: omitted.fold(0, |bits, stage| bits | (1 << *stage as u8)),
        }
    }
}

/// The unknown keys at the top of a policy. A matcher there has lost its indentation, and its rule would match more.
fn find_stray_keys(text: &str) -> Result<Vec<String>> {
    let keys: BTreeMap<String, IgnoredAny> = yaml::from_str(text)?;
    let mut stray = Vec::new();
    for key in keys.into_keys().filter(|key| !POLICY_FIELDS.contains(&key.as_str())) {
        if MATCHERS.contains(&key.as_str()) {
            let line = yaml::line_of(text, &key).unwrap_or(1);
            bail!("line {line}: {key}: belongs to a rule, which would match more without it; indent it");
        }
        stray.push(key);
    }
    Ok(stray)
}

/// An empty list matches everything.
fn allows(list: &[String], value: &str) -> bool {
    list.is_empty() || list.iter().any(|listed| listed == value)
}

impl Rule {
    fn is_for_resources(&self) -> bool {
        !self.resources.is_empty() || !self.namespaces.is_empty()
    }

    /// The checks and messages of upstream's `validatePolicyRule`.
    fn validate(&self, path: &Path<'_>, errors: &mut Errors) {
        if self.level.is_none() {
            errors.required(&path.child("level"), "");
        }

        let urls = path.child("nonResourceURLs");
        for (index, url) in self.non_resource_urls.iter().enumerate().filter(|(_, url)| *url != "*") {
            if !url.starts_with('/') {
                let detail = "non-resource URL rules must begin with a '/' character";
                errors.invalid(&urls.index(index), url.as_str(), detail);
            }
            if url.strip_suffix('*').unwrap_or(url).contains('*') {
                let detail = "non-resource URL wildcards '*' must be the final character of the rule";
                errors.invalid(&urls.index(index), url.as_str(), detail);
            }
        }

        let resources = path.child("resources");
        for (index, entry) in self.resources.iter().enumerate() {
            let path = resources.index(index);
            let problems = is_dns1123_subdomain(&entry.group);
            if !["", "*"].contains(&entry.group.as_str()) && !problems.is_empty() {
                errors.invalid(&path.child("group"), entry.group.as_str(), problems.join(","));
            }
            if !entry.resource_names.is_empty() && entry.resources.is_empty() {
                let detail = "using resourceNames requires at least one resource";
                errors.invalid(&path.child("resourceNames"), entry.resource_names.clone(), detail);
            }
        }

        if !self.non_resource_urls.is_empty() && self.is_for_resources() {
            let detail = "rules cannot apply to both regular resources and non-resource URLs";
            errors.invalid(&urls, self.non_resource_urls.clone(), detail);
        }
    }

    fn matches(&self, user: &str, groups: &[String], request: &Attributes<'_>) -> bool {
        let is_member =
            self.user_groups.is_empty() || groups.iter().any(|group| self.user_groups.contains(group));
        if !is_member || !allows(&self.users, user) || !allows(&self.verbs, request.verb) {
            return false;
        }

        if self.is_for_resources() {
            return !request.resource.is_empty()
                && allows(&self.namespaces, request.namespace)
                && (self.resources.is_empty() || self.resources.iter().any(|entry| entry.matches(request)));
        }

        self.non_resource_urls.is_empty()
            || (request.resource.is_empty()
                && self.non_resource_urls.iter().any(|url| matches_path(url, request.path)))
    }
}

impl GroupResources {
    fn matches(&self, request: &Attributes<'_>) -> bool {
        (self.group == "*" || self.group == request.api_group)
            && allows(&self.resource_names, request.name)
            && (self.resources.is_empty()
                || self.resources.iter().any(|pattern| matches_resource(pattern, request)))
    }
}

fn matches_path(pattern: &str, path: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => path.starts_with(prefix),
        None => path == pattern,
    }
}

fn matches_resource(pattern: &str, request: &Attributes<'_>) -> bool {
    match pattern.split_once('/') {
        None => pattern == "*" || (pattern == request.resource && request.subresource.is_empty()),
        // As in upstream's `ruleMatchesResource`, `pods/*` includes pods themselves.
        Some((resource, "*")) => resource == request.resource,
        Some((resource, subresource)) => {
            (resource == "*" || resource == request.resource)
                && !subresource.is_empty()
                && subresource == request.subresource
        }
    }
}
