//! Writes parts of stored JSON exactly as they would be printed after decoding them, which they nearly always are already.

use std::cmp::Ordering;

use serde_json::Value;

use crate::encode::parse_nested;
use crate::scan::{self, string_end};

/// Deeper values are decoded.
const MAX_DEPTH: usize = 64;
/// Longer integers may not fit 64 bits.
const MAX_DIGITS: usize = 18;

/// Appends a JSON value as `Value::to_string` gives it. `None` if it is not JSON.
pub fn write(json: &[u8], out: &mut Vec<u8>) -> Option<()> {
    if printed_end(json, 0, 0) == Some(json.len()) && has_short_escapes(json) {
        out.extend_from_slice(json);
        return Some(());
    }

    let value: Value = parse_nested(json).ok()?;
    serde_json::to_writer(out, &value).ok()
}

/// Whether the text is UTF-8, and has only the escapes that no printer writes differently.
fn has_short_escapes(json: &[u8]) -> bool {
    let Ok(mut rest) = std::str::from_utf8(json) else { return false };
    while let Some((_, escaped)) = rest.split_once('\\') {
        let Some(behind) = escaped.strip_prefix(['"', '\\', 'n', 'r', 't', 'b', 'f']) else { return false };
        rest = behind;
    }
    true
}

/// The end of the value at `at`, if it has no spaces, no fractions, and keys in ascending order.
fn printed_end(json: &[u8], mut at: usize, depth: usize) -> Option<usize> {
    let close = match *json.get(at)? {
        b'"' => return string_end(json, at),
        b'{' if depth < MAX_DEPTH => b'}',
        b'[' if depth < MAX_DEPTH => b']',
        _ => return scan::value_end(json, at).filter(|end| is_plain_scalar(&json[at..*end])),
    };
    if *json.get(at + 1)? == close {
        return Some(at + 2);
    }

    let mut previous = None;
    loop {
        at += 1;
        if close == b'}' {
            let end = string_end(json, at)?;
            if json[at] != b'"' || json.get(end) != Some(&b':') {
                return None;
            }

            let key = &json[at..end];
            if previous.is_some_and(|previous| !is_ascending(previous, key)) {
                return None;
            }
            previous = Some(key);
            at = end + 1;
        }

        at = printed_end(json, at, depth + 1)?;
        match *json.get(at)? {
            b',' => {}
            other => return (other == close).then_some(at + 1),
        }
    }
}

fn is_plain_scalar(text: &[u8]) -> bool {
    match text.strip_prefix(b"-").unwrap_or(text) {
        digits @ [b'1'..=b'9', ..] => digits.len() <= MAX_DIGITS && digits.iter().all(u8::is_ascii_digit),
        _ => matches!(text, b"0" | b"true" | b"false" | b"null"),
    }
}

/// Whether the value of one string sorts before that of another. Both are given as they are written.
pub fn is_ascending(first: &[u8], second: &[u8]) -> bool {
    let a = scan::unquoted(first);
    let b = scan::unquoted(second);
    let common = a.iter().zip(b).take_while(|(a, b)| a == b).count();
    let ours = a.get(common);
    let theirs = b.get(common);

    // An escape does not sort like the character that it stands for.
    if a[..common].contains(&b'\\') || ours == Some(&b'\\') || theirs == Some(&b'\\') {
        return scan::decode_string(first)
            .zip(scan::decode_string(second))
            .is_some_and(|(first, second)| first < second);
    }
    ours.cmp(&theirs) == Ordering::Less
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_is_that_of_the_decoded_value() {
        let deep = format!("{}{}", "[".repeat(100), "]".repeat(100));
        for (json, is_copied) in [
            (
                r#"{".":{},"f:a":{"k:{\"name\":\"a\"}":{},"k:{\"name\":\"a-b\"}":{}},"f:ab":[0,-12,true,null,"é\n"]}"#,
                true,
            ),
            (r#"{"\"":1,"A":2,"\\":3}"#, true),
            (r#"{"A":1,"\"":2}"#, false),
            (r#"{"k:{\"port\":80}":{},"k:{\"port\":443}":{}}"#, false),
            (r#"{"a":1,"a":2}"#, false),
            (r#"{"a!":1,"a":2}"#, false),
            (r#"{"a": 1}"#, false),
            (r#"["\u003c\/"]"#, false),
            ("[1.50,1e3]", false),
            ("-0", false),
            ("123456789012345678901234567890", false),
            (&deep, false),
        ] {
            let mut out = Vec::new();
            let bytes = json.as_bytes();
            write(bytes, &mut out).expect(json);
            assert_eq!(
                out,
                serde_json::from_str::<Value>(json).expect(json).to_string().as_bytes(),
                "{json}"
            );
            assert_eq!(
                printed_end(bytes, 0, 0) == Some(bytes.len()) && has_short_escapes(bytes),
                is_copied,
                "{json}"
            );
        }
        for json in ["", "{", "[1,]", r#"{"a"}"#, r#"{"a":1,}"#, "{1:1}", "tru", "01", "[1}"] {
            assert_eq!(write(json.as_bytes(), &mut Vec::new()), None, "{json}");
        }
    }
}
