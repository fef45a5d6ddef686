//! `"...%s...".format([...])` and `strings.quote`.

use std::iter::Peekable;
use std::str::Chars;

use small_code::StableSort;

use super::conversions::{display_value, type_name};
use super::{Outcome, expect_str};
use crate::meter::Meter;
use crate::value::{EvalError, Value};

const MAX_PRECISION: usize = 1000;

pub(super) fn format<'a>(meter: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let Value::List(list) = &args[1] else { return Err(EvalError::NoOverload) };

    let mut out = String::new();
    let mut characters = expect_str(&args[0])?.chars().peekable();
    let mut next = 0;
    while let Some(character) = characters.next() {
        if character != '%' {
            out.push(character);
            continue;
        }
        if characters.next_if_eq(&'%').is_some() {
            out.push('%');
            continue;
        }

        let precision = parse_precision(&mut characters)?;
        let verb = characters.next().ok_or_else(|| clause_syntax_error("unexpected end of string"))?;
        let value = list.get(next).ok_or_else(|| EvalError::failed(format!("index {next} out of range")))?;
        next += 1;

        let before = out.len();
        write_clause(meter, verb, precision, &value, &mut out)?;
        meter.charge_text(out.len() - before)?;
    }
    Ok(Value::text(out))
}

/// Consumes the `.3` of a clause such as `%.3f`, if it has one.
fn parse_precision(characters: &mut Peekable<Chars<'_>>) -> Result<Option<usize>, EvalError> {
    if characters.next_if_eq(&'.').is_none() {
        return Ok(None);
    }

    let mut digits = String::new();
    while let Some(digit) = characters.next_if(char::is_ascii_digit) {
        digits.push(digit);
    }

    let precision: usize =
        digits.parse().map_err(|_| clause_syntax_error("unable to find end of precision"))?;
    if precision > MAX_PRECISION {
        return Err(clause_syntax_error("precision is too large"));
    }
    Ok(Some(precision))
}

fn clause_syntax_error(what: &str) -> EvalError {
    EvalError::failed(format!("could not parse formatting clause: {what}"))
}

fn wrong_type_error(verb: char, value: &Value<'_>) -> EvalError {
    let rule = match verb {
        'd' => "decimal clause can only be used on integers",
        'f' => "fixed-point clause can only be used on doubles",
        'e' => "scientific clause can only be used on doubles",
        'b' => "only integers and bools can be formatted as binary",
        'o' => "octal clause can only be used on integers",
        'x' | 'X' => "only integers, byte buffers, and strings can be formatted as hex",
        _ => {
            "string clause can only be used on strings, bools, bytes, ints, doubles, maps, lists, types, \
             durations, and timestamps"
        }
    };
    EvalError::failed(format!("error during formatting: {rule}, was given {}", type_name(&value.ty())))
}

fn write_clause<'a>(
    meter: &mut Meter<'a>,
    verb: char,
    precision: Option<usize>,
    value: &Value<'a>,
    out: &mut String,
) -> Result<(), EvalError> {
    match verb {
        's' => write_as_string(meter, value, out, 0)?,
        'd' => match value {
            Value::Int(number) => out.push_str(&number.to_string()),
            Value::Uint(number) => out.push_str(&number.to_string()),
            _ => return Err(wrong_type_error(verb, value)),
        },
        'f' | 'e' => {
            let number = as_double(value).ok_or_else(|| wrong_type_error(verb, value))?;
            out.push_str(&format_double(number, verb, precision.unwrap_or(6)));
        }
        'b' => match value {
            Value::Int(number) => out.push_str(&format_signed(*number, |n| format!("{n:b}"))),
            Value::Uint(number) => out.push_str(&format!("{number:b}")),
            Value::Bool(flag) => out.push(if *flag { '1' } else { '0' }),
            _ => return Err(wrong_type_error(verb, value)),
        },
        'o' => match value {
            Value::Int(number) => out.push_str(&format_signed(*number, |n| format!("{n:o}"))),
            Value::Uint(number) => out.push_str(&format!("{number:o}")),
            _ => return Err(wrong_type_error(verb, value)),
        },
        'x' | 'X' => {
            let digits = match value {
                Value::Int(number) => format_signed(*number, |n| format!("{n:x}")),
                Value::Uint(number) => format!("{number:x}"),
                Value::String(text) => hex::encode(text.as_str()),
                Value::Bytes(bytes) => hex::encode(bytes),
                _ => return Err(wrong_type_error(verb, value)),
            };
            out.push_str(&if verb == 'X' { digits.to_uppercase() } else { digits });
        }
        other => return Err(clause_syntax_error(&format!("unrecognized formatting clause \"{other}\""))),
    }
    Ok(())
}

/// The number that `%f` and `%e` take a value for.
fn as_double(value: &Value<'_>) -> Option<f64> {
    match value {
        Value::Double(number) => Some(*number),
        Value::Int(number) => Some(*number as f64),
        Value::Uint(number) => Some(*number as f64),
        Value::String(text) if text.as_str() == "NaN" => Some(f64::NAN),
        Value::String(text) if text.as_str() == "Infinity" => Some(f64::INFINITY),
        Value::String(text) if text.as_str() == "-Infinity" => Some(f64::NEG_INFINITY),
        _ => None,
    }
}

fn format_double(number: f64, verb: char, precision: usize) -> String {
    if number.is_nan() {
        return "NaN".to_owned();
    }
    if number.is_infinite() {
        return String::from(if number > 0.0 { "∞" } else { "-∞" });
    }

    if verb == 'f' { fixed_point(number, precision) } else { scientific(number, precision) }
}

fn format_signed(number: i64, digits: impl Fn(u64) -> String) -> String {
    let sign = if number < 0 { "-" } else { "" };
    format!("{sign}{}", digits(number.unsigned_abs()))
}

/// `1.500000×10⁰³`. Upstream takes the precision for a width.
fn scientific(number: f64, width: usize) -> String {
    const SUPERSCRIPTS: [char; 10] = ['⁰', '¹', '²', '³', '⁴', '⁵', '⁶', '⁷', '⁸', '⁹'];

    let text = format!("{number:.6e}");
    let Some((mantissa, exponent)) = text.split_once('e') else { return text };
    let (sign, digits) = exponent.strip_prefix('-').map_or(("", exponent), |digits| ("⁻", digits));
    let digits: String =
        format!("{digits:0>2}").bytes().map(|digit| SUPERSCRIPTS[usize::from(digit - b'0')]).collect();
    format!("{:>width$}", format!("{mantissa}×10{sign}{digits}"))
}

/// Digits before the point in groups of three, as in upstream's `en_US` locale.
fn fixed_point(number: f64, precision: usize) -> String {
    let text = format!("{:.precision$}", number.abs());
    let whole = text.find('.').unwrap_or(text.len());

    let mut out = String::from(if number < 0.0 { "-" } else { "" });
    for (index, digit) in text.char_indices() {
        if index > 0 && index < whole && (whole - index) % 3 == 0 {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Values as `%s` shows them: inside lists and maps, as literals.
fn write_as_string<'a>(
    meter: &mut Meter<'a>,
    value: &Value<'a>,
    out: &mut String,
    depth: usize,
) -> Result<(), EvalError> {
    if depth > crate::value::MAX_VALUE_DEPTH {
        return Err(EvalError::failed("value nests too deeply"));
    }

    match value {
        Value::List(list) => {
            out.push('[');
            for (index, item) in list.iter().enumerate() {
                meter.charge_work(1)?;
                if index > 0 {
                    out.push_str(", ");
                }
                write_as_string(meter, &item, out, depth + 1)?;
            }
            out.push(']');
        }
        Value::Map(map) => {
            let mut entries: Vec<_> =
                map.iter().map(|(key, item)| (format_literal(&key.to_value()), item)).collect();
            entries.stable_sort_by(|(a, _), (b, _)| a.cmp(b));

            out.push('{');
            for (index, (key, item)) in entries.iter().enumerate() {
                meter.charge_work(1 + key.len() / 2)?;
                if index > 0 {
                    out.push_str(", ");
                }
                out.push_str(key);
                out.push(':');
                write_as_string(meter, item, out, depth + 1)?;
            }
            out.push('}');
        }
        Value::Optional(_) | Value::Opaque(_) => return Err(wrong_type_error('s', value)),
        scalar if depth > 0 => {
            let text = format_literal(scalar);
            meter.charge_work(text.len() / 2)?;
            out.push_str(&text);
        }
        Value::Bytes(bytes) => out.push_str(&String::from_utf8_lossy(bytes)),
        scalar => out.push_str(&display_value(scalar)),
    }
    Ok(())
}

fn format_literal(scalar: &Value<'_>) -> String {
    match scalar {
        Value::String(text) => quote(text.as_str()),
        Value::Bytes(bytes) => format!("b{}", quote(&String::from_utf8_lossy(bytes))),
        Value::Double(number) if number.is_finite() => format!("{number:.6}"),
        Value::Double(_) => quote(&display_value(scalar)),
        Value::Timestamp(at) => format!("timestamp(\"{at}\")"),
        Value::Duration(length) => format!("duration(\"{length}\")"),
        other => display_value(other),
    }
}

pub(super) fn quote(source: &str) -> String {
    let mut out = String::with_capacity(source.len() + 2);
    out.push('"');
    for character in source.chars() {
        match character {
            '\u{7}' => out.push_str("\\a"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{b}' => out.push_str("\\v"),
            '\\' => out.push_str("\\\\"),
            '"' => out.push_str("\\\""),
            plain => out.push(plain),
        }
    }
    out.push('"');
    out
}
