//! Recently encoded watch events and large list items. Clients that get the same bytes share one buffer and the work.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use api_machinery::status::ApiError;
use bytes::{Bytes, BytesMut};
use offload::{Mutex, MutexGuard};
use store::Packer;

use crate::call::ResourceCall;
use crate::storage::watch::CachedObject;

const MAX_CACHE_BYTES: usize = 8 << 20;
/// Watchers get an event at about the same time, so older entries would only take memory.
const MAX_ENTRIES: usize = 256;
/// The memory of an entry besides its buffer.
const ENTRY_BYTES: usize = 256;
/// Objects above this size are sent in a frame of their own, which is always shared.
pub const MAX_COPIED_BYTES: usize = 64 << 10;

/// Everything that an encoding depends on.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct EncodingKey {
    revision: u64,
    object: Box<str>,
    /// The type of the event, or the position in a list.
    role: &'static str,
    form: Arc<str>,
    /// For tables, which show ages, this is the time in seconds.
    time: i64,
}

#[derive(Default)]
struct Entries {
    all: BTreeMap<EncodingKey, Bytes>,
    /// Oldest first.
    order: VecDeque<EncodingKey>,
    bytes: usize,
}

impl Entries {
    fn insert_and_evict(&mut self, key: EncodingKey, encoded: Bytes) {
        self.bytes += encoded.len() + ENTRY_BYTES;
        self.all.insert(key.clone(), encoded);
        self.order.push_back(key);

        while (self.bytes > MAX_CACHE_BYTES || self.order.len() > MAX_ENTRIES)
            && let Some(oldest) = self.order.pop_front()
        {
            self.bytes -= self.all.remove(&oldest).map_or(0, |bytes| bytes.len() + ENTRY_BYTES);
        }
    }
}

/// The account of the protobuf messages that objects keep.
#[derive(Default)]
pub struct KeptMessages {
    pub(super) packer: Mutex<Packer>,
    pub(super) bytes: Arc<AtomicUsize>,
}

/// The encodings that all responses of a server share.
#[derive(Default)]
pub struct SharedEncodings {
    entries: Mutex<Entries>,
    pub(super) messages: Arc<KeptMessages>,
}

/// The access of one response to the shared encodings.
pub struct Sharing {
    encodings: Arc<SharedEncodings>,
    form: Arc<str>,
}

impl SharedEncodings {
    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock()
    }

    pub fn for_call(self: &Arc<Self>, call: &ResourceCall) -> Sharing {
        let resource = &call.resource;
        let accept = call.accept;
        let form = format!(
            "{}/{}/{} {:?} {:?} {:?} {} {:?} {}",
            resource.group,
            resource.version,
            resource.plural,
            call.custom.as_ref().map(|custom| custom.since),
            accept.format,
            accept.transform,
            accept.meta_version,
            super::table::include_object(call),
            super::reduced_pods::applies_to(call),
        );
        Sharing { encodings: self.clone(), form: form.into() }
    }
}

impl Sharing {
    /// The encoding of a stored object, which `encode` writes unless another response has done so recently.
    pub fn get(
        &self,
        object: &CachedObject,
        role: &'static str,
        time: i64,
        encode: &mut dyn FnMut(&mut BytesMut) -> Result<(), ApiError>,
    ) -> Result<Bytes, ApiError> {
        let key = EncodingKey {
            revision: object.revision,
            object: object.key.clone(),
            role,
            form: self.form.clone(),
            time,
        };
        if let Some(known) = self.encodings.lock().all.get(&key) {
            return Ok(known.clone());
        }

        let mut out = BytesMut::new();
        encode(&mut out)?;
        let encoded = compact(out);

        // Encoding runs without the lock, so another response may have been faster.
        let mut entries = self.encodings.lock();
        if let Some(known) = entries.all.get(&key) {
            return Ok(known.clone());
        }
        entries.insert_and_evict(key, encoded.clone());
        Ok(encoded)
    }
}

/// Freezes a buffer without much spare capacity, which no budget would see.
pub fn compact(buffer: BytesMut) -> Bytes {
    if buffer.capacity() - buffer.len() > buffer.len() / 4 + 256 {
        Bytes::copy_from_slice(&buffer)
    } else {
        buffer.freeze()
    }
}
