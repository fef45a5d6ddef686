//! Matches requests against the rules and selectors of a webhook or policy, including equivalent resources.
//!
//! `conditions` evaluates `matchConditions` afterwards.

use std::sync::Arc;

use api_machinery::meta;
use api_machinery::resource::Resource;
use api_machinery::selector::{LabelSelector, SelectorError};
use api_machinery::status::ApiError;
use serde_json::Value;

use super::subject::Subject;
use crate::catalog::Catalog;
use crate::references::items;
use crate::types::{Lookup, Operation};
use crate::watch::Cache;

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

fn texts(value: &Value, field: &str) -> Vec<String> {
    items(value, field).filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Whether `words` contains `word` or the wildcard.
fn names(words: &[String], word: &str) -> bool {
    words.iter().any(|one| one == "*" || one == word)
}

impl Rule {
    fn of(rule: &Value) -> Rule {
        let resources = texts(rule, "resources").into_iter().map(|text| match text.split_once('/') {
            Some((resource, subresource)) => (resource.to_owned(), subresource.to_owned()),
            None => (text, String::new()),
        });
        Rule {
            operations: texts(rule, "operations"),
            groups: texts(rule, "apiGroups"),
            versions: texts(rule, "apiVersions"),
            resources: resources.collect(),
            names: texts(rule, "resourceNames"),
            scope: match rule["scope"].as_str() {
                Some("Namespaced") => Scope::Namespaced,
                Some("Cluster") => Scope::Cluster,
                _ => Scope::All,
            },
        }
    }

    /// Whether the rule matches the request as one for `resource`.
    fn matches(&self, subject: &Subject<'_>, resource: &Resource) -> bool {
        // Namespaces are in no namespace, although their requests name one.
        let inside = !subject.namespace().is_empty() && !subject.is_about_namespaces();
        let scope = match self.scope {
            Scope::All => true,
            Scope::Namespaced => inside,
            Scope::Cluster => !inside,
        };
        let resources = || {
            self.resources.iter().any(|(plural, subresource)| {
                (plural == "*" || *plural == resource.plural)
                    && (subresource == "*" || subresource == subject.subresource())
            })
        };
        scope
            && names(&self.operations, subject.operation().as_str())
            && names(&self.groups, &resource.group)
            && names(&self.versions, &resource.version)
            && resources()
            && (self.names.is_empty() || self.names.iter().any(|name| name == subject.name()))
    }
}

/// The match criteria of a webhook, policy or binding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MatchCriteria {
    /// Without rules it is about everything.
    rules: Option<Vec<Rule>>,
    exceptions: Vec<Rule>,
    /// `matchPolicy: Exact`.
    exact: bool,
    namespaces: LabelSelector,
    objects: LabelSelector,
}

impl MatchCriteria {
    pub fn of(webhook: &Value) -> Result<MatchCriteria, SelectorError> {
        MatchCriteria::with(Some(items(webhook, "rules").map(Rule::of).collect()), Vec::new(), webhook)
    }

    pub fn of_resources(resources: &Value) -> Result<MatchCriteria, SelectorError> {
        let rules: Vec<Rule> = items(resources, "resourceRules").map(Rule::of).collect();
        let exceptions = items(resources, "excludeResourceRules").map(Rule::of).collect();
        MatchCriteria::with((!rules.is_empty()).then_some(rules), exceptions, resources)
    }

    fn with(
        rules: Option<Vec<Rule>>,
        exceptions: Vec<Rule>,
        object: &Value,
    ) -> Result<MatchCriteria, SelectorError> {
        let selector = |field: &str| match object.get(field) {
            None | Some(Value::Null) => Ok(LabelSelector::everything()),
            some => LabelSelector::from_object(some),
        };
        Ok(MatchCriteria {
            rules,
            exceptions,
            exact: object["matchPolicy"] == "Exact",
            namespaces: selector("namespaceSelector")?,
            objects: selector("objectSelector")?,
        })
    }

    /// The resource as which a request matches, if the rules and both selectors match.
    pub async fn matching_resource(
        &self,
        cache: &Cache,
        subject: &Subject<'_>,
        object: Option<&Value>,
    ) -> Result<Option<Arc<Resource>>, ApiError> {
        let form = self.form(&cache.catalog(), subject).filter(|_| self.selects_object(subject, object));
        if form.is_none() || self.is_for_all_namespaces(subject) {
            return Ok(form);
        }
        if let Some(namespace) = object.filter(|_| carries_namespace_labels(subject)) {
            return Ok(form.filter(|_| self.selects_namespace(namespace)));
        }
        let name = subject.namespace();
        let found = cache.get("", "namespaces", "", name).await?;
        let found = found.ok_or_else(|| ApiError::not_found("", "namespaces", name))?;
        Ok(form.filter(|_| self.selects_namespace(&found)))
    }

    /// Whether the rules match a request, whatever its objects are.
    pub fn has_rule_for(&self, catalog: &Catalog, subject: &Subject<'_>) -> bool {
        self.form(catalog, subject).is_some()
    }

    /// The resource as which the rules match a request: the requested one or an equivalent one.
    fn form(&self, catalog: &Catalog, subject: &Subject<'_>) -> Option<Arc<Resource>> {
        if self.named(&self.exceptions, catalog, subject).is_some() {
            return None;
        }
        match &self.rules {
            Some(rules) => self.named(rules, catalog, subject),
            None => Some(subject.resource().clone()),
        }
    }

    fn named(&self, rules: &[Rule], catalog: &Catalog, subject: &Subject<'_>) -> Option<Arc<Resource>> {
        let requested = subject.resource();
        if rules.iter().any(|rule| rule.matches(subject, requested)) {
            return Some(requested.clone());
        }
        if self.exact || rules.is_empty() {
            return None;
        }
        let others = subject.other_forms(catalog);
        rules.iter().find_map(|rule| others.iter().find(|other| rule.matches(subject, other))).cloned()
    }

    /// Whether the object, as it was or as it would be, is selected.
    fn selects_object(&self, subject: &Subject<'_>, object: Option<&Value>) -> bool {
        let selected =
            |object: Option<&Value>| object.is_some_and(|object| self.objects.matches(meta::labels(object)));
        self.objects.is_empty() || selected(object) || selected(subject.old())
    }

    fn is_for_all_namespaces(&self, subject: &Subject<'_>) -> bool {
        self.namespaces.is_empty() || (subject.namespace().is_empty() && !subject.is_about_namespaces())
    }

    fn selects_namespace(&self, namespace: &Value) -> bool {
        self.namespaces.matches(meta::labels(namespace))
    }
}

/// Webhook configurations and policies are exempt, or a broken one could not be fixed.
pub fn is_exempt(resource: &Resource) -> bool {
    resource.group == "admissionregistration.k8s.io"
}

/// Whether the labels of the namespace in a request count, and not those that are stored.
fn carries_namespace_labels(subject: &Subject<'_>) -> bool {
    subject.is_about_namespaces()
        && subject.subresource().is_empty()
        && matches!(subject.operation(), Operation::Create | Operation::Update)
}

/// Authentication and authorization reviews are exempt from policies, as upstream.
pub fn is_review(resource: &Resource) -> bool {
    matches!(&*resource.group, "authentication.k8s.io" | "authorization.k8s.io")
}
