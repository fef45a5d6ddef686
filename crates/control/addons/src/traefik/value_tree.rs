//! Merges a chart's values, and takes them out one by one. Paths are keys joined by dots. Pure.

use api_machinery::patch::merge;
use api_machinery::value_ext::ValueExt;
use serde_json::{Map, Value, json};

/// Merges `upper` into `values`. Unlike a merge patch it keeps nulls, with which Helm's users remove a default.
pub(super) fn overlay(values: &mut Value, upper: &Value) {
    match upper {
        Value::Object(fields) if values.is_object() => {
            for (key, field) in fields {
                overlay(&mut values[key], field);
            }
        }
        _ => *values = upper.clone(),
    }
}

/// A value as it is written in a flag.
pub(super) fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

pub(super) fn append(list: &mut Value, items: Vec<Value>) {
    if let Value::Array(list) = list {
        list.extend(items);
    }
}

/// Removes the value at a path. One that does not fit stays, and is thus reported.
pub(super) fn take_if(values: &mut Value, path: &str, fits: fn(&Value) -> bool) -> Option<Value> {
    if let Some((key, rest)) = path.split_once('.') {
        return take_if(values.get_mut(key)?, rest, fits);
    }

    let fields = values.as_object_mut()?;
    if fits(fields.get(path)?) { fields.remove(path) } else { None }
}

pub(super) fn take(values: &mut Value, path: &str) -> Option<Value> {
    take_if(values, path, |value| !value.is_null())
}

pub(super) fn take_bool(values: &mut Value, path: &str) -> Option<bool> {
    take_if(values, path, Value::is_boolean)?.as_bool()
}

pub(super) fn take_list(values: &mut Value, path: &str) -> Vec<Value> {
    take_if(values, path, Value::is_array).unwrap_or_default().array_or_empty().to_vec()
}

pub(super) fn take_map(values: &mut Value, path: &str) -> Map<String, Value> {
    take_if(values, path, Value::is_object).unwrap_or_default().as_object().cloned().unwrap_or_default()
}

/// Removes the values that a section of the table lists, nulls too, and returns each after its target.
pub(super) fn take_listed(values: &mut Value, section: &Value) -> Vec<(String, Value)> {
    let mut taken = Vec::new();
    for (path, target) in section.as_object().into_iter().flatten() {
        if let Some(value) = take_if(values, path, |_| true) {
            taken.push((text(target), value));
        }
    }
    taken
}

/// Merges the listed values into an object. They only add to its fields, so a value that is null changes nothing.
pub(super) fn copy_fields(values: &mut Value, section: &Value, object: &mut Value) {
    for (target, value) in take_listed(values, section) {
        if !value.is_null() {
            patch_field(object, &target, value);
        }
    }
}

/// Like [`copy_fields`], for values whose defaults are the object's fields. Null removes the field.
pub(super) fn override_fields(values: &mut Value, section: &Value, object: &mut Value) {
    for (target, value) in take_listed(values, section) {
        patch_field(object, &target, value);
    }
}

fn patch_field(object: &mut Value, path: &str, mut patch: Value) {
    for key in path.rsplit('.') {
        patch = json!({key: patch});
    }
    *object = merge::apply(object, &patch);
}

/// Adds the paths of all values that are not empty.
pub(super) fn collect_leaves(value: &Value, path: &str, leaves: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            for (key, field) in fields {
                collect_leaves(field, &format!("{path}.{key}"), leaves);
            }
        }
        _ if text(value).is_empty() => {}
        _ => leaves.push(path.trim_start_matches('.').to_owned()),
    }
}
