//! Finds values in JSON text without decoding them.
//!
//! What is skipped is not validated. A [`Cursor`] reads only compact JSON, such as stored objects; for any other text it
//! returns `None`, and the caller uses a parser.

/// The end of the value that starts at `at`; `None` if it does not end.
pub fn value_end(json: &[u8], mut at: usize) -> Option<usize> {
    match *json.get(at)? {
        b'"' => return string_end(json, at),
        b'{' | b'[' => {}
        _ => {
            let length = json[at..].iter().take_while(|byte| !matches!(byte, b',' | b'}' | b']')).count();
            return (length > 0).then_some(at + length);
        }
    }

    let mut depth = 0_usize;
    loop {
        match *json.get(at)? {
            b'"' => at = string_end(json, at)? - 1,
            b'{' | b'[' => depth += 1,
            b'}' | b']' if depth == 1 => return Some(at + 1),
            b'}' | b']' => depth -= 1,
            _ => {}
        }
        at += 1;
    }
}

/// The end of the string whose opening quote is at `at`.
#[inline]
pub(crate) fn string_end(json: &[u8], at: usize) -> Option<usize> {
    string_end_with_escapes(json, at, |_| true)
}

/// The same, or `None` if the byte after a backslash is not allowed. It compares eight bytes at a time.
#[inline]
pub(crate) fn string_end_with_escapes(
    json: &[u8],
    mut at: usize,
    allows: impl Fn(u8) -> bool,
) -> Option<usize> {
    const ONES: u64 = u64::MAX / 255;
    // The lowest bit that is set is in the first byte that equals `byte`.
    let matches = |word: u64, byte: u8| {
        let difference = word ^ (ONES * u64::from(byte));
        difference.wrapping_sub(ONES) & !difference & (ONES << 7)
    };

    at += 1;
    loop {
        while let Some(chunk) = json.get(at..)?.first_chunk::<8>() {
            let word = u64::from_le_bytes(*chunk);
            let found = matches(word, b'"') | matches(word, b'\\');
            if found != 0 {
                at += found.trailing_zeros() as usize / 8;
                break;
            }
            at += 8;
        }

        match *json.get(at)? {
            b'"' => return Some(at + 1),
            b'\\' if allows(*json.get(at + 1)?) => at += 2,
            b'\\' => return None,
            _ => at += 1,
        }
    }
}

/// A position in compact JSON, at the start of a value.
#[derive(Clone, Debug)]
pub struct Cursor<'a> {
    json: &'a [u8],
    at: usize,
}

impl<'a> Cursor<'a> {
    /// At the start of a document.
    pub fn new(json: &'a [u8]) -> Cursor<'a> {
        Cursor { json, at: 0 }
    }

    /// The offset in the document.
    pub fn position(&self) -> usize {
        self.at
    }

    /// The first byte of the value.
    pub(crate) fn peek(&self) -> Option<u8> {
        self.json.get(self.at).copied()
    }

    /// Advances past the value and returns its text.
    pub fn skip(&mut self) -> Option<&'a [u8]> {
        let start = self.at;
        self.at = value_end(self.json, start)?;
        Some(&self.json[start..self.at])
    }

    /// The same, with the length that `measure` finds in the rest of the document. It stays in place if that fails.
    pub(crate) fn skip_measured(&mut self, measure: impl FnOnce(&[u8]) -> Option<usize>) -> Option<&'a [u8]> {
        let rest = self.json.get(self.at..)?;
        let text = rest.get(..measure(rest)?)?;
        self.at += text.len();
        Some(text)
    }

    /// Advances past an object. `visit` gets each key as it is written, quotes included, and must consume its value.
    pub fn members(&mut self, mut visit: impl FnMut(&'a [u8], &mut Self) -> Option<()>) -> Option<()> {
        self.sequence(b'{', b'}', |cursor| {
            let key = cursor.skip().filter(|key| key.starts_with(b"\""))?;
            if !cursor.consume(b':') {
                return None;
            }
            visit(key, cursor)
        })
    }

    /// Advances past a list. `visit` must consume each item.
    pub fn items(&mut self, visit: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.sequence(b'[', b']', visit)
    }

    fn sequence(
        &mut self,
        open: u8,
        close: u8,
        mut visit: impl FnMut(&mut Self) -> Option<()>,
    ) -> Option<()> {
        if !self.consume(open) {
            return None;
        }
        if self.consume(close) {
            return Some(());
        }

        loop {
            visit(self)?;
            if !self.consume(b',') {
                return self.consume(close).then_some(());
            }
        }
    }

    fn consume(&mut self, byte: u8) -> bool {
        let found = self.json.get(self.at) == Some(&byte);
        self.at += usize::from(found);
        found
    }
}

/// The text between the quotes of a string, with its escapes; empty for another value.
pub fn unquoted(string: &[u8]) -> &[u8] {
    match string {
        [b'"', text @ .., b'"'] => text,
        _ => &[],
    }
}

/// The value of a string, borrowed unless it has escapes.
pub fn decode_string(string: &[u8]) -> Option<std::borrow::Cow<'_, str>> {
    match string {
        [b'"', text @ .., b'"'] if !text.contains(&b'\\') => std::str::from_utf8(text).ok().map(Into::into),
        _ => serde_json::from_slice::<String>(string).ok().map(Into::into),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    fn values() -> impl Strategy<Value = Value> {
        let string = || r#"[a{}\[\],:"\\é\n]{0,20}"#;
        let scalar = prop_oneof![
            Just(Value::Null),
            any::<i64>().prop_map(Value::from),
            string().prop_map(Value::from)
        ];
        scalar.prop_recursive(4, 32, 4, move |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                prop::collection::btree_map(string(), inner, 0..4)
                    .prop_map(|fields| Value::Object(fields.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #[test]
        fn members_are_those_that_a_parser_finds(first in values(), key in r#"[a"\\]{0,12}"#, second in values()) {
            let object = Value::Object([(format!("z{key}"), second), (key, first)].into_iter().collect());
            let (json, mut found) = (object.to_string(), serde_json::Map::new());
            let passed = Cursor::new(json.as_bytes()).members(|key, cursor| {
                found.insert(decode_string(key)?.into_owned(), serde_json::from_slice(cursor.skip()?).ok()?);
                Some(())
            });
            prop_assert_eq!((passed, Value::Object(found)), (Some(()), object));
            for length in 0..json.len() {
                prop_assert_eq!(value_end(&json.as_bytes()[..length], 0), None);
            }
        }
    }

    #[test]
    fn other_text_than_a_compact_object_has_no_members() {
        for json in [r#"{ "a":1}"#, r#"{"a" :1}"#, r#"{"a":1,}"#, r#"{"a":}"#, "{1:1}", "[]", ""] {
            assert_eq!(
                Cursor::new(json.as_bytes()).members(|_, cursor| cursor.skip().map(drop)),
                None,
                "{json}"
            );
        }
    }
}
