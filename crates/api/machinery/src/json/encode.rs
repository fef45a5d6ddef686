//! The storage encoding of an object.
//!
//! Stored bytes are compact JSON that begins with `{"metadata":{` and has no `resourceVersion`, which is known only
//! after the commit. Readers get prefix, revision and remainder as three slices, without copying.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use crate::json::literal_json::{self, LiteralValue};

/// The prefix of every stored object.
pub const PREFIX: &str = "{\"metadata\":{";

/// A value that cannot be stored, or stored bytes that are malformed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    /// Not an object, or one without metadata.
    #[error("an object needs metadata with at least one field")]
    NoMetadata,
    /// Not in stored form.
    #[error("stored bytes do not begin with {PREFIX}")]
    NotStored,
    /// Not JSON.
    #[error("stored bytes are not JSON: {0}")]
    NotJson(String),
}

/// The stored form: metadata first, the rest in order of name, no `resourceVersion`.
pub fn stored(object: &Value) -> Result<Bytes, EncodeError> {
    write_stored(object, None, None)
}

/// The storage encoding with this JSON as `metadata.managedFields`, or with none if it is empty. The object's own list
/// is ignored.
pub fn stored_with_managed_fields(object: &Value, managed_fields: &str) -> Result<Bytes, EncodeError> {
    stored_with_section(object, managed_fields.as_bytes(), None)
}

/// The field names that lead to a value of an object, and the JSON that is written in its place.
pub type Splice<'a> = (&'a [&'a str], &'a [u8]);

/// Like [`stored_with_managed_fields`], for an object of which a section was not decoded.
pub fn stored_with_section(
    object: &Value,
    managed_fields: &[u8],
    section: Option<Splice<'_>>,
) -> Result<Bytes, EncodeError> {
    write_stored(object, Some(managed_fields), section)
}

fn write_stored(
    object: &Value,
    managed_fields: Option<&[u8]>,
    section: Option<Splice<'_>>,
) -> Result<Bytes, EncodeError> {
    let fields = object.as_object().ok_or(EncodeError::NoMetadata)?;
    let metadata = fields.get("metadata").and_then(Value::as_object).ok_or(EncodeError::NoMetadata)?;
    let spliced_size = managed_fields.map_or(0, <[u8]>::len) + section.map_or(0, |(_, json)| json.len());
    let mut out = Vec::with_capacity(4096 + spliced_size);

    out.extend_from_slice(PREFIX.as_bytes());
    for (key, value) in metadata {
        if key == "resourceVersion" || (managed_fields.is_some() && key == "managedFields") {
            continue;
        }
        if out.len() > PREFIX.len() {
            out.push(b',');
        }
        write_member(&mut out, key, value, None);
    }
    if out.len() == PREFIX.len() {
        return Err(EncodeError::NoMetadata);
    }

    if let Some(list) = managed_fields.filter(|list| !list.is_empty()) {
        out.extend_from_slice(b",\"managedFields\":");
        out.extend_from_slice(list);
    }
    out.push(b'}');

    for (key, value) in fields.iter().filter(|(key, _)| *key != "metadata") {
        out.push(b',');
        write_member(&mut out, key, value, section);
    }
    out.push(b'}');

    // Copied to drop spare capacity, since the bytes live as long as the object.
    Ok(Bytes::copy_from_slice(&out))
}

fn write_member(out: &mut Vec<u8>, key: &str, value: &Value, section: Option<Splice<'_>>) {
    serde_json::to_writer(&mut *out, key).expect("writing a string to memory cannot fail");
    out.push(b':');

    match (section, value) {
        (Some(([last], json)), _) if *last == key => out.extend_from_slice(json),
        (Some(([first, rest @ ..], json)), Value::Object(fields)) if *first == key => {
            out.push(b'{');
            for (index, (key, value)) in fields.iter().enumerate() {
                if index > 0 {
                    out.push(b',');
                }
                write_member(out, key, value, Some((rest, json)));
            }
            out.push(b'}');
        }
        _ => serde_json::to_writer(out, value).expect("a Value has string keys and finite numbers"),
    }
}

/// The pieces of an object at a revision, to be streamed one after the other.
pub fn chunks_at_revision(stored: &Bytes, revision: u64) -> Result<[Bytes; 3], EncodeError> {
    if !stored.starts_with(PREFIX.as_bytes()) {
        return Err(EncodeError::NotStored);
    }

    let mut member = BytesMut::with_capacity(MAX_REVISION_BYTES);
    write_revision(&mut member, revision);
    Ok([stored.slice(..PREFIX.len()), member.freeze(), stored.slice(PREFIX.len()..)])
}

/// The longest `resourceVersion` member, with its comma.
pub const MAX_REVISION_BYTES: usize = 41;

#[inline]
fn write_revision(out: &mut BytesMut, revision: u64) {
    out.extend_from_slice(br#""resourceVersion":""#);
    out.extend_from_slice(itoa::Buffer::new().format(revision).as_bytes());
    out.extend_from_slice(br#"","#);
}

/// Appends [`PREFIX`] and the revision. The rest of the stored bytes must follow.
#[inline]
pub fn write_head(out: &mut BytesMut, revision: u64) {
    out.extend_from_slice(PREFIX.as_bytes());
    write_revision(out, revision);
}

/// Appends the object at a revision to `out`.
pub fn splice_into(out: &mut BytesMut, stored: &[u8], revision: u64) -> Result<(), EncodeError> {
    let rest = stored.strip_prefix(PREFIX.as_bytes()).ok_or(EncodeError::NotStored)?;
    out.reserve(stored.len() + MAX_REVISION_BYTES);
    write_head(out, revision);
    out.extend_from_slice(rest);
    Ok(())
}

/// Appends the metadata of the object at a revision, and nothing else of it.
pub fn splice_metadata_into(out: &mut BytesMut, stored: &[u8], revision: u64) -> Result<(), EncodeError> {
    let (metadata, _) = split_metadata(stored).ok_or(EncodeError::NotStored)?;
    out.reserve(metadata.len() + MAX_REVISION_BYTES);
    out.extend_from_slice(b"{");
    write_revision(out, revision);
    out.extend_from_slice(&metadata[1..]);
    Ok(())
}

/// Splits a stored object into its metadata and the bytes after it.
fn split_metadata(stored: &[u8]) -> Option<(&[u8], &[u8])> {
    let metadata = stored.strip_prefix(&PREFIX.as_bytes()[..PREFIX.len() - 1])?;
    Some(metadata.split_at(crate::json::scan::value_end(metadata, 0)?))
}

/// The `apiVersion` of a stored object, if it directly follows the metadata, as it does unless a field sorts before it.
pub fn api_version(stored: &[u8]) -> Option<&str> {
    let (_, after_metadata) = split_metadata(stored)?;
    let rest = after_metadata.strip_prefix(b",\"apiVersion\":\"")?;
    let end = rest.iter().position(|byte| *byte == b'"')?;
    std::str::from_utf8(&rest[..end]).ok()
}

/// Where a stored object has its `apiVersion` and `kind`, each with the comma before it, in order. Ranges are empty at the
/// end of the object for members that it lacks. The scan stops after them, and so before `spec` and `status`.
pub fn type_members(stored: &[u8]) -> [Range<usize>; 2] {
    let mut ranges = [stored.len()..stored.len(), stored.len()..stored.len()];
    let mut found = 0;
    crate::json::scan::Cursor::new(stored).members(|key, cursor| {
        let comma = cursor.position() - key.len() - 2;
        cursor.skip()?;
        if comma > 0 && matches!(key, br#""apiVersion""# | br#""kind""#) {
            ranges[found] = comma..cursor.position();
            found += 1;
        }
        (found < ranges.len()).then_some(())
    });
    ranges
}

/// The object at a revision as one buffer.
pub fn splice_revision(stored: &[u8], revision: u64) -> Result<Bytes, EncodeError> {
    let mut out = BytesMut::new();
    splice_into(&mut out, stored, revision)?;
    Ok(out.freeze())
}

/// The object at a revision as a value.
pub fn parse(stored: &[u8], revision: u64) -> Result<Value, EncodeError> {
    let mut object: Value = parse_nested(stored).map_err(|error| EncodeError::NotJson(error.to_string()))?;
    crate::meta::set_resource_version(&mut object, revision);
    Ok(object)
}

/// Parses JSON that may be nested a few levels deeper than a request: `managedFields` add four to an object, a list two.
pub fn parse_nested(json: &[u8]) -> serde_json::Result<Value> {
    const EXTRA_LEVELS: usize = 8;
    parse_with_extra_levels(json, EXTRA_LEVELS)
}

/// serde_json's depth limit is fixed, so the outer levels are split off and their members parsed separately.
fn parse_with_extra_levels(json: &[u8], levels: usize) -> serde_json::Result<Value> {
    let member = |raw: &RawValue| parse_with_extra_levels(raw.get().as_bytes(), levels - 1);
    match (literal_json::from_slice(json), json.first()) {
        (Err(_), Some(b'{')) if levels > 0 => {
            let fields: BTreeMap<String, &RawValue> = serde_json::from_slice(json)?;
            fields.into_iter().map(|(key, raw)| Ok((key, member(raw)?))).collect()
        }
        (Err(_), Some(b'[')) if levels > 0 => {
            serde_json::from_slice::<Vec<&RawValue>>(json)?.into_iter().map(member).collect()
        }
        (parsed, _) => parsed,
    }
}

/// Parses without `managedFields`, which are as large as the rest of most objects and rarely needed.
pub fn parse_without_managed_fields(stored: &[u8], revision: u64) -> Result<Value, EncodeError> {
    let mut reader = serde_json::Deserializer::from_slice(stored);
    let object = SkipManaged::Object.deserialize(&mut reader);
    let mut object = object.map_err(|error| EncodeError::NotJson(error.to_string()))?;
    crate::meta::set_resource_version(&mut object, revision);
    Ok(object)
}

/// Deserializes an object or its metadata, skipping `managedFields`.
#[derive(Clone, Copy, PartialEq)]
enum SkipManaged {
    Object,
    Metadata,
}

impl<'de> DeserializeSeed<'de> for SkipManaged {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<Value, D::Error> {
        reader.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for SkipManaged {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object with metadata")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(key) = entries.next_key::<String>()? {
            match (self, key.as_str()) {
                (SkipManaged::Metadata, "managedFields") => {
                    entries.next_value::<IgnoredAny>()?;
                }
                (SkipManaged::Object, "metadata") => {
                    fields.insert(key, entries.next_value_seed(SkipManaged::Metadata)?);
                }
                _ => {
                    fields.insert(key, entries.next_value::<LiteralValue>()?.0);
                }
            }
        }
        Ok(Value::Object(fields))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn metadata_comes_first_and_the_revision_is_spliced_in() {
        let object = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a", "resourceVersion": "3"}, "spec": {},
        });
        let bytes = stored(&object).expect("has metadata");
        assert_eq!(&bytes[..], br#"{"metadata":{"name":"a"},"apiVersion":"v1","kind":"Pod","spec":{}}"#);
        let whole = splice_revision(&bytes, 17).expect("is stored form");
        let mut expected = object;
        expected["metadata"]["resourceVersion"] = "17".into();
        assert_eq!(serde_json::from_slice::<Value>(&whole).expect("JSON"), expected);
        assert_eq!(chunks_at_revision(&bytes, 17).expect("is stored form").concat(), whole);
        assert_eq!(parse(&bytes, 17).expect("is stored form"), expected);
    }

    #[test]
    fn managed_fields_are_written_verbatim() {
        let object = json!({"metadata": {"name": "a", "managedFields": [{"manager": "old"}]}, "spec": {}});
        let with = |list| stored_with_managed_fields(&object, list).expect("has metadata");
        assert_eq!(&with("[1]")[..], br#"{"metadata":{"name":"a","managedFields":[1]},"spec":{}}"#);
        assert_eq!(&with("")[..], br#"{"metadata":{"name":"a"},"spec":{}}"#);
        let read = parse_without_managed_fields(&with("[{\"manager\":\"m\"}]"), 3);
        assert_eq!(read, Ok(json!({"metadata": {"name": "a", "resourceVersion": "3"}, "spec": {}})));
        let elsewhere = json!({"metadata": {"name": "a"}, "spec": {"managedFields": [1]}});
        let read = parse_without_managed_fields(&stored(&elsewhere).expect("has metadata"), 3)
            .expect("is stored form");
        assert_eq!(read["spec"], elsewhere["spec"]);
        assert!(matches!(parse_without_managed_fields(b"{\"metadata\":1}", 3), Err(EncodeError::NotJson(_))));
    }

    #[test]
    fn versions_are_read_behind_the_metadata() {
        for (object, found) in [
            (json!({"apiVersion": "a/v1", "kind": "K", "metadata": {"name": "a\"}"}}), Some("a/v1")),
            (
                json!({"kind": "K", "metadata": {"name": "a", "managedFields": [{"apiVersion": "b/v1"}]}}),
                None,
            ),
            (json!({"Alpha": 1, "apiVersion": "a/v1", "metadata": {"name": "a"}}), None),
        ] {
            assert_eq!(api_version(&stored(&object).expect("a stored form")), found);
        }
        for bytes in ["", "{\"metadata\":{", "{\"metadata\":{}", "{\"metadata\":{},\"apiVersion\":\"a", "[]"]
        {
            assert_eq!(api_version(bytes.as_bytes()), None, "{bytes}");
        }
    }

    #[test]
    fn metadata_alone() {
        let object = json!({"apiVersion": "v1", "metadata": {"name": "}", "labels": {"a": "b"}}, "spec": {"metadata": 1}});
        let mut out = BytesMut::new();
        splice_metadata_into(&mut out, &stored(&object).expect("has metadata"), 7).expect("is stored form");
        let read: Value = serde_json::from_slice(&out).expect("JSON");
        assert_eq!(read, json!({"name": "}", "labels": {"a": "b"}, "resourceVersion": "7"}));
        assert_eq!(splice_metadata_into(&mut out, b"{\"metadata\":{", 7), Err(EncodeError::NotStored));
    }

    #[test]
    fn values_that_cannot_be_stored() {
        for value in
            [json!(1), json!({}), json!({"metadata": {}}), json!({"metadata": {"resourceVersion": "1"}})]
        {
            assert_eq!(stored(&value), Err(EncodeError::NoMetadata));
        }
        assert_eq!(splice_revision(b"{\"a\":1}", 1), Err(EncodeError::NotStored));
        assert!(matches!(parse(b"{\"metadata\":{", 1), Err(EncodeError::NotJson(_))));
    }
}
