//! Number and string literals, with the escapes of the CEL specification.

use super::token::TokenKind;
use crate::ast::Literal;

/// A number that does not fit its type.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidNumber {
    #[error("invalid double literal")]
    Double,
    #[error("invalid int literal")]
    Int,
    #[error("invalid uint literal")]
    Uint,
}

pub(super) fn double(text: &str) -> Result<TokenKind, InvalidNumber> {
    match text.parse::<f64>() {
        Ok(value) if value.is_finite() => Ok(TokenKind::Literal(Literal::Double(value))),
        _ => Err(InvalidNumber::Double),
    }
}

pub(super) fn integer(text: &str, unsigned: bool) -> Result<TokenKind, InvalidNumber> {
    let hexadecimal = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X"));
    let magnitude = match hexadecimal {
        Some(digits) => u64::from_str_radix(digits, 16),
        None => text.parse::<u64>(),
    };

    match (magnitude, unsigned) {
        (Ok(value), true) => Ok(TokenKind::Literal(Literal::Uint(value))),
        (Err(_), true) => Err(InvalidNumber::Uint),
        (Ok(value), false) if value == 1 << 63 => Ok(TokenKind::SmallestInt),
        (Ok(value), false) => match i64::try_from(value) {
            Ok(value) => Ok(TokenKind::Literal(Literal::Int(value))),
            Err(_) => Err(InvalidNumber::Int),
        },
        (Err(_), false) => Err(InvalidNumber::Int),
    }
}

pub(super) fn string(body: &[char], raw: bool) -> Option<Literal> {
    if raw {
        return Some(Literal::String(normalize_line_ends(body)));
    }

    let mut text = String::with_capacity(body.len());
    visit_pieces(body, |piece| match piece {
        Piece::Plain(c) | Piece::Code(c) => text.push(c),
        Piece::Byte(byte) => text.push(char::from(byte)),
    })?;
    Some(Literal::String(text))
}

pub(super) fn bytes(body: &[char], raw: bool) -> Option<Literal> {
    if raw {
        return Some(Literal::Bytes(normalize_line_ends(body).into_bytes()));
    }

    let mut bytes = Vec::with_capacity(body.len());
    let mut has_unicode_escape = false;
    visit_pieces(body, |piece| match piece {
        Piece::Plain(c) => bytes.extend(c.encode_utf8(&mut [0; 4]).bytes()),
        Piece::Byte(byte) => bytes.push(byte),
        Piece::Code(_) => has_unicode_escape = true,
    })?;

    // Unicode escapes are not allowed in bytes.
    (!has_unicode_escape).then_some(Literal::Bytes(bytes))
}

/// Line ends are normalized to a line feed.
fn normalize_line_ends(body: &[char]) -> String {
    body.iter().collect::<String>().replace("\r\n", "\n").replace('\r', "\n")
}

enum Piece {
    Plain(char),
    /// `\x41` or `\101`: a code point in strings, a byte in bytes.
    Byte(u8),
    /// `\u` and `\U`.
    Code(char),
}

/// Reports the pieces of a literal in order; `None` for an invalid escape.
fn visit_pieces(body: &[char], mut report: impl FnMut(Piece)) -> Option<()> {
    let mut at = 0;
    while at < body.len() {
        let character = body[at];
        at += 1;
        if character == '\r' {
            at += usize::from(body.get(at) == Some(&'\n'));
            report(Piece::Plain('\n'));
            continue;
        }
        if character != '\\' {
            report(Piece::Plain(character));
            continue;
        }

        let escape = *body.get(at)?;
        at += 1;
        let piece = match escape {
            'a' => Piece::Plain('\u{7}'),
            'b' => Piece::Plain('\u{8}'),
            'f' => Piece::Plain('\u{c}'),
            'n' => Piece::Plain('\n'),
            'r' => Piece::Plain('\r'),
            't' => Piece::Plain('\t'),
            'v' => Piece::Plain('\u{b}'),
            '\\' | '\'' | '"' | '`' | '?' => Piece::Plain(escape),
            'x' | 'X' => Piece::Byte(u8::try_from(take_digits(body, &mut at, 2, 16)?).ok()?),
            'u' => Piece::Code(char::from_u32(take_digits(body, &mut at, 4, 16)?)?),
            'U' => Piece::Code(char::from_u32(take_digits(body, &mut at, 8, 16)?)?),
            '0'..='3' => {
                // An octal escape has no letter, so this was its first digit.
                at -= 1;
                Piece::Byte(u8::try_from(take_digits(body, &mut at, 3, 8)?).ok()?)
            }
            _ => return None,
        };
        report(piece);
    }
    Some(())
}

/// Reads a number of exactly `length` digits, and advances `at` past it.
fn take_digits(body: &[char], at: &mut usize, length: usize, radix: u32) -> Option<u32> {
    let mut number = 0;
    for digit in body.get(*at..*at + length)? {
        number = number * radix + digit.to_digit(radix)?;
    }
    *at += length;
    Some(number)
}
