//! Reads and writes selected fields of a stored object without decoding the rest, which is most of the cost of a read.
//!
//! No schema, defaulting or field management applies: the caller must write valid values.

use std::borrow::Cow;

use bytes::Bytes;
use serde_json::{Map, Value};
use small_code::StableSort;

use crate::json::encode::EncodeError;
use crate::json::literal_json;
use crate::json::scan::{self, Cursor};

/// Decodes a partial object that has at least the values at these JSON pointers.
pub fn read(stored: &[u8], pointers: &[&str]) -> Result<Value, EncodeError> {
    match read_selected(&mut Cursor::new(stored), pointers) {
        Some(partial) => Ok(partial),
        // Decode everything in the rare case that a pointer passes through a non-object.
        None => literal_json::from_slice(stored).map_err(|error| EncodeError::NotJson(error.to_string())),
    }
}

/// Merges `partial` into a stored object: objects are merged, other values are replaced, and nothing is removed.
pub fn write(stored: &[u8], partial: &Value) -> Result<Bytes, EncodeError> {
    let mut out = Vec::with_capacity(stored.len() + 512);
    merge(stored, partial, Level::Object, &mut out).ok_or(EncodeError::NotStored)?;
    Ok(Bytes::copy_from_slice(&out))
}

fn read_selected(cursor: &mut Cursor<'_>, pointers: &[&str]) -> Option<Value> {
    if pointers.contains(&"") {
        return literal_json::from_slice(cursor.skip()?).ok();
    }

    let mut fields = Map::new();
    let mut inner = Vec::with_capacity(pointers.len());
    cursor.members(|key, cursor| {
        let key = scan::decode_string(key)?;
        let step = escape_step(&key);
        inner.clear();
        inner.extend(pointers.iter().filter_map(|pointer| strip_step(pointer, &step)));
        if inner.is_empty() {
            return cursor.skip().map(drop);
        }

        fields.insert(key.into_owned(), read_selected(cursor, &inner)?);
        Some(())
    })?;
    Some(Value::Object(fields))
}

/// A key as a step of a JSON pointer (RFC 6901).
fn escape_step(key: &str) -> Cow<'_, str> {
    if key.bytes().any(|byte| matches!(byte, b'~' | b'/')) {
        Cow::Owned(key.replace('~', "~0").replace('/', "~1"))
    } else {
        Cow::Borrowed(key)
    }
}

/// The rest of a pointer that starts with this step.
fn strip_step<'a>(pointer: &'a str, step: &str) -> Option<&'a str> {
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
    /// Whether a key sorts before (-1), among (0) or after (1) the alphabetically ordered ones.
    fn rank(self, key: &str) -> i8 {
        match (self, key) {
            (Level::Object, "metadata") => -1,
            (Level::Metadata, "managedFields") => 1,
            _ => 0,
        }
    }

    fn child(self, key: &str) -> Level {
        match (self, key) {
            (Level::Object, "metadata") => Level::Metadata,
            _ => Level::Other,
        }
    }
}

fn merge(text: &[u8], partial: &Value, level: Level, out: &mut Vec<u8>) -> Option<()> {
    let changed = match partial {
        Value::Object(changed) if text.starts_with(b"{") => changed,
        _ => return serde_json::to_writer(out, partial).ok(),
    };

    let mut members: Vec<(Cow<'_, str>, &[u8])> = Vec::with_capacity(16);
    Cursor::new(text).members(|key, cursor| {
        members.push((scan::decode_string(key)?, cursor.skip()?));
        Some(())
    })?;
    members.extend(changed.keys().map(|key| (Cow::Borrowed(key.as_str()), &b"null"[..])));

    // The sort is stable, so the stored value of a key comes first and stays.
    members.stable_sort_by(|(a, _), (b, _)| level.rank(a).cmp(&level.rank(b)).then_with(|| a.cmp(b)));
    members.dedup_by(|(a, _), (b, _)| a == b);

    out.push(b'{');
    for (at, (key, text)) in members.iter().enumerate() {
        if at > 0 {
            out.push(b',');
        }
        serde_json::to_writer(&mut *out, &**key).ok()?;
        out.push(b':');
        match changed.get(&**key) {
            Some(partial) => merge(text, partial, level.child(key), out)?,
            None => out.extend_from_slice(text),
        }
    }
    out.push(b'}');
    Some(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::json::encode::{stored, stored_with_managed_fields};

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
        let bytes = stored_with_managed_fields(&before, "[1]").expect("has metadata");
        assert_eq!(write(&bytes, &partial), stored_with_managed_fields(&after, "[1]"));
        assert!(write(b"{\"a\":", &partial).is_err());
    }
}
