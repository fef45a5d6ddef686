//! One revision of one object as the cache keeps it: bytes, and on demand a small index and a shared value.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock, Weak};

use api_machinery::resource::Resource;
use api_machinery::status::{ApiError, Details, Reason};
use api_machinery::{encode, meta, partial, unreadable};
use bytes::{Bytes, BytesMut};
use offload::Mutex;
use serde_json::Value;
use store::Packed;

const LABELS: &str = "/metadata/labels";

/// The labels and fields that selectors read. There is one per revision, so its strings share one allocation.
#[derive(Debug, Default)]
pub struct SelectorIndex {
    text: Box<str>,
    /// Keys and values, in key order.
    labels: Box<[(Span, Span)]>,
    /// Values of the resource's selectable fields, in the order in which the resource declares them.
    fields: Box<[Span]>,
}

/// A part of an index's text.
type Span = Range<u32>;

impl SelectorIndex {
    /// Reads the index off an object.
    pub fn of(resource: &Resource, object: &Value) -> SelectorIndex {
        let mut text = String::with_capacity(256);
        let end = |text: &str| u32::try_from(text.len()).expect("objects have megabytes at most");
        let mut add = |part: &str| {
            let start = end(&text);
            text.push_str(part);
            start..end(&text)
        };

        let labels = meta::labels(object).into_iter().flatten();
        let labels = labels.filter_map(|(key, value)| Some((add(key), add(value.as_str()?)))).collect();
        let fields = resource.selectable.iter().map(|field| add(&field.value(object))).collect();
        SelectorIndex { text: text.as_str().into(), labels, fields }
    }

    fn part(&self, span: &Span) -> &str {
        &self.text[span.start as usize..span.end as usize]
    }

    /// The value of a label.
    pub fn label(&self, key: &str) -> Option<&str> {
        let position = self.labels.binary_search_by(|(name, _)| self.part(name).cmp(key)).ok()?;
        Some(self.part(&self.labels[position].1))
    }

    /// The keys and values of all labels.
    pub fn labels(&self) -> impl Iterator<Item = (&str, &str)> {
        self.labels.iter().map(|(key, value)| (self.part(key), self.part(value)))
    }

    /// The value of the selectable field at this position.
    pub fn field(&self, position: usize) -> Option<&str> {
        self.fields.get(position).map(|span| self.part(span))
    }
}

/// One revision of one object.
#[derive(Debug)]
pub struct CachedObject {
    /// The key below the resource's prefix: `namespace/name` or `name`.
    pub key: Box<str>,
    /// The stored bytes, shared with the store.
    pub packed: Packed,
    /// The revision that goes out as `resourceVersion`.
    pub revision: u64,
    index: OnceLock<Box<SelectorIndex>>,
    content: Mutex<Weak<Value>>,
    /// The positions of `apiVersion` and `kind`, each as 24 bits of offset and 8 of length; zero until the first JSON list.
    type_members: AtomicU64,
    /// Set by the first protobuf list that has it.
    pub(crate) protobuf: OnceLock<Box<ProtobufMessage>>,
    /// Set once it is superseded.
    pub(super) retained: OnceLock<Box<RetainedBytes>>,
}

/// An object's protobuf message.
#[derive(Debug)]
pub(crate) struct ProtobufMessage {
    pub size: usize,
    /// The message itself, if memory allows.
    pub kept: Option<(Packed, RetainedBytes)>,
}

/// Adds to a count of bytes until it is dropped.
#[derive(Debug)]
pub(crate) struct RetainedBytes {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl RetainedBytes {
    pub fn new(total: &Arc<AtomicUsize>, bytes: usize) -> RetainedBytes {
        total.fetch_add(bytes, Relaxed);
        RetainedBytes { total: total.clone(), bytes }
    }
}

impl Drop for RetainedBytes {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Relaxed);
    }
}

impl CachedObject {
    /// An object as the store holds it.
    pub fn new(key: &str, bytes: Bytes, revision: u64) -> CachedObject {
        CachedObject::from_packed(key, bytes.into(), revision)
    }

    pub(super) fn from_packed(key: &str, packed: Packed, revision: u64) -> CachedObject {
        // Stored bytes are copied into responses, so ciphertext must not pass for an object.
        let is_encrypted = packed.starts_with(store::PROVIDER_PREFIX);
        CachedObject {
            key: key.into(),
            packed: if is_encrypted {
                store::unreadable::marker("it is encrypted at rest").into()
            } else {
                packed
            },
            revision,
            index: OnceLock::new(),
            content: Mutex::new(Weak::new()),
            type_members: AtomicU64::new(0),
            protobuf: OnceLock::new(),
            retained: OnceLock::new(),
        }
    }

    /// The stored bytes. For most objects of the cache, each call expands a copy.
    pub fn bytes(&self) -> Bytes {
        self.packed.bytes()
    }

    /// The length of the stored bytes.
    pub fn size(&self) -> usize {
        self.packed.size()
    }

    /// The same state at another revision, which is what a deletion or a departure from a selector shows.
    pub fn at_revision(&self, revision: u64) -> CachedObject {
        CachedObject::from_packed(&self.key, self.packed.clone(), revision)
    }

    /// The namespace, empty for cluster-scoped objects.
    pub fn namespace(&self) -> &str {
        self.key.split_once('/').map_or("", |(namespace, _)| namespace)
    }

    /// The name.
    pub fn name(&self) -> &str {
        self.key.split_once('/').map_or(&self.key, |(_, name)| name)
    }

    /// Whether the store could not read the value. Only the key and the revision are known then.
    pub fn is_unreadable(&self) -> bool {
        self.unreadable_reason().is_some()
    }

    fn unreadable_reason(&self) -> Option<&str> {
        store::unreadable::reason(self.packed.as_whole()?)
    }

    /// The error for a request that needs this object although it cannot be read.
    pub fn read_error(&self, resource: &Resource) -> ApiError {
        let reason = self.unreadable_reason().unwrap_or("it does not decode");
        let message = format!(
            "failed to read {} {:?} from the storage: {reason}; a cluster administrator can restore or delete it",
            resource.qualified_plural(),
            self.key
        );

        let group = resource.group.to_string();
        let kind = resource.plural.to_string();
        let details = Details { name: self.name().to_owned(), group, kind, ..Details::default() };
        ApiError::new(Reason::StorageReadError, message).with_details(details)
    }

    /// Fails if the store could not read the value.
    pub fn require_readable(&self, resource: &Resource) -> Result<(), ApiError> {
        if self.is_unreadable() { Err(self.read_error(resource)) } else { Ok(()) }
    }

    /// What is sent in place of an unreadable object to clients that accept it; `None` if it is readable.
    pub fn placeholder(&self) -> Option<Value> {
        self.is_unreadable().then(|| unreadable::placeholder(self.namespace(), self.name(), self.revision))
    }

    /// The index, built at the first selector that needs it.
    pub fn selector_index(&self, resource: &Resource) -> &SelectorIndex {
        self.index.get_or_init(|| {
            let fields = resource.selectable.iter().flat_map(|field| &field.pointers);
            let pointers: Vec<&str> = fields.map(|pointer| &**pointer).chain([LABELS]).collect();
            match partial::read(&self.bytes(), &pointers) {
                Ok(value) => Box::new(SelectorIndex::of(resource, &value)),
                Err(error) => {
                    self.log_decode_error(&error);
                    Box::default()
                }
            }
        })
    }

    /// The object as a value with its `resourceVersion`, as clients see it.
    pub fn value(&self) -> Option<Arc<Value>> {
        self.decode(encode::parse).map(Arc::new)
    }

    /// The value without `managedFields`, shared while any reader holds it. Not for updates or responses.
    pub fn shared_value(&self) -> Option<Arc<Value>> {
        let mut shared = self.content.lock();
        if let Some(value) = shared.upgrade() {
            return Some(value);
        }

        let value = Arc::new(self.decode(encode::parse_without_managed_fields)?);
        *shared = Arc::downgrade(&value);
        Some(value)
    }

    /// Appends the JSON that clients see. Revision 0 is that of an object that was not stored.
    pub fn write_json(&self, out: &mut BytesMut) {
        if self.revision == 0 {
            return self.packed.append_to(out, 0);
        }
        if let Some(placeholder) = self.placeholder() {
            return out.extend_from_slice(placeholder.to_string().as_bytes());
        }

        // A delta is expanded straight into the response.
        let prefix = encode::PREFIX.as_bytes();
        if !self.packed.starts_with(prefix) {
            return self.write_null_on_error(Err(encode::EncodeError::NotStored), out);
        }
        out.reserve(self.size() + encode::MAX_REVISION_BYTES);
        encode::write_head(out, self.revision);
        self.packed.append_to(out, prefix.len());
    }

    /// Like [`CachedObject::write_json`], without `apiVersion` and `kind`. Only the first call looks for them.
    pub fn write_untyped_json(&self, out: &mut BytesMut) {
        let prefix = encode::PREFIX.as_bytes();
        // The members are only ever looked for in an object that has the prefix.
        if self.type_members.load(Relaxed) == 0 && !self.packed.starts_with(prefix) {
            return self.write_json(out);
        }

        out.reserve(self.size() + encode::MAX_REVISION_BYTES);
        let [first, second] = self.type_members();
        if self.revision == 0 {
            return self.packed.append_except(out, &[first, second]);
        }
        encode::write_head(out, self.revision);
        self.packed.append_except(out, &[0..prefix.len(), first, second]);
    }

    fn type_members(&self) -> [Range<usize>; 2] {
        let known = self.type_members.load(Relaxed);
        if known != 0 {
            return [unpack_range((known >> 32) as u32), unpack_range(known as u32)];
        }

        let found = encode::type_members(&self.bytes());
        if let (Some(first), Some(second)) = (pack_range(&found[0]), pack_range(&found[1])) {
            self.type_members.store((u64::from(first) << 32) | u64::from(second), Relaxed);
        }
        found
    }

    /// Appends its metadata as clients see it. The object must have been stored, and so have a revision.
    pub fn write_metadata(&self, out: &mut BytesMut) {
        if let Some(placeholder) = self.placeholder() {
            return out.extend_from_slice(placeholder["metadata"].to_string().as_bytes());
        }
        self.write_null_on_error(encode::splice_metadata_into(out, &self.bytes(), self.revision), out);
    }

    fn write_null_on_error(&self, outcome: Result<(), encode::EncodeError>, out: &mut BytesMut) {
        if let Err(error) = outcome {
            self.log_decode_error(&error);
            out.extend_from_slice(b"null");
        }
    }

    fn decode(&self, parse: fn(&[u8], u64) -> Result<Value, encode::EncodeError>) -> Option<Value> {
        let mut value =
            parse(&self.bytes(), self.revision).inspect_err(|error| self.log_decode_error(error)).ok()?;
        if self.revision == 0 {
            api_machinery::meta::set_text(&mut value, "resourceVersion", "");
        }
        Some(value)
    }

    /// The store verifies checksums, so this is a bug and not corruption.
    fn log_decode_error(&self, error: &encode::EncodeError) {
        if self.is_unreadable() {
            // Logged once, when it entered the cache.
            return;
        }
        tracing::error!(key = %self.key, revision = self.revision, %error, "failed to decode a stored object");
    }
}

/// 24 bits of offset and 8 of length; `None` if the range does not fit.
fn pack_range(range: &Range<usize>) -> Option<u32> {
    if range.start >= 1 << 24 || range.len() >= 1 << 8 {
        return None;
    }
    Some(((range.start << 8) | range.len()) as u32)
}

fn unpack_range(bits: u32) -> Range<usize> {
    let start = (bits >> 8) as usize;
    start..start + (bits & 0xff) as usize
}

/// A cached object in a set ordered by key.
#[derive(Clone, Debug)]
pub(super) struct Entry(pub Arc<CachedObject>);

impl Borrow<str> for Entry {
    fn borrow(&self) -> &str {
        &self.0.key
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Entry) -> bool {
        self.0.key == other.0.key
    }
}

impl Eq for Entry {}

impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Entry) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Entry {
    fn cmp(&self, other: &Entry) -> Ordering {
        self.0.key.cmp(&other.0.key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_untyped_item_lacks_only_its_own_version_and_kind() {
        let long = format!(r#","apiVersion":"{}","kind":"K""#, "v".repeat(300));
        for (members, kept) in [
            (r#","apiVersion":"v1","kind":"K""#, ""),
            (
                r#","apiVersion":"v1","count":1,"kind":"K","spec":{"kind":"b"}"#,
                r#","count":1,"spec":{"kind":"b"}"#,
            ),
            (r#","data":"\",\"kind\":\"K","kind":"K","apiVersion":"v1""#, r#","data":"\",\"kind\":\"K""#),
            (r#","kind":"K","spec":{}"#, r#","spec":{}"#),
            (long.as_str(), ""),
            ("", ""),
        ] {
            for (revision, member) in [(0, ""), (7, r#""resourceVersion":"7","#)] {
                let stored = format!(r#"{{"metadata":{{"kind":"a"}}{members}}}"#);
                let object = CachedObject::new("a", stored.into(), revision);
                let mut out = BytesMut::new();
                object.write_untyped_json(&mut out);
                object.write_untyped_json(&mut out);
                let expected = format!(r#"{{"metadata":{{{member}"kind":"a"}}{kept}}}"#);
                assert_eq!(String::from_utf8_lossy(&out), expected.repeat(2));
            }
        }
    }
}
