//! Parses JSON from users, registries and other servers.
//!
//! serde_json reserves one key for itself. When it builds a `Value`, it replaces an object with that key by the JSON in the key's
//! string, and counts that JSON's depth from zero. Such a document reads differently here than in Go, and can overflow the stack.
//! So the key is refused, and the API server stores no new object with it.

use memchr::{memchr, memmem};
use serde::Deserialize;
use serde::de::Error as _;

use crate::json::scan::{decode_string, string_end};

/// The key that serde_json does not read as a key.
pub const RESERVED_KEY: &str = "$serde_json::private::RawValue";

/// An object has [`RESERVED_KEY`].
#[derive(Debug, thiserror::Error)]
#[error("the key {RESERVED_KEY:?} is reserved")]
pub struct ReservedKeyError;

/// `serde_json::from_slice` for a type that is or contains a `Value`.
pub fn from_slice<'a, T: Deserialize<'a>>(json: &'a [u8]) -> serde_json::Result<T> {
    refuse_reserved_key(json)?;
    serde_json::from_slice(json)
}

/// `serde_json::from_str` for a type that is or contains a `Value`.
pub fn from_str<'a, T: Deserialize<'a>>(json: &'a str) -> serde_json::Result<T> {
    refuse_reserved_key(json.as_bytes())?;
    serde_json::from_str(json)
}

fn refuse_reserved_key(json: &[u8]) -> serde_json::Result<()> {
    if has_reserved_key(json) { Err(serde_json::Error::custom(ReservedKeyError)) } else { Ok(()) }
}

/// Checks a key for a decoder that builds a `Value` itself, since that value may be written and parsed again.
pub fn check_key(key: &str) -> Result<(), ReservedKeyError> {
    if key == RESERVED_KEY { Err(ReservedKeyError) } else { Ok(()) }
}

/// Whether any object in the text has the key, however it is escaped.
pub fn has_reserved_key(json: &[u8]) -> bool {
    // Most documents lack its first character.
    if memchr(b'$', json).is_none() && memmem::find(json, br"\u0024").is_none() {
        return false;
    }

    let mut rest = json;
    while let Some(start) = memchr(b'"', rest)
        && let Some(end) = string_end(rest, start)
    {
        let string = &rest[start..end];
        rest = &rest[end..];

        let is_key = rest.trim_ascii_start().starts_with(b":");
        if is_key
            && string.len() > RESERVED_KEY.len()
            && decode_string(string).is_some_and(|key| key == RESERVED_KEY)
        {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::decode;
    use crate::patch::json::Patch;

    #[test]
    fn serde_json_misreads_the_key() {
        let text = json!({RESERVED_KEY: "[1]"}).to_string();
        assert_eq!(serde_json::from_str::<Value>(&text).expect("JSON"), json!([1]));
    }

    #[test]
    fn the_key_is_refused_in_any_spelling() {
        for key in [
            RESERVED_KEY.to_owned(),
            RESERVED_KEY.replace('$', r"\u0024"),
            RESERVED_KEY.replace(':', r"\u003A"),
        ] {
            let text = format!(r#"{{"a\"": ["\\", {{"{key}" : "1"}}]}}"#);

            assert!(from_str::<Value>(&text).is_err(), "{text}");
            assert!(from_slice::<Value>(text.as_bytes()).is_err(), "{text}");
            assert!(decode::json(text.as_bytes(), None).is_err(), "{text}");
            assert!(decode::yaml(format!("b: {text}").as_bytes(), None).is_err(), "{text}");
        }
    }

    #[test]
    fn a_json_patch_may_only_remove_it() {
        for (operation, is_allowed) in
            [("add", false), ("replace", false), ("move", false), ("copy", false), ("remove", true)]
        {
            let patch =
                json!([{"op": operation, "from": "/a", "path": format!("/{RESERVED_KEY}"), "value": "1"}]);
            assert_eq!(Patch::parse(patch.to_string()).is_ok(), is_allowed, "{operation}");
        }
    }

    #[test]
    fn text_that_only_mentions_it_is_accepted() {
        let quoted = json!({RESERVED_KEY: "1"}).to_string();
        let value = json!({"a": RESERVED_KEY, "b": quoted, format!("f:{RESERVED_KEY}"): {}});
        assert_eq!(from_str::<Value>(&value.to_string()).expect("JSON"), value);
    }
}
