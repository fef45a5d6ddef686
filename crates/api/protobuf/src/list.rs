//! Encodes a list in parts, so that it can be streamed: the head, each item, and the tail.

use api_machinery::status::ApiError;
use bytes::Bytes;
use serde_json::Value;

use crate::encode::{ENVELOPE_END, encode_by_kind, encode_named_message, envelope_of};
use crate::wire::Writer;

/// What follows the items.
pub const TAIL: &[u8] = ENVELOPE_END;

/// What precedes the items, whose total size is `item_bytes`. `list` is the list without its items.
pub fn head(list: &Value, item_bytes: usize) -> Result<Bytes, ApiError> {
    let list_meta = encode_named_message("io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta", &list["metadata"])?;
    let mut metadata = Writer::default();
    metadata.bytes(1, &list_meta);

    let mut head = envelope_of(list);
    head.length(2, metadata.0.len() + item_bytes);
    head.0.extend_from_slice(&metadata.0);
    Ok(head.0.into())
}

/// What precedes an item's message of this length.
pub fn item_head(message_bytes: usize) -> Vec<u8> {
    let mut head = Writer::default();
    head.length(2, message_bytes);
    head.0
}

/// One item, with its field number and length.
pub fn item(object: &Value) -> Result<Vec<u8>, ApiError> {
    let mut item = Writer::default();
    item.bytes(2, &encode_by_kind(object)?.0);
    Ok(item.0)
}
