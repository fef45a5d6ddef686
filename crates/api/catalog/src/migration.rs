//! `storagemigration.k8s.io/v1`: requests to rewrite all objects of a resource in the current storage version.
//!
//! A controller carries them out. A terminal condition cannot be reverted.

use std::sync::Arc;

use api_machinery::field::Errors;
use api_machinery::resource::{Resource, Rules};
use api_machinery::schema::Arena;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::at::At;
use crate::check;
use crate::entry::{GroupVersion, with_status};

pub(crate) fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let package = "io.k8s.api.storagemigration.v1";
    let group_version = GroupVersion { arena, group: "storagemigration.k8s.io", version: "v1", package };
    vec![Resource {
        subresources: with_status(),
        rules: Rules {
            validate: |migration, errors| {
                let root = At::root(migration);
                let spec = root.get("spec");
                let wanted = spec.get("resource");
                let resource = wanted.get("resource");
                if resource.is_empty() {
                    resource.required(errors, "resource is required");
                }
            },
            validate_update,
            validate_status_update,
            allow_unconditional_update: false,
            prepare_status: crate::entry::keep_spec_and_metadata,
            ..Rules::default()
        },
        ..group_version.cluster_kind("StorageVersionMigration", "storageversionmigrations")
    }]
}

fn validate_update(new: &Value, old: &Value, errors: &mut Errors) {
    for field in ["group", "resource"] {
        let [current, previous] =
            [new, old].map(|migration| migration["spec"]["resource"][field].str_or_empty());
        if current != previous {
            // Upstream's path leaves the parent out.
            At::root(new).get(field).invalid_as(errors, current, check::IMMUTABLE);
        }
    }
}

fn has_condition(migration: &Value, kind: &str) -> bool {
    let mut conditions = migration["status"]["conditions"].array_or_empty().iter();
    conditions.any(|condition| condition["type"] == kind && condition["status"] == "True")
}

fn validate_status_update(new: &Value, old: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let old_root = At::root(old);
    let status = root.get("status");
    let previous = old_root.get("status");
    let version = status.get("resourceVersion");
    let conditions = status.get("conditions");
    if !version.is_empty() {
        match version.text().parse::<i64>() {
            Ok(number) if number < 0 => version.invalid_as(errors, number, check::NEGATIVE),
            Ok(_) => {}
            Err(_) => {
                let text = version.text();
                let detail = format!(
                    "failed to parse resource version {text:?}: strconv.ParseInt: parsing {text:?}: invalid syntax"
                );
                version.invalid(errors, detail);
            }
        }
    }
    check::conditions(&conditions, usize::MAX, errors);
    let known = previous.get("resourceVersion");
    if !known.is_empty() && known.text() != version.text() {
        version.invalid_text(errors, "resourceVersion cannot be updated");
    }
    let [running, succeeded, failed] =
        ["Running", "Succeeded", "Failed"].map(|kind| has_condition(new, kind));
    let violations = [
        (succeeded && failed, "Both success and failed conditions cannot be true at the same time"),
        (succeeded && running, "Running condition cannot be true when success condition is true"),
        (failed && running, "Running condition cannot be true when failed condition is true"),
        (
            has_condition(old, "Succeeded") && !succeeded,
            "Success condition cannot be set to false once it is true",
        ),
        (has_condition(old, "Failed") && !failed, "Failed condition cannot be set to false once it is true"),
    ];
    for (_, detail) in violations.into_iter().filter(|(is_violated, _)| *is_violated) {
        conditions.invalid(errors, detail);
    }
}
