//! Estimates the memory of a decoded value from its encoding, without decoding it.
//!
//! The size of the encoding says little: a long string stays as it is, and `[{"":0},…]` grows a hundredfold.

use api_machinery::negotiate::PROTOBUF;
use serde_json::Value;

/// A non-empty object allocates a whole B-tree node.
const OBJECT_BYTES: usize = 640;
/// A non-empty list allocates four items.
const LIST_BYTES: usize = 128;
/// Each further field or item, with spare capacity.
const MEMBER_BYTES: usize = 96;
/// The most that one byte of JSON can become.
const MAX_JSON_GROWTH: usize = (OBJECT_BYTES + MEMBER_BYTES) / 3 + 2;
/// Above this, it is worth finding out which punctuation is inside strings.
const MAX_ROUGH_OVERHEAD: usize = 1 << 20;
/// What a byte of protobuf becomes in a message of many small fields.
const PROTOBUF_GROWTH: usize = 64;
/// What YAML aliases can add within the reader's limits.
const ALIAS_BYTES: usize = 16 << 20;
/// What the `copy` operations of a JSON patch can add within their limit.
const COPY_BYTES: usize = 64 << 20;

/// The estimate for a whole JSON document.
pub fn json(bytes: &[u8]) -> usize {
    let rough = rough_overhead(bytes);
    bytes.len() + if rough > MAX_ROUGH_OVERHEAD { exact_overhead(bytes) } else { rough }
}

/// Whether the estimate for a JSON document is above `limit`. Short ones are not read.
pub fn exceeds(bytes: &[u8], limit: usize) -> bool {
    may_exceed(bytes.len(), limit) && json(bytes) > limit
}

/// Whether the estimate for a JSON document of this length can be above `limit`.
pub fn may_exceed(length: usize, limit: usize) -> bool {
    length.saturating_mul(MAX_JSON_GROWTH) > limit
}

/// An upper bound for a part of a JSON document, which may begin inside a string.
pub fn json_fragment(bytes: &[u8]) -> usize {
    bytes.len() + rough_overhead(bytes)
}

/// The estimate for a request body of a media type.
pub fn body(media: &str, bytes: &[u8]) -> usize {
    if media == PROTOBUF {
        return bytes.len() * PROTOBUF_GROWTH;
    }
    if media.ends_with("yaml") {
        // Quotes need not be balanced, and a key or a dash may open a collection.
        let blocks = count(bytes, b':') * OBJECT_BYTES / 2 + count(bytes, b'-') * MEMBER_BYTES;
        let aliases = if bytes.contains(&b'&') && bytes.contains(&b'*') { ALIAS_BYTES } else { 0 };
        return bytes.len() + rough_overhead(bytes) + blocks + aliases;
    }

    let copies = if media.ends_with("json-patch+json") && may_copy(bytes) { COPY_BYTES } else { 0 };
    json(bytes) + copies
}

/// Whether a JSON patch may have a `copy` operation.
fn may_copy(patch: &[u8]) -> bool {
    // "copy" may be written with escapes, and its letters are between U+0060 and U+007F.
    patch
        .windows(6)
        .any(|part| part == br#""copy""# || part.starts_with(br"\u006") || part.starts_with(br"\u007"))
}

/// The estimate for a value that is already decoded.
pub fn value(value: &Value) -> usize {
    let members = |count: usize| count.saturating_sub(1) * MEMBER_BYTES;
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            let inner: usize = fields.iter().map(|(key, field)| key.len() + self::value(field)).sum();
            OBJECT_BYTES + members(fields.len()) + inner
        }
        Value::Array(items) if !items.is_empty() => {
            LIST_BYTES + members(items.len()) + items.iter().map(list_item).sum::<usize>()
        }
        Value::String(text) => text.len(),
        _ => 0,
    }
}

/// An empty or null item becomes an object when it gets its defaults.
fn list_item(item: &Value) -> usize {
    let is_unset = item.is_null() || item.as_object().is_some_and(|fields| fields.is_empty());
    if is_unset { OBJECT_BYTES } else { value(item) }
}

fn count(bytes: &[u8], wanted: u8) -> usize {
    memchr::memchr_iter(wanted, bytes).count()
}

/// Counts punctuation inside strings too.
fn rough_overhead(bytes: &[u8]) -> usize {
    count(bytes, b'{') * OBJECT_BYTES + count(bytes, b'[') * LIST_BYTES + count(bytes, b',') * MEMBER_BYTES
}

fn exact_overhead(bytes: &[u8]) -> usize {
    let mut total = 0;
    let mut in_string = false;
    let mut escaped = false;
    for (at, byte) in bytes.iter().enumerate() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if in_string => escaped = true,
            b'"' => in_string = !in_string,
            _ if in_string => {}
            // An empty or null item of a list gets defaults.
            b'{' | b'n' if !bytes[..at].ends_with(b":") => total += OBJECT_BYTES,
            b'{' if bytes.get(at + 1) != Some(&b'}') => total += OBJECT_BYTES,
            b'[' if bytes.get(at + 1) != Some(&b']') => total += LIST_BYTES,
            b',' => total += MEMBER_BYTES,
            _ => {}
        }
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn structure_counts_and_text_does_not() {
        let dense = json!({"spec": vec![json!({"a": [1]}); 20_000]});
        let text = dense.to_string();
        assert!(json(text.as_bytes()).abs_diff(value(&dense)) <= text.len());
        assert!(exceeds(text.as_bytes(), 15 << 20));
        let quoted = json!({"data": {"dashboard.json": text}}).to_string();
        assert!(json(quoted.as_bytes()) < quoted.len() + 4096);
    }

    #[test]
    fn small_bodies_that_multiply_are_large() {
        let patch = "application/json-patch+json";
        for (media, text, large) in [
            (patch, r#"[{"op":"add","path":"/a","value":"\u003c"}]"#, false),
            (patch, r#"[{"op":"copy","from":"/a","path":"/b"}]"#, true),
            (patch, r#"[{"op":"\u0063opy","from":"/a","path":"/b"}]"#, true),
            ("application/apply-patch+yaml", "a: [1, 2]\nb: c", false),
            ("application/yaml", "a: &x [1, 2]\nb: *x", true),
        ] {
            assert_eq!(body(media, text.as_bytes()) > 1 << 20, large, "{text}");
        }
    }
}
