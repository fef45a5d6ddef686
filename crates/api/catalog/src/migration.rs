//! `storagemigration.k8s.io/v1`: requests to rewrite all objects of a resource in the current storage version.
//!
//! A controller carries them out. A terminal condition cannot be reverted.

use std::sync::Arc;

use api_machinery::field::Errors;
use api_machinery::names;
use api_machinery::resource::{Resource, Rules};
use api_machinery::schema::Arena;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::at::At;
use crate::check;
use crate::entry::{GroupVersion, with_status};
use crate::fill::has_condition;

pub(crate) fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let package = "io.k8s.api.storagemigration.v1";
    let group_version = GroupVersion { arena, group: "storagemigration.k8s.io", version: "v1", package };
    vec![Resource {
        subresources: with_status(),
        rules: Rules {
            validate_create,
            validate_update,
            validate_status_update,
            allow_unconditional_update: false,
            prepare_status: crate::entry::keep_spec_and_metadata,
            ..Rules::default()
        },
        ..group_version.cluster_kind("StorageVersionMigration", "storageversionmigrations")
    }]
}

/// Stored data: an object may have any names, and its spec is immutable, so this is only for new objects.
fn validate_create(migration: &Value, errors: &mut Errors) {
    let target = At::named("spec.resource", &migration["spec"]["resource"]);
    let resource = target.get("resource");
    let group = target.get("group");
    if resource.is_empty() {
        resource.required(errors, "resource is required to be set");
    }

    for (name, messages) in [
        (resource, names::is_dns1035_label(resource.text())),
        (group, names::is_dns1123_subdomain(group.text())),
    ] {
        if !name.is_empty() && !messages.is_empty() {
            name.invalid(errors, messages.join(","));
        }
    }
}

fn validate_update(new: &Value, old: &Value, errors: &mut Errors) {
    let changed = |field: &str| {
        new["spec"]["resource"][field].str_or_empty() != old["spec"]["resource"][field].str_or_empty()
    };
    if changed("group") || changed("resource") {
        At::root(new).get("spec").invalid(errors, check::IMMUTABLE);
    }
}

fn validate_status_update(new: &Value, old: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let old_root = At::root(old);
    let status = root.get("status");
    let old_status = old_root.get("status");
    let version = status.get("resourceVersion");
    let conditions = status.get("conditions");

    if !version.is_empty() && !version.text().parse::<i64>().is_ok_and(|number| number >= 0) {
        version.invalid(errors, format!("resource version is not well formed: {}", version.text()));
    }

    check::conditions(&conditions, usize::MAX, errors);
    let old_version = old_status.get("resourceVersion");
    if !old_version.is_empty() && old_version.text() != version.text() {
        version.invalid_text(errors, "field is immutable");
    }
    validate_condition_changes(&conditions, new, old, errors);
}

fn validate_condition_changes(conditions: &At, new: &Value, old: &Value, errors: &mut Errors) {
    let running = has_condition(new, "Running");
    let succeeded = has_condition(new, "Succeeded");
    let failed = has_condition(new, "Failed");
    let mut reject = |detail: &str| conditions.invalid(errors, detail);

    if succeeded && failed {
        reject("Both success and failed conditions cannot be true at the same time");
    }
    if succeeded && running {
        reject("Running condition cannot be true when success condition is true");
    }
    if failed && running {
        reject("Running condition cannot be true when failed condition is true");
    }

    if has_condition(old, "Succeeded") && !succeeded {
        reject("Success condition cannot be set to false once it is true");
    }
    if has_condition(old, "Failed") && !failed {
        reject("Failed condition cannot be set to false once it is true");
    }
}
