//! The differences from Go's decoder that are tolerated, and errors that quote no value.

use std::borrow::Cow;

use api_machinery::go_time::LAST_TIMESTAMP;
use api_machinery::{clock, timestamp, untrusted_json};
use serde::de::Error as _;
use serde_json::{Map, Value};

/// Each repair decodes the object again. It covers one field in all items of a list, and no kind has this many time fields.
const MAX_REPAIRS: usize = 64;
/// The one map in the API whose values are times.
const MAP_OF_TIMES: &str = "disruptedPods";

/// Decodes an object, tolerating what upstream accepts and k8s-openapi does not.
pub(crate) fn decode_leniently<K>(
    json: &str,
    decode: fn(&str) -> serde_json::Result<K>,
) -> serde_json::Result<K> {
    let mut json = Cow::Borrowed(json);
    let mut repairs = 0;
    loop {
        match decode(&json) {
            Ok(object) => return Ok(object),
            Err(error) => json = repair(&json, error, &mut repairs)?.into(),
        }
    }
}

/// The text for the next attempt to decode.
fn repair(json: &str, error: serde_json::Error, repairs: &mut usize) -> serde_json::Result<String> {
    *repairs += 1;
    if *repairs > MAX_REPAIRS {
        return Err(without_values(error));
    }
    saturate_times(json, &error).or_else(|| adapt_for_decoding(json)).ok_or_else(|| without_values(error))
}

/// Replaces the times that are too late for a `Timestamp` in the field at which decoding failed. Only the error tells a
/// time from the same text in an annotation or a ConfigMap, which must stay as it is.
fn saturate_times(json: &str, error: &serde_json::Error) -> Option<String> {
    let earlier_lines = json.split_inclusive('\n').take(error.line().checked_sub(1)?);
    let position = earlier_lines.map(str::len).sum::<usize>() + error.column();
    let (read, unread) = json.split_at_checked(position)?;
    let (before, time) = read.strip_suffix('"')?.rsplit_once('"')?;

    if !is_too_late(time) {
        return None;
    }

    // The error has a position but no path. A copy without that value shows the path.
    let mut object: Value = untrusted_json::from_str(json).ok()?;
    let marked: Value = untrusted_json::from_str(&format!("{before}null{unread}")).ok()?;
    let mut path = Vec::new();
    find_difference(&marked, &object, &mut path);

    saturate_field(&mut object, &path);
    Some(object.to_string())
}

fn is_too_late(time: &str) -> bool {
    clock::parse(time) == Some(LAST_TIMESTAMP)
}

/// Appends the names of the fields that lead to the first difference, without the indices of lists.
fn find_difference<'a>(marked: &'a Value, original: &Value, path: &mut Vec<&'a str>) {
    if let Some(fields) = marked.as_object()
        && let Some((name, value)) = fields.iter().find(|(name, value)| **value != original[*name])
    {
        path.push(name);
        find_difference(value, &original[name], path);
    } else if let Some(items) = marked.as_array()
        && let Some(index) = (0..items.len()).find(|index| items[*index] != original[*index])
    {
        find_difference(&items[index], &original[index], path);
    }
}

/// Saturates the time at `path`, in every item of the lists on the way.
fn saturate_field(value: &mut Value, path: &[&str]) {
    match (value, path) {
        (Value::Array(items), _) => {
            for item in items {
                saturate_field(item, path);
            }
        }
        (Value::Object(fields), [name, rest @ ..]) => {
            if let Some(field) = fields.get_mut(*name) {
                saturate_field(field, if *name == MAP_OF_TIMES { &[] } else { rest });
            }
        }
        (Value::Object(times), []) => {
            for time in times.values_mut() {
                saturate_field(time, &[]);
            }
        }
        (Value::String(time), []) if is_too_late(time) => *time = LAST_TIMESTAMP.to_string(),
        _ => {}
    }
}

/// The object with missing condition times set, and without the `apiVersion` and `kind` of PVC templates, which Go
/// ignores. `None` if that changes nothing.
fn adapt_for_decoding(json: &str) -> Option<String> {
    let mut object: Value = untrusted_json::from_str(json).ok()?;
    let mut changed = false;

    for condition in items_mut(&mut object, "/status/conditions") {
        if condition.get("lastTransitionTime").is_none_or(Value::is_null) {
            condition.insert("lastTransitionTime".to_owned(), timestamp::ZERO.into());
            changed = true;
        }
    }

    for template in items_mut(&mut object, "/spec/volumeClaimTemplates") {
        for field in ["apiVersion", "kind"] {
            changed |= template.remove(field).is_some();
        }
    }

    changed.then(|| object.to_string())
}

fn items_mut<'a>(object: &'a mut Value, pointer: &str) -> impl Iterator<Item = &'a mut Map<String, Value>> {
    let items = object.pointer_mut(pointer).and_then(Value::as_array_mut);
    items.into_iter().flatten().filter_map(Value::as_object_mut)
}

/// serde quotes the offending value, which may be part of a Secret. Keeps only what was expected, and where.
pub fn without_values(error: serde_json::Error) -> serde_json::Error {
    let message = error.to_string();
    if !error.is_data() || message.starts_with("missing field") {
        return error;
    }

    serde_json::Error::custom(match message.rsplit_once(", expected ") {
        Some((_, expected)) => format!("invalid value, expected {expected}"),
        None => format!("invalid value at line {} column {}", error.line(), error.column()),
    })
}
