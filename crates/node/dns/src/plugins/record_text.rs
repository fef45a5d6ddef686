//! Reads one record in the syntax of a zone file (RFC 1035, 5.1), whose origin is the root. Pure.

use std::net::IpAddr;

use crate::corefile::split_line;
use crate::message::{Name, Record, RecordData, record_type};

/// That of CoreDNS's library.
const DEFAULT_TTL_SECONDS: u32 = 3600;
/// The longest string of a TXT record. Longer texts are split.
const MAX_STRING_BYTES: usize = 255;
const MAX_TEXT_BYTES: usize = 8192;

/// `NAME [TTL] [IN] TYPE DATA...`. `None` if it is invalid, or of another type than those of [`is_supported`].
pub(super) fn parse(text: &str) -> Option<Record> {
    if text.len() > MAX_TEXT_BYTES {
        return None;
    }
    // Data in parentheses may span lines.
    let text = Vec::from_iter(text.lines().map(without_comment)).join(" ");
    let (words, _) = split_line(&text)?;
    let (owner, mut rest) = words.split_first()?;

    let mut ttl_seconds = DEFAULT_TTL_SECONDS;
    let kind = loop {
        let word;
        (word, rest) = rest.split_first()?;
        if let Some(kind) = record_type::parse(word) {
            break kind;
        }
        if !word.eq_ignore_ascii_case("IN") {
            ttl_seconds = parse_seconds(word)?;
        }
    };

    Some(Record { owner: parse_name(owner)?, ttl_seconds, data: parse_data(kind, rest)? })
}

fn without_comment(line: &str) -> &str {
    let mut is_quoted = false;
    let mut letters = line.char_indices();
    while let Some((index, letter)) = letters.next() {
        match letter {
            '\\' => _ = letters.next(),
            '"' => is_quoted = !is_quoted,
            ';' if !is_quoted => return &line[..index],
            _ => {}
        }
    }
    line
}

/// Whether a word is a type that [`parse`] reads.
pub(super) fn is_supported(word: &str) -> bool {
    use record_type::{A, AAAA, CNAME, MX, NS, PTR, SOA, SRV, TXT};
    matches!(record_type::parse(word), Some(A | AAAA | CNAME | MX | NS | PTR | SOA | SRV | TXT))
}

fn parse_data(kind: u16, words: &[&str]) -> Option<RecordData> {
    if kind == record_type::TXT {
        return encode_strings(words).map(|data| RecordData::Other(kind, data));
    }

    // Parentheses only group the data.
    let words = words.iter().map(|word| word.trim_matches(['(', ')'])).filter(|word| !word.is_empty());
    let mut data = Vec::new();
    match (kind, &Vec::from_iter(words)[..]) {
        (record_type::A, [address]) => return Some(RecordData::Address(IpAddr::V4(address.parse().ok()?))),
        (record_type::AAAA, [address]) => {
            return Some(RecordData::Address(IpAddr::V6(address.parse().ok()?)));
        }
        (record_type::CNAME, [name]) => return parse_name(name).map(RecordData::Cname),
        (record_type::NS, [name]) => return parse_name(name).map(RecordData::Ns),
        (record_type::PTR, [name]) => return parse_name(name).map(RecordData::Ptr),
        (record_type::MX, [preference, exchange]) => {
            data.extend(preference.parse::<u16>().ok()?.to_be_bytes());
            data.extend(parse_name(exchange)?.encode());
        }
        (record_type::SRV, [priority, weight, port, target]) => {
            for number in [priority, weight, port] {
                data.extend(number.parse::<u16>().ok()?.to_be_bytes());
            }
            data.extend(parse_name(target)?.encode());
        }
        (record_type::SOA, [name_server, mailbox, numbers @ ..]) if numbers.len() == 5 => {
            data.extend(parse_name(name_server)?.encode());
            data.extend(parse_name(mailbox)?.encode());
            for number in numbers {
                data.extend(parse_seconds(number)?.to_be_bytes());
            }
        }
        _ => return None,
    }
    Some(RecordData::Other(kind, data))
}

fn encode_strings(words: &[&str]) -> Option<Vec<u8>> {
    let mut data = Vec::new();
    for word in words {
        let text = word.replace("\\\"", "\"");
        if text.is_empty() {
            data.push(0);
        }
        for part in text.as_bytes().chunks(MAX_STRING_BYTES) {
            data.push(u8::try_from(part.len()).ok()?);
            data.extend(part);
        }
    }
    (!data.is_empty()).then_some(data)
}

fn parse_name(text: &str) -> Option<Name> {
    match text {
        "." | "@" => Name::from_labels([]),
        _ => Name::parse(text.strip_suffix('.').unwrap_or(text)),
    }
}

/// Seconds, or one number with a unit, such as `5m`.
fn parse_seconds(text: &str) -> Option<u32> {
    let (number, unit) =
        text.split_at(text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len()));
    let factor = match unit.to_ascii_lowercase().as_str() {
        "" | "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => 86_400,
        "w" => 604_800,
        _ => return None,
    };
    number.parse::<u32>().ok()?.checked_mul(factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_semicolon_starts_a_comment_unless_it_is_quoted() {
        let record = parse(r#"a. TXT "b;c" ; for mail"#).expect("valid");
        assert!(matches!(record.data, RecordData::Other(_, data) if data == b"\x03b;c"));
    }
}
