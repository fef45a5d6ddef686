//! Removes `apiVersion` and `kind` from an encoded list item.

use api_machinery::scan;
use bytes::BytesMut;

/// Removes both members from the compact JSON object that starts at `start` and ends the buffer. Nothing behind the
/// second one is parsed, and `spec` and `status` sort behind both.
pub fn remove(out: &mut BytesMut, start: usize) {
    let (mut at, mut remaining) = (start + 1, 2);
    while remaining > 0 {
        let Some(key) = value_length(out, at) else { return };
        let Some(value) = value_length(out, at + key + 1) else { return };
        let end = at + key + 1 + value;
        if !matches!(&out[at..at + key], br#""apiVersion""# | br#""kind""#) {
            at = end + 1;
            continue;
        }
        // The member goes with the comma behind it, or with the one before it if it is the last.
        let gap = if out.get(end) == Some(&b',') { at..end + 1 } else { (at - 1).max(start + 1)..end };
        out.copy_within(gap.end.., gap.start);
        out.truncate(out.len() - gap.len());
        remaining -= 1;
    }
}

fn value_length(json: &[u8], at: usize) -> Option<usize> {
    Some(scan::value_end(json, at)? - at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_items_own_members_are_removed() {
        for (item, expected) in [
            (
                r#"{"metadata":{"kind":"a"},"apiVersion":"v1","count":1,"immutable":true,"kind":"K","spec":{"kind":"b"}}"#,
                r#"{"metadata":{"kind":"a"},"count":1,"immutable":true,"spec":{"kind":"b"}}"#,
            ),
            (r#"{"kind":"K","apiVersion":"v1","metadata":{}}"#, r#"{"metadata":{}}"#),
            (r#"{"metadata":{},"apiVersion":"v1","kind":"K"}"#, r#"{"metadata":{}}"#),
            (r#"{"data":"\",\"kind\":\"K"}"#, r#"{"data":"\",\"kind\":\"K"}"#),
            (r#"{"kind":"K"}"#, "{}"),
            ("null", "null"),
        ] {
            let mut out = BytesMut::from(format!("[{item}").as_bytes());
            remove(&mut out, 1);
            assert_eq!(std::str::from_utf8(&out[1..]), Ok(expected));
        }
    }
}
