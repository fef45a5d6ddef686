//! Decodes request bodies within limits on size and depth, and collects unknown and duplicate fields.
//!
//! With a schema, unknown fields are dropped, and `null` counts as absent unless the field is nullable.
//! [`crate::structural`] applies the `fieldValidation` directive and checks types.

pub mod yaml;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;

use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use serde_json::map::Entry;
use serde_json::{Map, Number, Value};
use small_code::StableSort;

use crate::field::{Path, go_quote};
use crate::json::untrusted_json::{self, ReservedKeyError};
use crate::schema::{Kind, View};
use crate::status::ApiError;

/// The size limit of a request body.
pub const MAX_BYTES: usize = 3 * 1024 * 1024;

/// The nesting limit of a value, in a request and in storage. It bounds the recursion of every traversal.
pub const MAX_DEPTH: usize = 127;

/// The approximate memory limit of a decoded body. A body of many small values takes many times its own size.
pub const MAX_DECODED_BYTES: usize = 48 << 20;
/// The memory charged for a list item; lists grow by doubling.
const ITEM_BYTES: usize = 64;
/// The memory charged for a field, in a half-empty B-tree node.
pub(crate) const FIELD_BYTES: usize = 112;
/// The memory charged for a non-empty object.
const OBJECT_BYTES: usize = 600;

const MAX_FINDINGS: usize = 100;

/// The text formats of request bodies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// `application/json`.
    Json,
    /// `application/yaml`.
    Yaml,
}

/// A decoded value, with its unknown and duplicate fields.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decoded {
    /// The decoded value. Of duplicate fields the last wins.
    pub value: Value,
    /// `unknown field "spec.foo"`, `duplicate field "spec.bar"`, each once and in upstream's order.
    pub findings: Vec<String>,
    /// How many of the first findings are about duplicate YAML keys.
    pub duplicate_keys: usize,
}

/// A body that cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// More than [`MAX_BYTES`].
    #[error("limit is {MAX_BYTES}")]
    TooLarge,
    /// More than [`MAX_DEPTH`] levels.
    #[error("exceeded max depth")]
    TooDeep,
    /// More than [`MAX_DECODED_BYTES`] in memory.
    #[error("the body holds too many values")]
    TooMany,
    /// A syntax error in JSON.
    #[error("json parse error: {0}")]
    Json(String),
    /// Invalid YAML, or a value in it that does not fit.
    #[error(transparent)]
    Yaml(#[from] yaml::YamlError),
    /// Any other defect.
    #[error("{0}")]
    Malformed(String),
}

impl From<ReservedKeyError> for DecodeError {
    fn from(error: ReservedKeyError) -> DecodeError {
        DecodeError::Malformed(error.to_string())
    }
}

impl From<DecodeError> for ApiError {
    fn from(error: DecodeError) -> ApiError {
        match error {
            DecodeError::TooLarge => ApiError::body_too_large(MAX_BYTES),
            DecodeError::TooMany => ApiError::too_large(error),
            other => ApiError::bad_request(other.to_string()),
        }
    }
}

/// Reads a body. Without a schema every field is known and `null` is kept.
pub fn decode(format: Format, bytes: &[u8], schema: Option<View<'_>>) -> Result<Decoded, DecodeError> {
    match format {
        Format::Json => json(bytes, schema),
        Format::Yaml => yaml(bytes, schema),
    }
}

/// Reads JSON.
pub fn json(bytes: &[u8], schema: Option<View<'_>>) -> Result<Decoded, DecodeError> {
    read_json(bytes, schema, Findings::new(schema))
}

/// Reads JSON that another API server has stored. Unlike a request, it may have [the reserved key](untrusted_json).
pub fn stored_json(bytes: &[u8]) -> Result<Value, DecodeError> {
    let findings = Findings { allows_reserved_key: true, ..Findings::default() };
    Ok(read_json(bytes, None, findings)?.value)
}

fn read_json(bytes: &[u8], schema: Option<View<'_>>, findings: Findings) -> Result<Decoded, DecodeError> {
    if bytes.len() > MAX_BYTES {
        return Err(DecodeError::TooLarge);
    }
    if brackets_too_deep(bytes) {
        return Err(DecodeError::TooDeep);
    }

    let findings = RefCell::new(findings);
    let mut reader = serde_json::Deserializer::from_slice(bytes);
    let seed = ValueSeed { path: Path::root(), schema, findings: &findings, depth: 0 };
    let value = seed.deserialize(&mut reader).and_then(|value| reader.end().map(|()| value));
    with_findings(value.map_err(|error| json_error(&error)), findings)
}

fn json_error(error: &serde_json::Error) -> DecodeError {
    if error.is_eof() {
        return DecodeError::Malformed("unexpected end of JSON input".to_owned());
    }
    DecodeError::Json(error.to_string())
}

/// Whether JSON nests deeper than [`MAX_DEPTH`]. This runs first, since unknown fields are skipped without being
/// counted.
pub fn brackets_too_deep(bytes: &[u8]) -> bool {
    // Counting is vectorized, and most objects have too few brackets.
    if memchr::memchr_iter(b'[', bytes).count() + memchr::memchr_iter(b'{', bytes).count() <= MAX_DEPTH {
        return false;
    }

    let mut depth = 0_usize;
    let mut at = 0;
    while let Some(byte) = bytes.get(at) {
        match byte {
            b'"' => at = crate::json::scan::string_end(bytes, at).unwrap_or(bytes.len()) - 1,
            b'[' | b'{' if depth == MAX_DEPTH => return true,
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        at += 1;
    }
    false
}

/// Reads YAML as upstream does; see [`mod@yaml`].
pub fn yaml(bytes: &[u8], schema: Option<View<'_>>) -> Result<Decoded, DecodeError> {
    yaml::decode(bytes, schema)
}

fn with_findings(
    value: Result<Value, DecodeError>,
    findings: RefCell<Findings>,
) -> Result<Decoded, DecodeError> {
    let findings = findings.into_inner();
    if let Some(limit) = findings.exceeded_limit {
        return Err(limit);
    }
    value.map(|value| Decoded { value, findings: findings.into_list(), duplicate_keys: 0 })
}

/// Whether a value is nested too deeply to be stored, such as after a patch.
pub fn is_too_deep(value: &Value) -> bool {
    fn exceeds_depth(value: &Value, left: usize) -> bool {
        match value {
            Value::Object(fields) => left == 0 || fields.values().any(|value| exceeds_depth(value, left - 1)),
            Value::Array(items) => left == 0 || items.iter().any(|value| exceeds_depth(value, left - 1)),
            _ => false,
        }
    }
    exceeds_depth(value, MAX_DEPTH)
}

/// The approximate memory used by a value that is being decoded.
#[derive(Debug, Default)]
pub struct MemoryBudget(usize);

impl MemoryBudget {
    /// Charges one list item.
    pub fn charge_item(&mut self) -> Result<(), DecodeError> {
        self.charge(ITEM_BYTES)
    }

    /// Charges one field of an object that already has `others`.
    pub fn charge_field(&mut self, key: &str, others: usize) -> Result<(), DecodeError> {
        self.charge(FIELD_BYTES + key.len() + if others == 0 { OBJECT_BYTES } else { 0 })
    }

    fn charge(&mut self, bytes: usize) -> Result<(), DecodeError> {
        self.0 += bytes;
        if self.0 > MAX_DECODED_BYTES { Err(DecodeError::TooMany) } else { Ok(()) }
    }
}

/// The passes in which upstream's `schemaCoercingDecoder` reads a custom resource. A built-in kind has only the first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Pass {
    Parsing,
    Metadata,
    Pruning,
    EmbeddedMetadata,
}

/// Deduplicated strict decoding errors, and the memory used so far.
#[derive(Default)]
pub(crate) struct Findings {
    list: Vec<(Pass, String)>,
    seen: BTreeSet<String>,
    memory: MemoryBudget,
    /// Why the visitor gave up. A deserializer's own error could carry that only as text.
    exceeded_limit: Option<DecodeError>,
    is_custom_resource: bool,
    allows_reserved_key: bool,
}

impl Findings {
    pub(crate) fn new(root: Option<View<'_>>) -> Findings {
        let metadata = root.and_then(|root| root.field("metadata"));
        let is_custom_resource = metadata.is_some_and(|metadata| metadata.resolve().is_custom_metadata);
        Findings { is_custom_resource, ..Findings::default() }
    }

    /// Those of parsing are in the order of the bytes, and those of each later pass are sorted.
    pub(crate) fn into_list(mut self) -> Vec<String> {
        self.list.stable_sort_by(|a, b| if a.0 == Pass::Parsing { a.0.cmp(&b.0) } else { a.cmp(b) });
        self.list.into_iter().map(|(_, message)| message).collect()
    }

    fn count(&self) -> usize {
        self.list.len()
    }

    pub(crate) fn add_unknown(&mut self, path: &Path<'_>, parent: View<'_>) {
        if self.count() >= MAX_FINDINGS {
            return;
        }

        let pass = if !self.is_custom_resource {
            Pass::Parsing
        } else if !parent.resolve().is_custom_metadata {
            Pass::Pruning
        } else if path.to_string().starts_with("metadata.") {
            Pass::Metadata
        } else {
            Pass::EmbeddedMetadata
        };
        self.add(pass, finding("unknown", path));
    }

    /// Upstream parses a custom resource without its schema, so an unknown field can be a duplicate too. The findings of the
    /// field's object start at `first`.
    fn add_if_repeated(&mut self, path: &Path<'_>, first: usize) {
        if self.is_custom_resource && self.count() < MAX_FINDINGS {
            let unknown = finding("unknown", path);
            if self.list[first..].iter().any(|(_, message)| *message == unknown) {
                self.add_duplicate(path);
            }
        }
    }

    fn add_duplicate(&mut self, path: &Path<'_>) {
        if self.count() < MAX_FINDINGS {
            self.add(Pass::Parsing, finding("duplicate", path));
        }
    }

    fn add(&mut self, pass: Pass, message: String) {
        if self.seen.insert(message.clone()) {
            self.list.push((pass, message));
        }
    }
}

fn finding(what: &str, path: &Path<'_>) -> String {
    format!("{what} field {}", go_quote(&path.to_string()))
}

/// Deserializes the value at one path.
struct ValueSeed<'a> {
    path: Path<'a>,
    schema: Option<View<'a>>,
    findings: &'a RefCell<Findings>,
    depth: usize,
}

impl<'de> DeserializeSeed<'de> for ValueSeed<'_> {
    type Value = Value;

    fn deserialize<D: de::Deserializer<'de>>(self, reader: D) -> Result<Value, D::Error> {
        reader.deserialize_any(self)
    }
}

impl ValueSeed<'_> {
    fn child_depth<E: de::Error>(&self) -> Result<usize, E> {
        if self.depth >= MAX_DEPTH { Err(self.give_up(DecodeError::TooDeep)) } else { Ok(self.depth + 1) }
    }

    fn give_up<E: de::Error>(&self, limit: DecodeError) -> E {
        E::custom(self.findings.borrow_mut().exceeded_limit.insert(limit))
    }
}

impl<'de> Visitor<'de> for ValueSeed<'_> {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Value, E> {
        Number::from_f64(value).map(Value::Number).ok_or_else(|| E::custom("a number must be finite"))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_string<E: de::Error>(self, value: String) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_some<D: de::Deserializer<'de>>(self, reader: D) -> Result<Value, D::Error> {
        self.deserialize(reader)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let depth = self.child_depth()?;
        let schema = self.schema.and_then(View::items);

        let mut list = Vec::new();
        loop {
            let path = self.path.index(list.len());
            let seed = ValueSeed { path, schema, findings: self.findings, depth };
            let Some(item) = items.next_element_seed(seed)? else {
                return Ok(Value::Array(list));
            };
            let charged = self.findings.borrow_mut().memory.charge_item();
            charged.map_err(|limit| self.give_up::<A::Error>(limit))?;
            list.push(item);
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let depth = self.child_depth()?;
        let first_finding = self.findings.borrow().count();
        let mut fields = Map::new();
        while let Some(key) = entries.next_key::<String>()? {
            if !self.findings.borrow().allows_reserved_key {
                untrusted_json::check_key(&key).map_err(de::Error::custom)?;
            }

            let others = fields.len();
            let entry = fields.entry(key);
            let path = self.path.child(entry.key());
            let schema = self.schema.and_then(|parent| parent.field(entry.key()));

            if schema.is_none()
                && let Some(parent) = self.schema
                && is_closed(parent)
            {
                entries.next_value::<de::IgnoredAny>()?;
                let mut findings = self.findings.borrow_mut();
                findings.add_if_repeated(&path, first_finding);
                findings.add_unknown(&path, parent);
                continue;
            }
            if matches!(entry, Entry::Occupied(_)) {
                self.findings.borrow_mut().add_duplicate(&path);
            }

            let seed = ValueSeed { path, schema, findings: self.findings, depth };
            let value = entries.next_value_seed(seed)?;

            let is_absent = value.is_null()
                && self.schema.zip(schema).is_some_and(|(parent, schema)| null_is_absence(parent, schema));
            if !is_absent {
                let charged = self.findings.borrow_mut().memory.charge_field(entry.key(), others);
                charged.map_err(|limit| self.give_up::<A::Error>(limit))?;
                *entry.or_insert(Value::Null) = value;
            } else if let Entry::Occupied(earlier) = entry {
                earlier.remove();
            }
        }
        Ok(Value::Object(fields))
    }
}

/// Whether an object may have only the fields that its schema declares.
pub(crate) fn is_closed(schema: View<'_>) -> bool {
    matches!(schema.kind(), Kind::Object(_)) && !schema.preserve_unknown()
}

/// Whether `null` in a field means that the field is not there.
pub(crate) fn null_is_absence(parent: View<'_>, schema: View<'_>) -> bool {
    // Defaulting could not restore the key of a map's entry.
    if matches!(parent.kind(), Kind::Map(_)) && schema.default().is_some() {
        return false;
    }

    // Free-form fields of built-in kinds may be null; CRDs declare which fields are nullable.
    !schema.nullable() && (*schema.kind() != Kind::Any || schema.preserve_unknown())
}

#[cfg(test)]
mod tests;
