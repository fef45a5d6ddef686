//! Strings. Positions and lengths count characters, not bytes.

use super::strfmt::quote;
use super::{Declaration, Outcome, expect_int, expect_limit, expect_str};
use crate::cost::Charge::{Affix, Contains, Join, Parse, Quote, Replace, Search, Split, Text as Walked};
use crate::meter::Meter;
use crate::value::{EvalError, Value};

pub(super) const DECLARATIONS: &[Declaration] = &[
    ("contains", "string.(string) -> bool", Contains, |_, args| {
        Ok(Value::Bool(expect_str(&args[0])?.contains(expect_str(&args[1])?)))
    }),
    ("startsWith", "string.(string) -> bool", Affix, |_, args| {
        Ok(Value::Bool(expect_str(&args[0])?.starts_with(expect_str(&args[1])?)))
    }),
    ("endsWith", "string.(string) -> bool", Affix, |_, args| {
        Ok(Value::Bool(expect_str(&args[0])?.ends_with(expect_str(&args[1])?)))
    }),
    ("charAt", "string.(int) -> string", Parse, char_at),
    ("indexOf", "string.(string) -> int", Search, index_of),
    ("indexOf", "string.(string, int) -> int", Search, index_of),
    ("lastIndexOf", "string.(string) -> int", Search, last_index_of),
    ("lastIndexOf", "string.(string, int) -> int", Search, last_index_of),
    ("lowerAscii", "string.() -> string", Walked(0), |_, args| {
        Ok(Value::text(expect_str(&args[0])?.to_ascii_lowercase()))
    }),
    ("upperAscii", "string.() -> string", Walked(0), |_, args| {
        Ok(Value::text(expect_str(&args[0])?.to_ascii_uppercase()))
    }),
    ("trim", "string.() -> string", Walked(0), |_, args| Ok(Value::text(expect_str(&args[0])?.trim()))),
    ("replace", "string.(string, string) -> string", Replace, replace),
    ("replace", "string.(string, string, int) -> string", Replace, replace),
    ("split", "string.(string) -> list(string)", Split, split),
    ("split", "string.(string, int) -> list(string)", Split, split),
    ("substring", "string.(int) -> string", Walked(0), substring),
    ("substring", "string.(int, int) -> string", Walked(0), substring),
    ("join", "list(string).() -> string", Join, join),
    ("join", "list(string).(string) -> string", Join, join),
    ("strings.quote", "(string) -> string", Quote, |_, args| Ok(Value::text(quote(expect_str(&args[0])?)))),
    (crate::mutation::ESCAPE, "(string) -> string", Walked(0), |_, args| {
        Ok(Value::text(expect_str(&args[0])?.replace('~', "~0").replace('/', "~1")))
    }),
    ("format", "string.(list(dyn)) -> string", Walked(0), super::strfmt::format),
];

/// The byte offset of a character, or the length of the string if `position` is past its end.
fn byte_offset(text: &str, position: usize) -> usize {
    text.char_indices().nth(position).map_or(text.len(), |(byte, _)| byte)
}

fn checked_position(position: i64, length: usize) -> Result<usize, EvalError> {
    match usize::try_from(position) {
        Ok(found) if found <= length => Ok(found),
        _ => Err(EvalError::failed(format!("index out of range: {position}"))),
    }
}

fn char_at<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let text = expect_str(&args[0])?;
    let position = checked_position(expect_int(&args[1])?, text.chars().count())?;
    Ok(Value::text(text.chars().nth(position).map(String::from).unwrap_or_default()))
}

fn character_position(found: Option<usize>, text: &str) -> Value<'static> {
    let Some(byte) = found else { return Value::Int(-1) };
    Value::Int(i64::try_from(text[..byte].chars().count()).unwrap_or(-1))
}

fn index_of<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let text = expect_str(&args[0])?;
    let wanted = expect_str(&args[1])?;
    let from = args.get(2).map_or(Ok(0), expect_int)?;
    if wanted.is_empty() {
        return Ok(Value::Int(from));
    }

    let start = byte_offset(text, checked_position(from, usize::MAX)?);
    Ok(character_position(text[start..].find(wanted).map(|byte| byte + start), text))
}

fn last_index_of<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let text = expect_str(&args[0])?;
    let wanted = expect_str(&args[1])?;
    let Some(offset) = args.get(2).map(expect_int).transpose()? else {
        return Ok(character_position(text.rfind(wanted), text));
    };
    if wanted.is_empty() {
        return Ok(Value::Int(offset));
    }

    // Stored data: cel-go finds nothing from the end either, but a rule that starts there would then admit what it refuses.
    let until = checked_position(offset, usize::MAX)?;
    if until > text.chars().count() {
        return Ok(Value::Int(-1));
    }

    // A match must begin at or before `until`.
    let end = byte_offset(text, until.saturating_add(wanted.chars().count()));
    Ok(character_position(text[..end].rfind(wanted), text))
}

fn replace<'a>(meter: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let source = expect_str(&args[0])?;
    let from = expect_str(&args[1])?;
    let to = expect_str(&args[2])?;
    let limit = expect_limit(args.get(3))?;

    let found = if from.is_empty() { source.chars().count() + 1 } else { source.matches(from).count() };
    meter.charge_text(source.len().saturating_add(found.min(limit).saturating_mul(to.len())))?;
    Ok(Value::text(source.replacen(from, to, limit)))
}

fn split<'a>(meter: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let source = expect_str(&args[0])?;
    let separator = expect_str(&args[1])?;
    let limit = expect_limit(args.get(2))?;
    if limit == 0 {
        return Ok(Value::list(Vec::new()));
    }

    let count =
        if separator.is_empty() { source.chars().count() } else { source.matches(separator).count() + 1 };
    meter.charge_new_list(count.min(limit))?;

    let parts = if separator.is_empty() {
        split_characters(source, limit)
    } else {
        source.splitn(limit, separator).collect()
    };
    Ok(Value::list(parts.into_iter().map(Value::text).collect()))
}

/// Splits into single characters. If there are more than `limit`, the last part is the remainder.
fn split_characters(source: &str, limit: usize) -> Vec<&str> {
    let mut starts: Vec<usize> = source.char_indices().map(|(byte, _)| byte).take(limit).collect();
    starts.push(source.len());
    starts.windows(2).map(|pair| &source[pair[0]..pair[1]]).collect()
}

fn substring<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let source = expect_str(&args[0])?;
    let length = source.chars().count();
    let start = expect_int(&args[1])?;
    let end = args.get(2).map(expect_int).transpose()?;
    if let Some(end) = end
        && start > end
    {
        return Err(EvalError::failed(format!("invalid substring range. start: {start}, end: {end}")));
    }

    let start = checked_position(start, length)?;
    let end = end.map_or(Ok(length), |end| checked_position(end, length))?;
    Ok(Value::text(&source[byte_offset(source, start)..byte_offset(source, end)]))
}

fn join<'a>(meter: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let Value::List(list) = &args[0] else { return Err(EvalError::NoOverload) };
    let separator = args.get(1).map_or(Ok(""), expect_str)?;

    let mut joined = String::new();
    for (index, item) in list.iter().enumerate() {
        let item = expect_str(&item)?.to_owned();
        meter.charge_text(separator.len() + item.len())?;
        if index > 0 {
            joined.push_str(separator);
        }
        joined.push_str(&item);
    }
    Ok(Value::text(joined))
}
