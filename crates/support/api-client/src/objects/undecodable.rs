//! What is known of objects that do not decode into their Rust type.

use std::sync::Arc;

use api_decode::without_values;
use serde::Deserialize;

use crate::ObjectKey;
use crate::objects::packing::Stored;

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
