//! The string formats that are validated in custom resources. As upstream does, other formats are ignored.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use api_machinery::names;
use api_machinery::quantity::Quantity;

/// A `format` and its validator.
#[derive(Debug)]
pub(super) struct Format {
    pub name: &'static str,
    check: fn(&str) -> bool,
}

impl Format {
    /// Whether a string has this format.
    pub fn fits(&self, text: &str) -> bool {
        (self.check)(text)
    }
}

const fn format(name: &'static str, check: fn(&str) -> bool) -> Format {
    Format { name, check }
}

static STRING_FORMATS: [Format; 28] = [
    format("bsonobjectid", |text| text.len() == 24 && is_hex(text)),
    format("uri", is_uri),
    format("email", is_email),
    format("hostname", is_hostname),
    format("ipv4", |text| is_address(text) && text.contains('.')),
    format("ipv6", |text| is_address(text) && text.contains(':')),
    format("cidr", is_cidr),
    format("mac", is_mac),
    format("uuid", |text| is_uuid(text, None)),
    format("uuid3", |text| is_uuid(text, Some('3'))),
    format("uuid4", |text| is_uuid(text, Some('4'))),
    format("uuid5", |text| is_uuid(text, Some('5'))),
    format("isbn", |text| is_isbn10(text) || is_isbn13(text)),
    format("isbn10", is_isbn10),
    format("isbn13", is_isbn13),
    format("creditcard", is_credit_card),
    format("ssn", is_ssn),
    format("hexcolor", |text| {
        let digits = text.strip_prefix('#').unwrap_or(text);
        matches!(digits.len(), 3 | 6) && is_hex(digits)
    }),
    format("rgbcolor", is_rgb),
    format("byte", is_base64),
    format("password", |_| true),
    format("date", is_date),
    format("duration", is_duration),
    format("date-time", is_date_time),
    format("datetime", is_date_time),
    format("quantity", |text| Quantity::parse(text).is_ok()),
    format("k8s-short-name", |text| names::is_dns1123_label(text).is_empty()),
    format("k8s-long-name", |text| names::is_dns1123_subdomain(text).is_empty()),
];

/// The formats of numbers, whose ranges `validate` checks.
static NUMBER_FORMATS: [(&str, Format); 4] = [
    ("integer", format("int32", |_| true)),
    ("integer", format("int64", |_| true)),
    ("number", format("float", |_| true)),
    ("number", format("double", |_| true)),
];

/// The format of this name, if values of the type can have it.
pub(super) fn find(name: &str, ty: &str) -> Option<&'static Format> {
    match ty {
        "" | "string" => STRING_FORMATS.iter().find(|format| format.name == name),
        _ => NUMBER_FORMATS
            .iter()
            .find(|(of, format)| *of == ty && format.name == name)
            .map(|(_, format)| format),
    }
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// An absolute URI or an absolute path.
fn is_uri(text: &str) -> bool {
    if text.is_empty() || text.bytes().any(|byte| byte < b' ' || byte == 0x7f) {
        return false;
    }

    let has_valid_escapes = text.split('%').skip(1).all(|after| after.get(..2).is_some_and(is_hex));
    if text.starts_with('/') {
        return has_valid_escapes;
    }

    let Some((scheme, rest)) = text.split_once(':') else { return false };
    let has_valid_scheme = scheme.starts_with(|c: char| c.is_ascii_alphabetic())
        && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c));
    let Some(rest) = rest.strip_prefix("//") else {
        return has_valid_scheme && has_valid_escapes && !rest.is_empty();
    };

    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let host = authority.rsplit('@').next().unwrap_or_default();
    has_valid_scheme && has_valid_escapes && is_host_and_port(host)
}

fn is_host_and_port(host: &str) -> bool {
    let port = match (host.strip_prefix('['), host.split_once(':')) {
        (Some(inside), _) => match inside.split_once(']') {
            Some((address, rest)) if address.parse::<Ipv6Addr>().is_ok() => {
                rest.strip_prefix(':').unwrap_or(rest)
            }
            _ => return false,
        },
        (None, Some((_, port))) => port,
        (None, None) => "",
    };
    port.bytes().all(|byte| byte.is_ascii_digit()) && !host.contains([' ', '<', '>', '"', '\\', '^', '`'])
}

/// An address, with or without a display name.
fn is_email(text: &str) -> bool {
    let text = text.trim();
    let address = match text.strip_suffix('>') {
        Some(inside) => match inside.rsplit_once('<') {
            Some((_, address)) => address,
            None => return false,
        },
        None => text,
    };
    let Some((local, domain)) = address.rsplit_once('@') else { return false };

    let quoted = local.len() > 2 && local.starts_with('"') && local.ends_with('"');
    let literal = domain.starts_with('[') && domain.ends_with(']');
    (quoted || local.split('.').all(is_email_atom)) && (literal || domain.split('.').all(is_email_atom))
}

fn is_email_atom(text: &str) -> bool {
    let is_allowed = |c: char| c.is_alphanumeric() || !c.is_ascii() || "!#$%&'*+-/=?^_`{|}~".contains(c);
    !text.is_empty() && text.chars().all(is_allowed)
}

fn is_hostname(text: &str) -> bool {
    if text.len() > 255 || text.split('.').any(|label| label.len() > 63) {
        return false;
    }

    let Some((others, last)) = text.rsplit_once('.') else {
        // A single label may have a dash only as its second character.
        let Some(rest) = text.strip_prefix(is_hostname_char) else { return false };
        return rest.strip_prefix('-').unwrap_or(rest).chars().all(is_hostname_char);
    };
    others.split('.').all(is_hostname_label)
        && is_hostname_label(last)
        && last.chars().count() > 1
        && !last.contains("--")
}

fn is_hostname_label(label: &str) -> bool {
    label.starts_with(is_hostname_char)
        && label.ends_with(is_hostname_char)
        && label.chars().all(|c| c == '-' || is_hostname_char(c))
}

/// Digits, letters of all alphabets, and symbols.
fn is_hostname_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || "$+<=>^`|~".contains(c) || !(c.is_ascii() || c.is_control())
}

fn is_address(text: &str) -> bool {
    text.parse::<IpAddr>().is_ok()
}

fn is_cidr(text: &str) -> bool {
    let Some((address, bits)) = text.split_once('/') else { return false };
    let max = match (address.parse::<Ipv4Addr>(), address.parse::<Ipv6Addr>()) {
        (Ok(_), _) => 32,
        (_, Ok(_)) => 128,
        _ => return false,
    };
    is_digits(bits) && bits.parse::<u32>().is_ok_and(|bits| bits <= max)
}

fn is_mac(text: &str) -> bool {
    let groups = |separator: char, digits: usize, counts: [usize; 3]| {
        let groups: Vec<&str> = text.split(separator).collect();
        counts.contains(&groups.len()) && groups.iter().all(|group| group.len() == digits && is_hex(group))
    };
    groups(':', 2, [6, 8, 20]) || groups('-', 2, [6, 8, 20]) || groups('.', 4, [3, 4, 10])
}

/// Dashes may be left out. Versions 4 and 5 have a variant as well.
fn is_uuid(text: &str, version: Option<char>) -> bool {
    let mut digits = String::with_capacity(32);
    for c in text.chars() {
        match c {
            '-' if matches!(digits.len(), 8 | 12 | 16 | 20) => {}
            c if c.is_ascii_hexdigit() => digits.push(c.to_ascii_lowercase()),
            _ => return false,
        }
    }

    if digits.len() != 32 || text.contains("--") {
        return false;
    }

    let Some(version) = version else { return true };
    let has_variant = digits[16..].starts_with(['8', '9', 'a', 'b']);
    digits[12..].starts_with(version) && (version == '3' || has_variant)
}

fn without_chars(text: &str, dropped: &[char]) -> String {
    text.chars().filter(|c| !dropped.contains(c)).collect()
}

fn is_isbn10(text: &str) -> bool {
    let text = without_chars(text, &['-', ' ']);
    let weighted_digit = |(index, c): (usize, char)| match c {
        'X' if index == 9 => Some(10 * 10),
        c => c.to_digit(10).map(|digit| digit * (index as u32 + 1)),
    };
    let sum: Option<u32> = text.chars().enumerate().map(weighted_digit).sum();
    text.len() == 10 && sum.is_some_and(|sum| sum.is_multiple_of(11))
}

fn is_isbn13(text: &str) -> bool {
    let text = without_chars(text, &['-', ' ']);
    let weighted_digit =
        |(index, c): (usize, char)| c.to_digit(10).map(|digit| digit * if index % 2 == 0 { 1 } else { 3 });
    let sum: Option<u32> = text.chars().enumerate().map(weighted_digit).sum();
    text.len() == 13 && sum.is_some_and(|sum| sum.is_multiple_of(10))
}

/// A known issuer prefix and a valid Luhn checksum.
fn is_credit_card(text: &str) -> bool {
    let digits: Vec<u32> = text.chars().filter_map(|c| c.to_digit(10)).collect();
    let number: String = text.chars().filter(char::is_ascii_digit).collect();
    let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| number.starts_with(prefix));
    let known = match digits.len() {
        13 => has_prefix(&["4"]),
        14 => has_prefix(&["300", "301", "302", "303", "304", "305", "36", "38"]),
        15 => has_prefix(&["34", "37", "2131", "1800"]),
        16 => has_prefix(&["4", "51", "52", "53", "54", "55", "6011", "65", "35"]),
        _ => false,
    };

    let luhn_value = |(index, digit): (usize, &u32)| match index % 2 {
        0 => *digit,
        _ if *digit > 4 => digit * 2 - 9,
        _ => digit * 2,
    };
    known && digits.iter().rev().enumerate().map(luhn_value).sum::<u32>().is_multiple_of(10)
}

fn is_ssn(text: &str) -> bool {
    let mut rest = text;
    for (digits, last) in [(3, false), (2, false), (4, true)] {
        let Some((group, after)) = rest.split_at_checked(digits) else { return false };
        if !is_digits(group) {
            return false;
        }
        rest = if last { after } else { after.strip_prefix(['-', ' ']).unwrap_or(after) };
    }
    rest.is_empty()
}

fn is_rgb(text: &str) -> bool {
    let inside = text.strip_prefix("rgb(").and_then(|rest| rest.strip_suffix(')'));
    let channel = |part: &str| {
        let part = part.trim();
        is_digits(part) && (part == "0" || !part.starts_with('0')) && part.parse::<u8>().is_ok()
    };
    inside.is_some_and(|inside| inside.split(',').count() == 3 && inside.split(',').all(channel))
}

/// Padded, in the standard alphabet, and not empty.
fn is_base64(text: &str) -> bool {
    let digits = text.trim_end_matches('=');
    let plain = digits.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'+' || byte == b'/');
    !text.is_empty() && text.len().is_multiple_of(4) && plain && text.len() - digits.len() <= 2
}

fn is_date(text: &str) -> bool {
    let shape: Vec<usize> = text.split('-').map(str::len).collect();
    shape == [4, 2, 2] && text.parse::<jiff::civil::Date>().is_ok()
}

fn is_date_time(text: &str) -> bool {
    let Some((date, time)) = text.split_once(['T', 't']) else { return false };
    let Some((clock, rest)) = time.split_at_checked(8) else { return false };
    is_date(date) && is_time_of_day(clock) && skip_fraction(rest).is_some_and(is_zone)
}

fn is_time_of_day(text: &str) -> bool {
    let [hours, minutes, seconds] = text.split(':').collect::<Vec<_>>()[..] else { return false };
    is_two_digits_below(hours, 24) && is_two_digits_below(minutes, 60) && is_two_digits_below(seconds, 60)
}

/// The text after an optional fraction of a second. `None` for a dot without digits.
fn skip_fraction(text: &str) -> Option<&str> {
    let Some(fraction) = text.strip_prefix('.') else { return Some(text) };
    let rest = fraction.trim_start_matches(|c: char| c.is_ascii_digit());
    if rest.len() < fraction.len() { Some(rest) } else { None }
}

fn is_zone(text: &str) -> bool {
    let Some(offset) = text.strip_prefix(['+', '-']) else { return matches!(text, "Z" | "z") };
    let Some((hours, minutes)) = offset.split_once(':') else { return false };
    is_two_digits_below(hours, 100) && is_two_digits_below(minutes, 100)
}

fn is_two_digits_below(text: &str, limit: u32) -> bool {
    text.len() == 2 && is_digits(text) && text.parse::<u32>().is_ok_and(|number| number < limit)
}

/// Go's form, or numbers with units in words.
fn is_duration(text: &str) -> bool {
    const UNITS: &[&str] = &[
        "ns", "nano", "us", "µs", "micro", "ms", "milli", "s", "sec", "second", "m", "min", "minute", "h",
        "hr", "hour", "d", "day", "w", "wk", "week",
    ];

    if api_machinery::duration::parse_nanoseconds(text).is_some() {
        return true;
    }

    let mut rest = text.trim();
    let mut found = false;
    while !rest.is_empty() {
        let unit = rest.trim_start_matches(|c: char| c.is_ascii_digit());
        if unit.len() == rest.len() {
            return false;
        }

        let unit = unit.trim_start();
        let end = unit.find(|c: char| !c.is_alphabetic()).unwrap_or(unit.len());
        let word = unit[..end].to_lowercase();
        let is_plural_unit =
            word.strip_suffix('s').is_some_and(|singular| singular.len() > 1 && UNITS.contains(&singular));
        if !is_plural_unit && !UNITS.contains(&word.as_str()) {
            return false;
        }

        rest = unit[end..].trim_start();
        found = true;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_fits_and_what_does_not() {
        let cases: &[(&str, &[&str], &[&str])] = &[
            (
                "bsonobjectid",
                &["507f1f77bcf86cd799439011"],
                &["507f1f77bcf86cd79943901", "x07f1f77bcf86cd799439011"],
            ),
            (
                "uri",
                &["http://foo.bar#x", "/a/b", "urn:x", "https://[::1]:80/"],
                &["", "foo", "http://a b", "a%zz:", "http://x:y/"],
            ),
            (
                "email",
                &["a@b.c", "Bob <bob@example.com>", "\"a b\"@c.d"],
                &["a", "a@", "@b", "a@b@c d", "a b@c.d"],
            ),
            (
                "hostname",
                &["somewhere.com", "a.b-c.de", "localhost"],
                &["", "-a.com", "a..b", "a_b.com", "a.b"],
            ),
            ("ipv4", &["192.168.254.1"], &["256.1.1.1", "::1", "1.2.3"]),
            ("ipv6", &["::1", "fe80::1"], &["1.2.3.4", "::g"]),
            ("cidr", &["10.0.0.0/8", "fd00::/64"], &["10.0.0.0", "10.0.0.0/33", "10.0.0.0/+8"]),
            ("mac", &["01:02:03:04:05:06", "0102.0304.0506"], &["01:02:03:04:05", "01-02:03-04:05-06"]),
            (
                "uuid",
                &["a8098c1a-f86e-11da-bd1a-00112444be1e", "a8098c1af86e11dabd1a00112444be1e"],
                &["a8098c1a", "a8098c1a--f86e-11da-bd1a-00112444be1e"],
            ),
            ("uuid3", &["bcd02e22-68f0-3046-a512-327cca9def8f"], &["bcd02e22-68f0-4046-a512-327cca9def8f"]),
            ("uuid4", &["025b0d74-00a2-4048-bf57-227c5111bb34"], &["025b0d74-00a2-4048-cf57-227c5111bb34"]),
            ("uuid5", &["886313e1-3b8a-5372-9b90-0c9aee199e5d"], &["886313e1-3b8a-4372-9b90-0c9aee199e5d"]),
            ("isbn", &["0321751043", "978-0321751041"], &["836217463", ""]),
            ("isbn10", &["0321751043", "080442957X"], &["0321751044"]),
            ("isbn13", &["978 3401013190"], &["978 3401013191"]),
            ("creditcard", &["4111-1111-1111-1111"], &["4111-1111-1111-1112", "111"]),
            ("ssn", &["111-11-1111", "111 11 1111", "111111111"], &["11-111-1111", "111-11-11111"]),
            ("hexcolor", &["#FFFFFF", "abc"], &["#FFFF", "#ggg"]),
            ("rgbcolor", &["rgb(100, 0,255)"], &["rgb(256,0,0)", "rgb(1,2)", "rgb(01,2,3)"]),
            ("byte", &["YWI=", "Zm9v"], &["", "a", "YW=I", "Y==="]),
            ("password", &["anything"], &[]),
            ("date", &["2026-02-28"], &["2026-02-30", "2026-2-3", "20260228"]),
            ("duration", &["1h30m", "22 ns", "3 days", "1 week 2 hours"], &["", "1", "soon", "3 fortnights"]),
            (
                "date-time",
                &["2014-12-15T19:30:20.000Z", "2014-12-15t19:30:20+01:00"],
                &["noon", "2014-12-15T25:00:00Z", "2014-12-15T19:30:20", "2014-12-15T19:30:20.Z"],
            ),
            ("quantity", &["10Gi", "1.5"], &["10 Gi", "x"]),
            ("k8s-short-name", &["a-1"], &["A", "a.b", "-a"]),
            ("k8s-long-name", &["a-1.b"], &["A.b", "a..b"]),
        ];
        for (name, good, bad) in cases {
            let format = find(name, "string").expect(name);
            let fit: Vec<&str> = good.iter().chain(*bad).copied().filter(|text| format.fits(text)).collect();
            assert_eq!(fit, *good, "{name}");
        }
    }

    #[test]
    fn which_formats_are_looked_at() {
        assert!(find("int32", "integer").is_some() && find("double", "number").is_some());
        let ignored =
            [("int32", "string"), ("date", "integer"), ("nonsense", "string"), ("float", "integer")];
        assert!(ignored.iter().all(|(name, ty)| find(name, ty).is_none()));
    }
}
