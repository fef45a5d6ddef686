//! Matches requests against the rules and selectors of a webhook or policy, including equivalent resources.
//!
//! `conditions` evaluates `matchConditions` afterwards.

use std::sync::Arc;

use api_machinery::meta;
use api_machinery::resource::Resource;
use api_machinery::selector::LabelSelector;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use super::subject::Subject;
use crate::storage::catalog::Catalog;
use crate::storage::watch::Cache;
use crate::types::{Lookup, Operation};

const ADMISSION_GROUP: &str = "admissionregistration.k8s.io";

#[derive(Clone, Debug, PartialEq, Eq)]
struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    resources: Vec<(String, String)>,
    /// Only objects of these names, if there are any.
    names: Vec<String>,
    scope: Scope,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    All,
    Namespaced,
    Cluster,
}

fn string_list(value: &Value, field: &str) -> Vec<String> {
    value.array_field(field).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Whether `patterns` contains `value` or the wildcard.
fn contains_or_wildcard(patterns: &[String], value: &str) -> bool {
    patterns.iter().any(|pattern| pattern == "*" || pattern == value)
}

impl Rule {
    fn of(rule: &Value) -> Rule {
        let resources = string_list(rule, "resources").into_iter().map(|text| match text.split_once('/') {
            Some((resource, subresource)) => (resource.to_owned(), subresource.to_owned()),
            None => (text, String::new()),
        });
        Rule {
            operations: string_list(rule, "operations"),
            groups: string_list(rule, "apiGroups"),
            versions: string_list(rule, "apiVersions"),
            resources: resources.collect(),
            names: string_list(rule, "resourceNames"),
            scope: match rule["scope"].as_str() {
                Some("Namespaced") => Scope::Namespaced,
                Some("Cluster") => Scope::Cluster,
                _ => Scope::All,
            },
        }
    }

    /// Whether the rule matches the request as one for `resource`.
    fn matches(&self, subject: &Subject<'_>, resource: &Resource) -> bool {
        self.matches_scope(subject)
            && contains_or_wildcard(&self.operations, subject.operation().as_str())
            && contains_or_wildcard(&self.groups, &resource.group)
            && contains_or_wildcard(&self.versions, &resource.version)
            && self.matches_resource(subject, resource)
            && (self.names.is_empty() || self.names.iter().any(|name| name == subject.name()))
    }

    fn matches_scope(&self, subject: &Subject<'_>) -> bool {
        // Namespaces are cluster-scoped, although their requests name a namespace.
        let is_namespaced = !subject.namespace().is_empty() && !subject.is_about_namespaces();
        match self.scope {
            Scope::All => true,
            Scope::Namespaced => is_namespaced,
            Scope::Cluster => !is_namespaced,
        }
    }

    fn matches_resource(&self, subject: &Subject<'_>, resource: &Resource) -> bool {
        self.resources.iter().any(|(plural, subresource)| {
            (plural == "*" || *plural == resource.plural)
                && (subresource == "*" || subresource == subject.subresource())
        })
    }
}

/// The match criteria of a webhook, policy or binding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MatchCriteria {
    /// `None` matches every request.
    rules: Option<Vec<Rule>>,
    exclude_rules: Vec<Rule>,
    /// `matchPolicy: Exact`.
    exact: bool,
    namespace_selector: LabelSelector,
    object_selector: LabelSelector,
    /// The error of a stored selector that cannot be parsed. It fails the requests that match otherwise.
    selector_error: Option<String>,
}

impl MatchCriteria {
    pub fn of_webhook(webhook: &Value) -> MatchCriteria {
        MatchCriteria::new(
            Some(webhook.array_field("rules").iter().map(Rule::of).collect()),
            Vec::new(),
            webhook,
        )
    }

    pub fn of_resources(resources: &Value) -> MatchCriteria {
        let rules: Vec<Rule> = resources.array_field("resourceRules").iter().map(Rule::of).collect();
        let exclude_rules = resources.array_field("excludeResourceRules").iter().map(Rule::of).collect();
        MatchCriteria::new((!rules.is_empty()).then_some(rules), exclude_rules, resources)
    }

    fn new(rules: Option<Vec<Rule>>, exclude_rules: Vec<Rule>, object: &Value) -> MatchCriteria {
        let mut selector_error = None;
        let mut selector = |field: &str| match object.get(field) {
            None | Some(Value::Null) => LabelSelector::everything(),
            some => LabelSelector::from_object(some).unwrap_or_else(|error| {
                selector_error = Some(error.to_string());
                LabelSelector::everything()
            }),
        };
        let namespace_selector = selector("namespaceSelector");
        let object_selector = selector("objectSelector");

        let exact = object["matchPolicy"] == "Exact";
        MatchCriteria { rules, exclude_rules, exact, namespace_selector, object_selector, selector_error }
    }

    /// The resource as which a request matches, if the rules and both selectors match.
    pub async fn matching_resource(
        &self,
        cache: &Cache,
        subject: &Subject<'_>,
        object: Option<&Value>,
    ) -> Result<Option<Arc<Resource>>, ApiError> {
        let Some(matched_resource) = self.match_rules(&cache.catalog(), subject) else { return Ok(None) };
        if !self.selects_object(subject, object) || !self.selects_namespace(cache, subject, object).await? {
            return Ok(None);
        }

        match &self.selector_error {
            Some(error) => Err(ApiError::internal(error)),
            None => Ok(Some(matched_resource)),
        }
    }

    /// Whether the rules match a request, whatever its objects are.
    pub fn has_rule_for(&self, catalog: &Catalog, subject: &Subject<'_>) -> bool {
        self.match_rules(catalog, subject).is_some()
    }

    /// The resource as which the rules match a request: the requested one or an equivalent one.
    fn match_rules(&self, catalog: &Catalog, subject: &Subject<'_>) -> Option<Arc<Resource>> {
        if self.first_matching_resource(&self.exclude_rules, catalog, subject).is_some() {
            return None;
        }
        match &self.rules {
            Some(rules) => self.first_matching_resource(rules, catalog, subject),
            None => Some(subject.resource().clone()),
        }
    }

    fn first_matching_resource(
        &self,
        rules: &[Rule],
        catalog: &Catalog,
        subject: &Subject<'_>,
    ) -> Option<Arc<Resource>> {
        let requested = subject.resource();
        if rules.iter().any(|rule| rule.matches(subject, requested)) {
            return Some(requested.clone());
        }
        if self.exact || rules.is_empty() {
            return None;
        }

        let equivalents = subject.equivalent_resources(catalog);
        rules.iter().find_map(|rule| equivalents.iter().find(|other| rule.matches(subject, other))).cloned()
    }

    /// Whether the object, as it was or as it would be, is selected.
    fn selects_object(&self, subject: &Subject<'_>, object: Option<&Value>) -> bool {
        if self.object_selector.is_empty() {
            return true;
        }
        // The options of an exec or a proxy request cannot have labels, so not even `DoesNotExist` selects them.
        if subject.operation() == Operation::Connect {
            return false;
        }

        object
            .into_iter()
            .chain(subject.old())
            .any(|object| self.object_selector.matches(subject.labels(object)))
    }

    async fn selects_namespace(
        &self,
        cache: &Cache,
        subject: &Subject<'_>,
        object: Option<&Value>,
    ) -> Result<bool, ApiError> {
        let name = subject.namespace();
        if self.namespace_selector.is_empty() || (name.is_empty() && !subject.is_about_namespaces()) {
            return Ok(true);
        }
        if carries_namespace_labels(subject)
            && let Some(namespace) = object
        {
            return Ok(self.namespace_selector.matches(meta::labels(namespace)));
        }

        let namespace = cache.get("", "namespaces", "", name).await?;
        let namespace = namespace.ok_or_else(|| ApiError::not_found("", "namespaces", name))?;
        Ok(self.namespace_selector.matches(meta::labels(&namespace)))
    }
}

/// Webhook configurations and policies are exempt from webhooks, or a broken one could not be fixed. So are reviews, or it
/// would lock everybody out of kubelets and aggregated API servers.
pub fn is_exempt_from_webhooks(resource: &Resource) -> bool {
    resource.group == ADMISSION_GROUP || is_exempt_from_policies(resource)
}

/// Policies apply neither to themselves nor to reviews. They do apply to webhook configurations, which they can protect.
pub fn is_exempt_from_policies(resource: &Resource) -> bool {
    match &*resource.group {
        ADMISSION_GROUP => !resource.plural.ends_with("webhookconfigurations"),
        "authentication.k8s.io" | "authorization.k8s.io" => resource.defined.is_none(),
        _ => false,
    }
}

/// Whether the request writes a Namespace. Its new labels are not stored yet, so they come from the request, as in
/// upstream's `GetNamespaceLabels`.
fn carries_namespace_labels(subject: &Subject<'_>) -> bool {
    subject.is_about_namespaces()
        && subject.subresource().is_empty()
        && matches!(subject.operation(), Operation::Create | Operation::Update)
}
