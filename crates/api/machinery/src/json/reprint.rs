//! Writes parts of stored JSON exactly as they would be printed after decoding them, which they nearly always are already.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;

use crate::json::encode::parse_nested;
use crate::json::scan::{self, Cursor};

/// Deeper values are decoded.
const MAX_DEPTH: usize = 64;
/// Longer integers may not fit 64 bits.
const MAX_DIGITS: usize = 18;

/// Appends a JSON value as `Value::to_string` gives it. `None` if it is not JSON.
pub fn write(json: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let mut cursor = Cursor::new(json);
    match read(&mut cursor) {
        Some(printed) if cursor.position() == json.len() => out.extend_from_slice(&printed),
        _ => write_decoded(json, out)?,
    }
    Some(())
}

/// Advances past a value, and returns it as `Value::to_string` gives it.
fn read<'a>(cursor: &mut Cursor<'a>) -> Option<Cow<'a, [u8]>> {
    let mut unsorted = Vec::new();
    let Some(json) = cursor.skip_measured(|rest| printed_end(rest, 0, 0, &mut unsorted)) else {
        let mut printed = Vec::new();
        write_decoded(cursor.skip()?, &mut printed)?;
        return Some(printed.into());
    };
    std::str::from_utf8(json).ok()?;
    if unsorted.is_empty() {
        return Some(json.into());
    }

    // `managedFields` order ports by number, so 80 comes before 443. That should not cost decoding all of them.
    let mut printed = Vec::with_capacity(json.len());
    let mut copied = 0;
    for object in unsorted {
        printed.extend_from_slice(&json[copied..object.start]);
        copied = object.end;
        write_decoded(&json[object], &mut printed)?;
    }
    printed.extend_from_slice(&json[copied..]);
    Some(printed.into())
}

fn write_decoded(json: &[u8], out: &mut Vec<u8>) -> Option<()> {
    serde_json::to_writer(out, &parse_nested(json).ok()?).ok()
}

/// The end of a string that has only the escapes that no printer writes differently.
#[inline]
fn printed_string_end(json: &[u8], at: usize) -> Option<usize> {
    scan::string_end_with_escapes(json, at, |escaped| {
        matches!(escaped, b'"' | b'\\' | b'n' | b'r' | b't' | b'b' | b'f')
    })
}

/// The end of the value at `start`, if it has no spaces, fractions or unusual escapes. `unsorted` gets the outermost objects
/// whose keys are not in ascending order.
fn printed_end(json: &[u8], start: usize, depth: usize, unsorted: &mut Vec<Range<usize>>) -> Option<usize> {
    let close = match *json.get(start)? {
        b'"' => return printed_string_end(json, start),
        b'{' if depth < MAX_DEPTH => b'}',
        b'[' if depth < MAX_DEPTH => b']',
        _ => return scan::value_end(json, start).filter(|end| is_plain_scalar(&json[start..*end])),
    };
    if *json.get(start + 1)? == close {
        return Some(start + 2);
    }

    let unsorted_before = unsorted.len();
    let mut is_sorted = true;
    let mut previous = None;
    let mut at = start;
    loop {
        at += 1;
        if close == b'}' {
            let end = printed_string_end(json, at)?;
            if json[at] != b'"' || json.get(end) != Some(&b':') {
                return None;
            }

            let key = &json[at..end];
            is_sorted &= previous.is_none_or(|previous| is_ascending(previous, key));
            previous = Some(key);
            at = end + 1;
        }

        at = printed_end(json, at, depth + 1, unsorted)?;
        match *json.get(at)? {
            b',' => {}
            other if other == close => break,
            _ => return None,
        }
    }

    let end = at + 1;
    if !is_sorted {
        unsorted.truncate(unsorted_before);
        unsorted.push(start..end);
    }
    Some(end)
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
    let is_within_escape = matches!(
        a[..common],
        [.., b'\\']
            | [.., b'\\', b'u']
            | [.., b'\\', b'u', _]
            | [.., b'\\', b'u', _, _]
            | [.., b'\\', b'u', _, _, _]
    );
    if is_within_escape || ours == Some(&b'\\') || theirs == Some(&b'\\') {
        return scan::decode_string(first)
            .zip(scan::decode_string(second))
            .is_some_and(|(first, second)| first < second);
    }
    ours.cmp(&theirs) == Ordering::Less
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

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
            (r#"[{"b":1,"a":2},{"c":{"e":1,"d":2},"f":3},{"h":{"j":1,"i":2},"g":3},4]"#, false),
            (r#"{"\"":1,"\n":2}"#, false),
            (" 1", false),
            ("{} ", true),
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
            assert_eq!(matches!(read(&mut Cursor::new(bytes)), Some(Cow::Borrowed(_))), is_copied, "{json}");
        }
        for json in ["", "{", "[1,]", r#"{"a"}"#, r#"{"a":1,}"#, "{1:1}", "tru", "01", "[1}"] {
            assert_eq!(write(json.as_bytes(), &mut Vec::new()), None, "{json}");
        }
    }

    #[test]
    fn keys_sort_by_their_values_wherever_their_escapes_differ() {
        let ascending = [
            r#""\n""#,
            r#""\"a""#,
            r#""\"b""#,
            r#""A""#,
            r#""\\""#,
            r#""\u00ea""#,
            r#""\u00eB""#,
            r#""\u00F0""#,
            r#""\u0a00""#,
            r#""\u0B00""#,
            r#""\ua000""#,
            r#""\uB000""#,
        ];

        for (position, first) in ascending.iter().enumerate() {
            for (other, second) in ascending.iter().enumerate() {
                assert_eq!(
                    is_ascending(first.as_bytes(), second.as_bytes()),
                    position < other,
                    "{first} {second}"
                );
            }
        }
    }
}
