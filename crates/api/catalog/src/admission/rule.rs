//! The rules that match requests to admission webhooks and policies.

use std::collections::BTreeSet;

use api_machinery::field::Errors;

use crate::at::At;
use crate::check;

const OPERATIONS: [&str; 5] = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
const SCOPES: [&str; 3] = ["*", "Cluster", "Namespaced"];

/// Follows upstream's `validateRuleWithOperations`.
pub fn validate(rule: &At, errors: &mut Errors) {
    let operations = rule.get("operations");
    validate_wildcard_list(&operations, "operations", errors);
    for operation in operations.items() {
        check::supported(&operation, &OPERATIONS, errors);
    }

    validate_wildcard_list(&rule.get("apiGroups"), "API groups", errors);
    let versions = rule.get("apiVersions");
    validate_wildcard_list(&versions, "API versions", errors);
    for version in versions.items() {
        version.must_be_set(errors);
    }

    validate_resources(&rule.get("resources"), errors);
    check::one_of(&rule.get("scope"), &SCOPES, errors);
}

/// The list must not be empty, and `*` must not be combined with other elements.
fn validate_wildcard_list(list: &At, what: &str, errors: &mut Errors) {
    list.must_be_set(errors);
    if list.len() > 1 && list.texts().any(|text| text == "*") {
        list.invalid(errors, format!("if '*' is present, must not specify other {what}"));
    }
}

/// No resource or subresource may be covered by another entry's wildcard.
fn validate_resources(list: &At, errors: &mut Errors) {
    list.must_be_set(errors);

    let mut with_any_subresource = BTreeSet::new();
    let mut with_any_resource = BTreeSet::new();
    // As in upstream's `validateResources`, only the last entry without a subresource counts.
    let mut names_a_resource = false;
    for item in list.items() {
        if !item.must_be_set(errors) {
            continue;
        }
        let text = item.text();
        let Some((resource, subresource)) = text.split_once('/') else {
            names_a_resource = text != "*";
            continue;
        };

        if with_any_subresource.contains(resource) {
            item.invalid(errors, format!("if '{resource}/*' is present, must not specify {text}"));
        }
        if with_any_resource.contains(subresource) {
            item.invalid(errors, format!("if '*/{subresource}' is present, must not specify {text}"));
        }

        if subresource == "*" {
            with_any_subresource.insert(resource);
        }
        if resource == "*" {
            with_any_resource.insert(subresource);
        }
    }

    let has = |wanted: &str| list.texts().any(|text| text == wanted);
    if list.len() > 1 && has("*/*") {
        list.invalid(errors, "if '*/*' is present, must not specify other resources");
    }
    if has("*") && names_a_resource {
        list.invalid(errors, "if '*' is present, must not specify other resources without subresources");
    }
}
