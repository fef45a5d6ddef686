//! Reads and writes some places of an object in stored form, and makes no tree of the rest: that is most of what reading costs.
//!
//! Deliberately absent: schemas, defaults and owners. Who writes here answers for what he writes.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use crate::encode::EncodeError;

/// An object with at least what the stored one has at and below these places, given as JSON pointers.
pub fn read(stored: &[u8], pointers: &[&str]) -> Result<Value, EncodeError> {
    let places = Places(pointers).deserialize(&mut serde_json::Deserializer::from_slice(stored));
    // Rarely something else than an object is on the way to a place.
    places.or_else(|_| serde_json::from_slice(stored)).map_err(not_json)
}

/// The stored form with all that `places` holds: objects are merged, everything else is replaced, nothing is removed.
pub fn write(stored: &[u8], places: &Value) -> Result<Bytes, EncodeError> {
    let mut out = Vec::with_capacity(stored.len() + 512);
    merge(std::str::from_utf8(stored).map_err(not_json)?, places, Level::Object, &mut out)
        .map_err(not_json)?;
    Ok(Bytes::copy_from_slice(&out))
}

fn not_json(error: impl fmt::Display) -> EncodeError {
    EncodeError::NotJson(error.to_string())
}

/// The name of a member, not copied unless it has escapes.
#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct Key<'a>(#[serde(borrow)] Cow<'a, str>);

struct Places<'a>(&'a [&'a str]);

impl<'de> DeserializeSeed<'de> for Places<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<Value, D::Error> {
        if self.0.contains(&"") { Value::deserialize(reader) } else { reader.deserialize_map(self) }
    }
}

impl<'de> Visitor<'de> for Places<'_> {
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
                fields.insert(key.into_owned(), entries.next_value_seed(Places(&inner))?);
            }
        }
        Ok(Value::Object(fields))
    }
}

/// What is left of a pointer, if this is its first step.
fn below<'a>(pointer: &'a str, step: &str) -> Option<&'a str> {
    let (first, rest) = pointer.get(1..)?.split_at_checked(step.len())?;
    (matches!(rest.as_bytes(), [] | [b'/', ..]) && first == step).then_some(rest)
}

/// Where in an object something is, as far as the order of the stored form depends on it.
#[derive(Clone, Copy)]
enum Level {
    Object,
    Metadata,
    Other,
}

impl Level {
    /// Whether a member comes before, among or behind those in order of name; and where that is which it holds.
    fn of(self, key: &str) -> (i8, Level) {
        match (self, key) {
            (Level::Object, "metadata") => (-1, Level::Metadata),
            (Level::Metadata, "managedFields") => (1, Level::Other),
            _ => (0, Level::Other),
        }
    }
}

fn merge(text: &str, places: &Value, level: Level, out: &mut Vec<u8>) -> serde_json::Result<()> {
    let Some(changed) = places.as_object().filter(|_| text.starts_with('{')) else {
        return serde_json::to_writer(out, places);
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
            Some(places) => merge(text.get(), places, level.of(key).1, out)?,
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
    fn places_are_read_without_the_rest() {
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
    fn what_is_written_is_what_the_whole_object_would_be_stored_as() {
        let before = json!({"kind": "K", "metadata": {"name": "a"}, "spec": {"a\"": [1], "list": [1], "odd": 1, "z": {}}});
        let places = json!({
            "metadata": {"labels": {"a": "b"}, "uid": "u"}, "spec": {"list": [2], "metadata": 1, "odd": {"a": 1}}, "status": {},
        });
        let after = json!({
            "kind": "K", "metadata": {"name": "a", "labels": {"a": "b"}, "uid": "u"},
            "spec": {"a\"": [1], "list": [2], "metadata": 1, "odd": {"a": 1}, "z": {}}, "status": {},
        });
        let bytes = stored_with(&before, "[1]").expect("has metadata");
        assert_eq!(write(&bytes, &places), stored_with(&after, "[1]"));
        assert!(write(b"{\"a\":", &places).is_err());
    }
}
