//! The differences from Go's decoder that are tolerated, and errors that quote no value.

use api_machinery::timestamp;
use serde::de::Error as _;
use serde_json::{Map, Value};

/// Decodes an object, tolerating what upstream accepts and k8s-openapi does not.
pub(crate) fn decode_leniently<K>(
    json: &str,
    decode: fn(&str) -> serde_json::Result<K>,
) -> serde_json::Result<K> {
    decode(json).or_else(|error| decode(&adapt_for_decoding(json).ok_or(error)?)).map_err(without_values)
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
