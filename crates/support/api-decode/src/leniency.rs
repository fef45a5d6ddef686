//! The differences from Go's decoder that are tolerated, and errors that quote no value.

use std::borrow::Cow;

use api_machinery::go_time::LAST_TIMESTAMP;
use api_machinery::{clock, timestamp};
use serde::de::Error as _;
use serde_json::{Map, Value};

/// Each repair decodes the object again.
const MAX_REPAIRS: usize = 64;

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
    saturate_time(json, &error).or_else(|| adapt_for_decoding(json)).ok_or_else(|| without_values(error))
}

/// Replaces the time at which decoding failed, if it is too late for a `Timestamp`. Only the error tells a time from
/// the same text in an annotation or a ConfigMap, which must stay as it is.
fn saturate_time(json: &str, error: &serde_json::Error) -> Option<String> {
    let earlier_lines = json.split_inclusive('\n').take(error.line().checked_sub(1)?);
    let position = earlier_lines.map(str::len).sum::<usize>() + error.column();
    let (read, unread) = json.split_at_checked(position)?;
    let (before, time) = read.strip_suffix('"')?.rsplit_once('"')?;

    let is_too_late = clock::parse(time)? == LAST_TIMESTAMP;
    is_too_late.then(|| format!("{before}\"{LAST_TIMESTAMP}\"{unread}"))
}

/// The object with missing condition times set, and without the `apiVersion` and `kind` of PVC templates, which Go
/// ignores. `None` if that changes nothing.
fn adapt_for_decoding(json: &str) -> Option<String> {
    let mut object: Value = serde_json::from_str(json).ok()?;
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
    object
        .pointer_mut(pointer)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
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
