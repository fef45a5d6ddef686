//! Reads and writes selected fields of a stored object without decoding the rest, which is most of the cost of a read.
//!
//! No schema, defaulting or field management applies: the caller must write valid values.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use crate::encode::EncodeError;

/// An object with at least what the stored one has at and below these partial, given as JSON pointers.
pub fn read(stored: &[u8], pointers: &[&str]) -> Result<Value, EncodeError> {
    let partial = Pointers(pointers).deserialize(&mut serde_json::Deserializer::from_slice(stored));
    // Decode everything in the rare case that a pointer passes through a non-object.
    partial.or_else(|_| serde_json::from_slice(stored)).map_err(not_json)
}

/// The stored form with all that `partial` holds: objects are merged, everything else is replaced, nothing is removed.
pub fn write(stored: &[u8], partial: &Value) -> Result<Bytes, EncodeError> {
    let mut out = Vec::with_capacity(stored.len() + 512);
    merge(std::str::from_utf8(stored).map_err(not_json)?, partial, Level::Object, &mut out)
        .map_err(not_json)?;
    Ok(Bytes::copy_from_slice(&out))
}

fn not_json(error: impl fmt::Display) -> EncodeError {
    EncodeError::NotJson(error.to_string())
}

/// A JSON key, borrowed unless it has escapes.
#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct Key<'a>(#[serde(borrow)] Cow<'a, str>);

struct Pointers<'a>(&'a [&'a str]);

impl<'de> DeserializeSeed<'de> for Pointers<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<Value, D::Error> {
        if self.0.contains(&"") { Value::deserialize(reader) } else { reader.deserialize_map(self) }
    }
}

impl<'de> Visitor<'de> for Pointers<'_> {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let (mut fields, mut inner) = (Map::new(), Vec::with_capacity(self.0.len()));
        while let Some(Key(key)) = entries.next_key()? {
            let step = match key.bytes().any(|byte| matches!(byte, b'~' | b'/')) {
                true => Cow::Owned(key.replace('~', "~0").replace('/', "~1")),
                false => Cow::Borrowed(&*key),
            };
            inner.clear();
            inner.extend(self.0.iter().filter_map(|pointer| below(pointer, &step)));
            if inner.is_empty() {
                entries.next_value::<IgnoredAny>()?;
            } else {
                fields.insert(key.into_owned(), entries.next_value_seed(Pointers(&inner))?);
            }
        }
        Ok(Value::Object(fields))
    }
}

/// The rest of a pointer that starts with this step.
fn below<'a>(pointer: &'a str, step: &str) -> Option<&'a str> {
    let (first, rest) = pointer.get(1..)?.split_at_checked(step.len())?;
    (matches!(rest.as_bytes(), [] | [b'/', ..]) && first == step).then_some(rest)
}

/// The position in an object, as far as it affects the key order of the storage encoding.
#[derive(Clone, Copy)]
enum Level {
    Object,
    Metadata,
    Other,
}

impl Level {
    /// The sort rank of a key relative to the alphabetically ordered ones, and the level of its value.
    fn of(self, key: &str) -> (i8, Level) {
        match (self, key) {
            (Level::Object, "metadata") => (-1, Level::Metadata),
            (Level::Metadata, "managedFields") => (1, Level::Other),
            _ => (0, Level::Other),
        }
    }
}

fn merge(text: &str, partial: &Value, level: Level, out: &mut Vec<u8>) -> serde_json::Result<()> {
    let Some(changed) = partial.as_object().filter(|_| text.starts_with('{')) else {
        return serde_json::to_writer(out, partial);
    };
    let mut members: BTreeMap<Key<'_>, &RawValue> = serde_json::from_str(text)?;
    for key in changed.keys() {
        members.entry(Key(key.into())).or_insert(RawValue::NULL);
    }
    let mut members = Vec::from_iter(members);
    members.sort_by_key(|(Key(key), _)| level.of(key).0);
    out.push(b'{');
    for (at, (Key(key), text)) in members.iter().enumerate() {
        out.extend((at > 0).then_some(b','));
        serde_json::to_writer(&mut *out, key)?;
        out.push(b':');
        match changed.get(&**key) {
            Some(partial) => merge(text.get(), partial, level.of(key).1, out)?,
            None => out.extend_from_slice(text.get().as_bytes()),
        }
    }
    out.push(b'}');
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::encode::{stored, stored_with};

    #[test]
    fn selected_fields_are_read_alone() {
        let object = json!({
            "metadata": {"name": "a", "labels": {"x/y": "1", "x~y": "2", "z": "3"}},
            "spec": {"node": "n", "nodeName": "m", "list": [{"a": 1}, 2], "deep": {"er": {"still": true}, "not": 0}},
            "status": "odd",
        });
        let bytes = stored(&object).expect("has metadata");
        let pointers =
            ["/metadata/labels/x~1y", "/metadata/labels/x~0y", "/spec/node", "/spec/deep/er", "/none"];
        let spec = json!({"node": "n", "deep": {"er": {"still": true}}});
        assert_eq!(
            read(&bytes, &pointers),
            Ok(json!({"metadata": {"labels": {"x/y": "1", "x~y": "2"}}, "spec": spec}))
        );
        for pointer in ["/spec/list/0/a", "/status/phase"] {
            assert_eq!(read(&bytes, &[pointer]).expect("is JSON").pointer(pointer), object.pointer(pointer));
        }
        assert!(read(b"{\"a\":", &["/a"]).is_err());
    }

    #[test]
    fn a_partial_write_equals_a_full_encoding() {
        let before = json!({"kind": "K", "metadata": {"name": "a"}, "spec": {"a\"": [1], "list": [1], "odd": 1, "z": {}}});
        let partial = json!({
            "metadata": {"labels": {"a": "b"}, "uid": "u"}, "spec": {"list": [2], "metadata": 1, "odd": {"a": 1}}, "status": {},
        });
        let after = json!({
            "kind": "K", "metadata": {"name": "a", "labels": {"a": "b"}, "uid": "u"},
            "spec": {"a\"": [1], "list": [2], "metadata": 1, "odd": {"a": 1}, "z": {}}, "status": {},
        });
        let bytes = stored_with(&before, "[1]").expect("has metadata");
        assert_eq!(write(&bytes, &partial), stored_with(&after, "[1]"));
        assert!(write(b"{\"a\":", &partial).is_err());
    }
}
