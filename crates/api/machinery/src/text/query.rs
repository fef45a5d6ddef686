//! The query of a URL.

use std::borrow::Cow;

/// The decoded names and values.
pub fn pairs(query: &str) -> form_urlencoded::Parse<'_> {
    form_urlencoded::parse(query.as_bytes())
}

/// The first value of a parameter; empty if it has no `=`.
pub fn parameter<'a>(query: &'a str, name: &str) -> Option<Cow<'a, str>> {
    pairs(query).find(|(key, _)| key == name).map(|(_, value)| value)
}

/// The names and values as they are written, for readers that refuse what [`pairs`] would repair.
pub fn undecoded_pairs(query: &str) -> impl Iterator<Item = (&str, &str)> {
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

/// Whether two hexadecimal digits follow each `%`, as Go's `net/url` requires.
pub fn has_valid_escapes(text: &str) -> bool {
    let is_escape = |rest: &str| {
        rest.get(..2).is_some_and(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
    };
    text.split('%').skip(1).all(is_escape)
}
