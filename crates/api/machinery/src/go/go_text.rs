//! Booleans, integers and addresses in text, as Go's standard library reads and writes them.

use std::fmt::Display;

/// Go's `strconv.ParseBool`.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// A boolean in a query, as Kubernetes decodes its options: any value other than `0` or `false` is true.
pub fn query_flag(value: &str) -> bool {
    value != "0" && !value.eq_ignore_ascii_case("false")
}

/// An integer in a flag or in YAML, which Go reads like a literal: `0x10`, `0o20`, `020`, `0b10000` and `1_6` are all 16.
pub fn parse_integer_literal(text: &str) -> Option<i128> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        [b'0', ..] => (8, unsigned),
        _ => (10, unsigned),
    };

    // An underscore separates two digits, or the prefix and a digit.
    if unsigned.split('_').any(str::is_empty) || digits.contains('+') {
        return None;
    }
    let magnitude = i128::from(u64::from_str_radix(&digits.replace('_', ""), radix).ok()?);
    Some(if text.starts_with('-') { -magnitude } else { magnitude })
}

/// Go's `net.JoinHostPort`: an IPv6 address gets brackets.
pub fn join_host_port(host: &str, port: impl Display) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// The token in the value of an `Authorization` header, whose scheme has any case.
pub fn bearer_token(authorization: &str) -> Option<&str> {
    let (scheme, token) = authorization.trim().split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// The expected values are those of Go 1.26.
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn booleans_have_twelve_spellings() {
        for (texts, expected) in [
            ("1 t T true TRUE True", Some(true)),
            ("0 f F false FALSE False", Some(false)),
            ("yes on tRUE 2 ", None),
        ] {
            for text in texts.split(' ') {
                assert_eq!(parse_bool(text), expected, "{text:?}");
            }
        }
    }

    #[test]
    fn integers_are_literals() {
        for (texts, expected) in [
            ("16 +16 0x10 0X10 0o20 020 0b10000 1_6 0x_10 0_20", Some(16)),
            ("-16 -0x10", Some(-16)),
            ("0 00 -0", Some(0)),
            ("08 0x _16 16_ 1__6 --16 0x+10 0x_+10 1e3 16.0 1k 18446744073709551616 ", None),
        ] {
            for text in texts.split(' ') {
                assert_eq!(parse_integer_literal(text), expected, "{text:?}");
            }
        }
    }

    #[test]
    fn only_ipv6_hosts_get_brackets() {
        for (host, expected) in
            [("a.test", "a.test:80"), ("", ":80"), ("::1", "[::1]:80"), ("fe80::1%eth0", "[fe80::1%eth0]:80")]
        {
            assert_eq!(join_host_port(host, 80), expected);
        }
    }

    #[test]
    fn the_bearer_scheme_has_any_case() {
        for (header, expected) in
            [("Bearer a", Some("a")), (" bearer a ", Some("a")), ("Bearer ", None), ("Basic a", None)]
        {
            assert_eq!(bearer_token(header), expected, "{header:?}");
        }
    }
}
