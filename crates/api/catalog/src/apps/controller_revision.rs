//! ControllerRevisions: immutable snapshots of a controller's template.

use api_machinery::field::Errors;
use api_machinery::resource::{Cell, Column};
use serde_json::Value;

use crate::at::At;
use crate::check;
use crate::entry::{column, columns_reading, computed};
use crate::fill::text;
use crate::print::NONE;

pub(crate) fn table() -> Vec<Column> {
    columns_reading(
        &["metadata.ownerReferences"],
        &[
            column("Controller", "string", computed(|revision, _| controller_cell(revision))),
            column("Revision", "string", Cell::Path(".revision".into())),
            column("Age", "string", Cell::Age),
        ],
    )
}

fn controller_cell(revision: &Value) -> Value {
    let Some(owner) = api_machinery::meta::controller(revision) else { return Value::from(NONE) };
    let kind = text(owner, "kind").to_lowercase();
    // The kind with its group, as kubectl names it: `statefulset.apps/web`.
    match text(owner, "apiVersion").split_once('/') {
        Some((group, _)) => Value::from(format!("{kind}.{group}/{}", text(owner, "name"))),
        None => Value::from(format!("{kind}/{}", text(owner, "name"))),
    }
}

pub(crate) fn validate(revision: &Value, errors: &mut Errors) {
    check::not_negative(&At::root(revision).get("revision"), errors);
}

pub(crate) fn validate_create(revision: &Value, errors: &mut Errors) {
    let data = At::named("data", &revision["data"]);
    if data.object().is_none() {
        data.required(
            errors,
            if data.is_set() { "data must be a valid JSON object" } else { "data is mandatory" },
        );
    }
}

pub(crate) fn validate_update(new: &Value, old: &Value, errors: &mut Errors) {
    let new = At::root(new);
    let old = At::root(old);
    check::immutable(&new.get("data"), &old.get("data"), errors);
}
