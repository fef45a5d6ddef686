//! `rbac.authorization.k8s.io/v1`: roles and role bindings.
//!
//! The API server checks for privilege escalation.

use std::sync::Arc;

use api_machinery::field::Errors;
use api_machinery::names;
use api_machinery::resource::{Cell, Column, Resource, Rules};
use api_machinery::schema::Arena;
use api_machinery::value_ext::ValueExt;
use jiff::Timestamp;
use serde_json::Value;

use crate::at::At;
use crate::check;
use crate::entry::{GroupVersion, column, columns_reading, computed, created_at_columns, wide_column};
use crate::fill::{Fill, each_mut, fill, text};

const GROUP: &str = "rbac.authorization.k8s.io";

pub(crate) fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let rbac = GroupVersion { arena, group: GROUP, version: "v1", package: "io.k8s.api.rbac.v1" };
    vec![
        binding_resource(
            rbac.cluster_kind("ClusterRoleBinding", "clusterrolebindings"),
            validate_cluster_binding,
        ),
        role_resource(rbac.cluster_kind("ClusterRole", "clusterroles"), validate_cluster_role),
        binding_resource(rbac.kind("RoleBinding", "rolebindings"), validate_binding),
        role_resource(rbac.kind("Role", "roles"), validate_role),
    ]
}

fn binding_resource(base: Resource, validate: fn(&Value, &mut Errors)) -> Resource {
    Resource {
        columns: binding_table(),
        rules: Rules {
            default: binding_defaults,
            validate,
            validate_update: validate_binding_update,
            name: rbac_name,
            allow_create_on_update: true,
            ..Rules::default()
        },
        ..base
    }
}

fn role_resource(base: Resource, validate: fn(&Value, &mut Errors)) -> Resource {
    Resource {
        columns: created_at_columns(),
        rules: Rules { validate, name: rbac_name, allow_create_on_update: true, ..Rules::default() },
        ..base
    }
}

/// Unlike in other kinds, a `generateName` must be a valid name by itself.
fn rbac_name(name: &str, _is_prefix: bool) -> Vec<String> {
    names::is_path_segment(name)
}

fn binding_table() -> Vec<Column> {
    columns_reading(
        &["roleRef", "subjects"],
        &[
            column("Role", "string", computed(role_cell)),
            column("Age", "string", Cell::Age),
            wide_column("Users", "string", computed(|binding, _| subjects_cell(binding, "User"))),
            wide_column("Groups", "string", computed(|binding, _| subjects_cell(binding, "Group"))),
            wide_column(
                "ServiceAccounts",
                "string",
                computed(|binding, _| subjects_cell(binding, "ServiceAccount")),
            ),
        ],
    )
}

fn role_cell(binding: &Value, _: Timestamp) -> Value {
    let role = &binding["roleRef"];
    Value::from(format!("{}/{}", text(role, "kind"), text(role, "name")))
}

fn subjects_cell(binding: &Value, kind: &str) -> Value {
    let subjects =
        binding["subjects"].array_or_empty().iter().filter(|subject| text(subject, "kind") == kind);
    let names: Vec<String> = subjects
        .map(|subject| match kind {
            "ServiceAccount" => format!("{}/{}", text(subject, "namespace"), text(subject, "name")),
            _ => text(subject, "name").to_owned(),
        })
        .collect();
    Value::from(names.join(", "))
}

fn binding_defaults(binding: &mut Value) {
    if let Some(role) = binding.get_mut("roleRef") {
        fill(role, &[("apiGroup", Fill::Text(GROUP))]);
    }
    for subject in each_mut(binding, "subjects") {
        if matches!(text(subject, "kind"), "User" | "Group") {
            fill(subject, &[("apiGroup", Fill::Text(GROUP))]);
        }
    }
}

fn validate_role(role: &Value, errors: &mut Errors) {
    validate_rules(role, true, errors);
}

/// Follows upstream's `ValidateClusterRole`.
fn validate_cluster_role(role: &Value, errors: &mut Errors) {
    validate_rules(role, false, errors);

    let root = At::root(role);
    let aggregation = root.get("aggregationRule");
    if !aggregation.is_set() {
        return;
    }

    let selectors = aggregation.get("clusterRoleSelectors");
    if selectors.is_empty() {
        selectors.required(errors, "at least one clusterRoleSelector required if aggregationRule is non-nil");
    }
    for selector in selectors.items() {
        let error_count = errors.len();
        check::label_selector(&selector, errors);
        if errors.len() > error_count {
            selector.invalid_as(errors, Value::Null, "invalid label selector.");
        }
    }
}

/// Follows upstream's `ValidatePolicyRule`.
fn validate_rules(role: &Value, namespaced: bool, errors: &mut Errors) {
    let root = At::root(role);
    for rule in root.get("rules").items() {
        if rule.get("verbs").is_empty() {
            rule.get("verbs").required(errors, "verbs must contain at least one value");
        }

        let urls = rule.get("nonResourceURLs");
        if !urls.is_empty() {
            if namespaced {
                urls.invalid(errors, "namespaced rules cannot apply to non-resource URLs");
            }
            if ["apiGroups", "resources", "resourceNames"].iter().any(|f| !rule.get(f).is_empty()) {
                urls.invalid(errors, "rules cannot apply to both regular resources and non-resource URLs");
            }
            continue;
        }

        if rule.get("apiGroups").is_empty() {
            rule.get("apiGroups").required(errors, "resource rules must supply at least one api group");
        }
        if rule.get("resources").is_empty() {
            rule.get("resources").required(errors, "resource rules must supply at least one resource");
        }
    }
}

fn validate_binding(binding: &Value, errors: &mut Errors) {
    validate_role_ref(binding, &["Role", "ClusterRole"], errors);
    validate_subjects(binding, true, errors);
}

fn validate_cluster_binding(binding: &Value, errors: &mut Errors) {
    validate_role_ref(binding, &["ClusterRole"], errors);
    validate_subjects(binding, false, errors);
}

fn validate_role_ref(binding: &Value, kinds: &[&str], errors: &mut Errors) {
    let root = At::root(binding);
    let role = root.get("roleRef");
    check::supported(&role.get("apiGroup"), &[GROUP], errors);
    check::supported(&role.get("kind"), kinds, errors);
    check::required_name(&role.get("name"), names::is_path_segment, errors);
}

/// A ServiceAccount subject without a namespace is in the binding's namespace, if it has one.
/// Follows upstream's `ValidateRoleBindingSubject`.
fn validate_subjects(binding: &Value, namespaced: bool, errors: &mut Errors) {
    let root = At::root(binding);
    for subject in root.get("subjects").items() {
        let group = subject.get("apiGroup");
        let name = subject.get("name");
        let namespace = subject.get("namespace");
        name.must_be_set(errors);

        match subject.get("kind").text() {
            "ServiceAccount" => {
                check::name(&name, names::is_dns1123_subdomain, errors);
                if !group.is_empty() {
                    group.not_supported(errors, &[""]);
                }
                if !namespaced && namespace.is_empty() {
                    namespace.required(errors, "");
                }
            }
            "User" | "Group" => check::supported(&group, &[GROUP], errors),
            _ => subject.get("kind").not_supported(errors, &["ServiceAccount", "User", "Group"]),
        }
    }
}

fn validate_binding_update(new: &Value, old: &Value, errors: &mut Errors) {
    let new = At::root(new);
    let old = At::root(old);
    let role = new.get("roleRef");
    let old_role = old.get("roleRef");
    if !check::equal_ignoring_empty(role.value(), old_role.value()) {
        role.invalid(errors, "cannot change roleRef");
    }
}
