//! Objects that do not decode into their Rust type: the differences from Go that are tolerated, and what is known of the rest.

use std::sync::Arc;

use api_machinery::timestamp;
use serde::Deserialize;
use serde::de::Error as _;
use serde_json::{Map, Value};

use crate::ObjectKey;
use crate::packing::Stored;

/// An object of a list or a watch event.
pub(crate) type Received = Result<Arc<Stored>, Undecodable>;

/// An object that cannot be decoded, here or by the API server, or that need not be because it was deleted.
pub(crate) struct Undecodable {
    pub(crate) key: ObjectKey,
    pub(crate) resource_version: Option<String>,
    pub(crate) reason: String,
}

#[derive(Deserialize)]
struct Envelope {
    metadata: Identity,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Identity {
    name: String,
    namespace: Option<String>,
    resource_version: Option<String>,
    /// Marks an [`api_machinery::unreadable::placeholder`].
    #[serde(default)]
    unreadable: bool,
}

/// Classifies the result of decoding `json`. Fails only if the text does not even name an object.
pub(crate) fn classify(json: &str, decoded: serde_json::Result<Arc<Stored>>) -> serde_json::Result<Received> {
    let reason = match decoded {
        Ok(object) if object.get().object_meta().uid.is_some() || !decode_identity(json)?.unreadable => {
            return Ok(Ok(object));
        }
        Ok(_) => "the API server cannot read it from its storage".to_owned(),
        Err(error) => error.to_string(),
    };
    undecodable_with_reason(json, reason)
}

fn undecodable_with_reason(json: &str, reason: String) -> serde_json::Result<Received> {
    let Identity { name, namespace, resource_version, .. } = decode_identity(json)?;
    Ok(Err(Undecodable {
        key: ObjectKey::new(namespace.unwrap_or_default(), name),
        resource_version,
        reason,
    }))
}

/// Only the key and version of a deleted object: its last state is in the cache.
pub(crate) fn decode_deleted(json: &str) -> serde_json::Result<Received> {
    undecodable_with_reason(json, String::new())
}

fn decode_identity(json: &str) -> serde_json::Result<Identity> {
    serde_json::from_str(json).map(|Envelope { metadata }| metadata).map_err(without_values)
}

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
pub(crate) fn without_values(error: serde_json::Error) -> serde_json::Error {
    let message = error.to_string();
    if !error.is_data() || message.starts_with("missing field") {
        return error;
    }
    serde_json::Error::custom(match message.rsplit_once(", expected ") {
        Some((_, expected)) => format!("invalid value, expected {expected}"),
        None => format!("invalid value at line {} column {}", error.line(), error.column()),
    })
}
