//! Migration from client-side apply, through kubectl's `last-applied-configuration` annotation.
//!
//! It applies only to the field manager `kubectl`. See upstream's `lastAppliedManager` and `lastAppliedUpdater`.

use serde_json::Value;

use super::set::FieldSet;
use super::typed::{applied_field_set, difference};
use super::{WriteAttributes, check};
use crate::json::untrusted_json;
use crate::meta;

const ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";
const KUBECTL: &str = "kubectl";

/// The last applied configuration, if the applying manager is `kubectl`.
pub(super) fn read_annotation(live: Option<&Value>, write: &WriteAttributes<'_>) -> Option<Value> {
    if write.manager != KUBECTL {
        return None;
    }

    let applied: Value = untrusted_json::from_str(meta::annotation(live?, ANNOTATION)?).ok()?;
    let fits = meta::api_version(&applied) == write.api_version
        && check::schema_violations(&applied, write.schema).is_none();
    fits.then_some(applied)
}

/// The last applied fields that are unchanged in the live object. kubectl may take them over without conflict.
pub(super) fn unchanged_fields<'a>(
    applied: &'a Value,
    live: Option<&Value>,
    write: &WriteAttributes<'a>,
) -> FieldSet<'a> {
    let mut fields = applied_field_set(applied, Some(write.schema));
    let found = difference(Some(applied), live, write.schema);
    for changed in [&found.modified, &found.added, &found.removed] {
        fields.subtract(changed);
    }
    fields
}

/// Updates the annotation if the object has one, so that the user can go back to client-side apply.
pub(super) fn update_annotation(object: &mut Value, applied: &Value, write: &WriteAttributes<'_>) {
    if write.manager != KUBECTL || meta::annotation(object, ANNOTATION).is_none_or(str::is_empty) {
        return;
    }

    let mut applied = applied.clone();
    remove_annotation(&mut applied);
    let text = format!("{applied}\n");

    // An annotation that would exceed the size limit is dropped, so that the apply still succeeds.
    let others_size: usize = meta::annotations(object)
        .into_iter()
        .flatten()
        .filter(|(key, _)| *key != ANNOTATION)
        .map(|(key, value)| key.len() + value.as_str().map_or(0, str::len))
        .sum();
    if others_size + ANNOTATION.len() + text.len() <= meta::ANNOTATIONS_MAX_BYTES {
        meta::set_annotation(object, ANNOTATION, &text);
    } else {
        remove_annotation(object);
    }
}

fn remove_annotation(object: &mut Value) {
    if let Some(annotations) = object.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
        annotations.remove(ANNOTATION);
    }
}
