//! Encodes stored objects as protobuf without decoding them.
//!
//! An object keeps its message after its first list, packed against similar ones, so later lists only copy. What cannot
//! be encoded here goes through a decoded value, which also gives the errors.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use api_machinery::negotiate::Media;
use api_protobuf::{ENVELOPE_END, Transcoder};
use bytes::{Bytes, BytesMut};
use store::Packed;

use super::shared::{KeptMessages, MAX_COPIED_BYTES};
use super::table::{is_metadata, is_plain, write_metadata};
use crate::call::ResourceCall;
use crate::limits::memory::MemoryBudgets;
use crate::storage::watch::{CachedObject, ProtobufMessage, RetainedBytes};

/// Kept messages may take this fraction of the memory limit.
const MEMORY_DIVISOR: usize = 16;
/// The memory of a kept message besides its bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 96;

/// The protobuf encoder of one response.
pub struct ProtobufEncoder {
    transcoder: Transcoder,
    /// Whether the response has only the metadata of objects. Such messages are not kept.
    is_metadata: bool,
    /// Groups the keys of one resource for the packer.
    prefix: String,
    kept: Arc<KeptMessages>,
    max_kept_bytes: usize,
}

impl ProtobufEncoder {
    /// `None` unless the response is protobuf, of stored objects or their metadata.
    pub fn for_call(
        call: &ResourceCall,
        kept: &Arc<KeptMessages>,
        memory: &MemoryBudgets,
    ) -> Option<ProtobufEncoder> {
        let transcoder = match call.accept.format {
            Media::Protobuf if is_plain(call) => {
                Transcoder::new(&call.resource.api_version(), &call.resource.kind)
            }
            Media::Protobuf if is_metadata(call) => {
                Transcoder::new("meta.k8s.io/v1", "PartialObjectMetadata")
            }
            _ => return None,
        };

        Some(ProtobufEncoder {
            transcoder,
            is_metadata: is_metadata(call),
            prefix: key_prefix(&call.resource.plural),
            kept: kept.clone(),
            max_kept_bytes: memory.share(MEMORY_DIVISOR),
        })
    }

    /// The body of a response with one object.
    pub fn response(&self, object: &CachedObject) -> Option<Bytes> {
        let message = self.message(object, false)?;
        let mut out = BytesMut::new();
        write_framed(&self.transcoder.response_head(message.size()), &message, ENVELOPE_END, &mut out);
        Some(out.freeze())
    }

    /// Appends a watch event. Initial events are like a list.
    pub fn write_event(
        &self,
        kind: &str,
        object: &CachedObject,
        is_live: bool,
        out: &mut BytesMut,
    ) -> Option<()> {
        let message = self.message(object, !is_live)?;
        write_framed(&self.transcoder.event_head(kind, message.size()), &message, ENVELOPE_END, out);
        Some(())
    }

    /// Appends an item of a list.
    pub fn write_item(&self, object: &CachedObject, out: &mut BytesMut) -> Option<()> {
        let message = self.message(object, true)?;
        write_framed(&api_protobuf::list::item_head(message.size()), &message, &[], out);
        Some(())
    }

    /// The length of what [`ProtobufEncoder::write_item`] appends.
    pub fn item_size(&self, object: &CachedObject) -> Option<usize> {
        let size = match self.cached_message(object) {
            Some(known) => known.size,
            None => self.message(object, true)?.size(),
        };
        Some(api_protobuf::list::item_head(size).len() + size)
    }

    fn cached_message<'a>(&self, object: &'a CachedObject) -> Option<&'a ProtobufMessage> {
        if self.is_metadata {
            return None;
        }
        object.protobuf.get().map(Box::as_ref)
    }

    fn message(&self, object: &CachedObject, keep: bool) -> Option<Packed> {
        if let Some((kept, _)) = self.cached_message(object).and_then(|known| known.kept.as_ref()) {
            return Some(kept.clone());
        }
        if object.is_unreadable() || (self.is_metadata && object.revision == 0) {
            return None;
        }

        let mut json = BytesMut::new();
        if self.is_metadata {
            write_metadata(object, &mut json);
        } else {
            object.write_json(&mut json);
        }
        let message = self.transcoder.message(&json)?;

        if keep && !self.is_metadata {
            object.protobuf.get_or_init(|| {
                Box::new(ProtobufMessage { size: message.len(), kept: self.keep(object, &message) })
            });
        }
        Some(Bytes::from(message).into())
    }

    fn keep(&self, object: &CachedObject, message: &[u8]) -> Option<(Packed, RetainedBytes)> {
        if message.len() > MAX_COPIED_BYTES || self.kept.bytes.load(Ordering::Relaxed) > self.max_kept_bytes {
            return None;
        }

        let key = [self.prefix.as_str(), &*object.key].concat();
        let message = Bytes::copy_from_slice(message);
        let packed = self.kept.packer.lock().pack(&key, message, None);
        let counted = RetainedBytes::new(&self.kept.bytes, packed.footprint() + MESSAGE_OVERHEAD_BYTES);
        Some((packed, counted))
    }
}

/// The packer recognizes Secrets by the prefix that they have in the store.
fn key_prefix(plural: &str) -> String {
    format!("/registry/{plural}/")
}

fn write_framed(head: &[u8], message: &Packed, tail: &[u8], out: &mut BytesMut) {
    out.reserve(head.len() + message.size() + tail.len());
    out.extend_from_slice(head);
    message.append_to(out, 0);
    out.extend_from_slice(tail);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_messages_of_secrets_share_no_bytes() {
        for (plural, is_shared) in [("configmaps", true), ("secrets", false)] {
            let mut packer = store::Packer::default();
            let message = Bytes::from("x".repeat(1000));
            let keys = ["n/a-1", "n/a-2"].map(|key| key_prefix(plural) + key);
            let packed = keys.map(|key| packer.pack(&key, message.clone(), None));
            assert_eq!(packed[1].as_whole().is_none(), is_shared, "{plural}");
        }
    }

    #[test]
    fn messages_are_kept_within_their_budget_and_until_their_object_goes() {
        let transcoder = Transcoder::new("v1", "ConfigMap");
        let kept = Arc::<KeptMessages>::default();
        let prefix = key_prefix("configmaps");
        let protobuf = ProtobufEncoder {
            transcoder,
            is_metadata: false,
            prefix,
            kept: kept.clone(),
            max_kept_bytes: 1500,
        };
        let objects = Vec::from_iter((1..=6).map(|revision| {
            let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"a": "b".repeat(1000)}});
            CachedObject::new("n/a", crate::storage::encode(&object).expect("stored"), revision)
        }));
        for object in objects.iter().chain(&objects) {
            let value = object.value().expect("decoded");
            let mut item = BytesMut::new();
            assert_eq!(protobuf.response(object), api_protobuf::encode_response(&value).ok());
            protobuf.write_item(object, &mut item).expect("encoded");
            assert_eq!(item, api_protobuf::list::item(&value).expect("encoded"));
            assert_eq!(protobuf.item_size(object), Some(item.len()));
        }
        let is_kept = |object: &&CachedObject| {
            protobuf.cached_message(object).is_some_and(|known| known.kept.is_some())
        };
        assert_eq!(objects.iter().filter(is_kept).count(), 3);
        drop(objects);
        assert_eq!(kept.bytes.load(Ordering::Relaxed), 0);
    }
}
