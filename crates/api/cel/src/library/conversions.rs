//! Conversions between types, and sizes.

use std::rc::Rc;

use super::{Declaration, Outcome, expect_str};
use crate::cost::Charge::{Decode, Encode, One, Parse};
use crate::meter::Meter;
use crate::opaque::Opaque;
use crate::time::{Duration, Timestamp};
use crate::value::{EvalError, Value};

pub(super) const DECLARATIONS: &[Declaration] = &[
    ("size", "(string) -> int", One, size),
    ("size", "(bytes) -> int", One, size),
    ("size", "(list(A)) -> int", One, size),
    ("size", "(map(A, B)) -> int", One, size),
    ("size", "string.() -> int", One, size),
    ("size", "bytes.() -> int", One, size),
    ("size", "list(A).() -> int", One, size),
    ("size", "map(A, B).() -> int", One, size),
    ("type", "(A) -> type(A)", One, |_, args| Ok(Value::Type(Rc::new(args[0].ty())))),
    ("dyn", "(A) -> dyn", One, identity),
    ("int", "(int) -> int", One, identity),
    ("int", "(uint) -> int", One, to_int),
    ("int", "(double) -> int", One, to_int),
    ("int", "(string) -> int", One, to_int),
    ("int", "(timestamp) -> int", One, to_int),
    ("int", "(duration) -> int", One, to_int),
    ("uint", "(uint) -> uint", One, identity),
    ("uint", "(int) -> uint", One, to_uint),
    ("uint", "(double) -> uint", One, to_uint),
    ("uint", "(string) -> uint", One, to_uint),
    ("double", "(double) -> double", One, identity),
    ("double", "(int) -> double", One, to_double),
    ("double", "(uint) -> double", One, to_double),
    ("double", "(string) -> double", One, to_double),
    ("bool", "(bool) -> bool", One, identity),
    ("bool", "(string) -> bool", One, to_bool),
    ("string", "(string) -> string", One, identity),
    ("string", "(bool) -> string", One, to_string),
    ("string", "(int) -> string", One, to_string),
    ("string", "(uint) -> string", One, to_string),
    ("string", "(double) -> string", One, to_string),
    ("string", "(bytes) -> string", Decode, to_string),
    ("string", "(timestamp) -> string", One, to_string),
    ("string", "(duration) -> string", One, to_string),
    ("string", "(net.IP) -> string", One, to_string),
    ("string", "(net.CIDR) -> string", One, to_string),
    ("bytes", "(bytes) -> bytes", One, identity),
    ("bytes", "(string) -> bytes", Encode, |_, args| {
        Ok(Value::Bytes(expect_str(&args[0])?.as_bytes().into()))
    }),
    ("timestamp", "(timestamp) -> timestamp", One, identity),
    ("timestamp", "(int) -> timestamp", One, |_, args| {
        let found = Timestamp::from_seconds(super::expect_int(&args[0])?);
        found.map(Value::Timestamp).ok_or(EvalError::failed("timestamp overflow"))
    }),
    ("timestamp", "(string) -> timestamp", Parse, |_, args| {
        let found = Timestamp::parse(expect_str(&args[0])?).map(Value::Timestamp);
        found.ok_or_else(|| conversion_error(&args[0], "google.protobuf.Timestamp"))
    }),
    ("duration", "(duration) -> duration", One, identity),
    ("duration", "(int) -> duration", One, |_, args| {
        Ok(Value::Duration(Duration(super::expect_int(&args[0])?)))
    }),
    ("duration", "(string) -> duration", Parse, |_, args| {
        let found = Duration::parse(expect_str(&args[0])?).map(Value::Duration);
        found.ok_or_else(|| conversion_error(&args[0], "google.protobuf.Duration"))
    }),
];

fn identity<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    Ok(args[0].clone())
}

fn size<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    Ok(Value::Int(i64::try_from(args[0].size()).unwrap_or(i64::MAX)))
}

fn conversion_error(value: &Value<'_>, to: &str) -> EvalError {
    EvalError::failed(format!("type conversion error from '{}' to '{to}'", value.ty()))
}

fn to_int<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let overflow = || EvalError::failed("integer overflow");
    Ok(Value::Int(match &args[0] {
        Value::Uint(value) => i64::try_from(*value).map_err(|_| overflow())?,
        // The bounds are exclusive, because `i64::MAX` rounds up as a double.
        Value::Double(value) if value.abs() < 9_223_372_036_854_775_807.0 => *value as i64,
        Value::Double(_) => return Err(overflow()),
        Value::String(text) => text.as_str().parse().map_err(|_| conversion_error(&args[0], "int"))?,
        Value::Timestamp(value) => value.seconds(),
        Value::Duration(value) => value.0,
        _ => return Err(EvalError::NoOverload),
    }))
}

fn to_uint<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let overflow = || EvalError::failed("unsigned integer overflow");
    Ok(Value::Uint(match &args[0] {
        Value::Int(value) => u64::try_from(*value).map_err(|_| overflow())?,
        Value::Double(value) if (0.0..18_446_744_073_709_551_615.0).contains(value) => *value as u64,
        Value::Double(_) => return Err(overflow()),
        // Rust's parser accepts a plus sign, and Go's does not.
        Value::String(text) if text.as_str().starts_with('+') => {
            return Err(conversion_error(&args[0], "uint"));
        }
        Value::String(text) => text.as_str().parse().map_err(|_| conversion_error(&args[0], "uint"))?,
        _ => return Err(EvalError::NoOverload),
    }))
}

fn to_double<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    Ok(Value::Double(match &args[0] {
        Value::Int(value) => *value as f64,
        Value::Uint(value) => *value as f64,
        Value::String(text) => {
            parse_double(text.as_str()).ok_or_else(|| conversion_error(&args[0], "double"))?
        }
        _ => return Err(EvalError::NoOverload),
    }))
}

/// A number that is too large for a double is an error, but the literal `inf` is not.
fn parse_double(text: &str) -> Option<f64> {
    let value: f64 = text.parse().ok()?;
    let overflows = value.is_infinite() && text.contains(|c: char| c.is_ascii_digit());
    if overflows { None } else { Some(value) }
}

fn to_bool<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let parsed = api_machinery::go_text::parse_bool(expect_str(&args[0])?);
    parsed.map(Value::Bool).ok_or_else(|| conversion_error(&args[0], "bool"))
}

fn to_string<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    if let Value::Bytes(bytes) = &args[0] {
        let decoded = std::str::from_utf8(bytes);
        return decoded
            .map(Value::text)
            .map_err(|_| EvalError::failed("invalid UTF-8 in bytes, cannot convert to string"));
    }
    Ok(Value::text(display_value(&args[0])))
}

pub(crate) fn display_value(value: &Value<'_>) -> String {
    match value {
        Value::Null => "null".to_owned(),
        Value::Bool(value) => value.to_string(),
        Value::Int(value) => value.to_string(),
        Value::Uint(value) => value.to_string(),
        Value::Double(value) => format_double(*value),
        Value::String(text) => text.as_str().to_owned(),
        Value::Timestamp(value) => value.to_string(),
        Value::Duration(value) => value.to_string(),
        Value::Type(ty) => type_name(ty),
        Value::Opaque(opaque) => match &**opaque {
            Opaque::Ip(ip) => ip.to_string(),
            Opaque::Cidr(cidr) => cidr.to_string(),
            _ => opaque.ty().to_string(),
        },
        other => other.ty().to_string(),
    }
}

/// The runtime name of a type, which has no type parameters: `list`, not `list(int)`.
pub(super) fn type_name(ty: &crate::types::Type) -> String {
    use crate::types::Type;
    match ty {
        Type::Timestamp => "google.protobuf.Timestamp".to_owned(),
        Type::Duration => "google.protobuf.Duration".to_owned(),
        Type::Null => "null_type".to_owned(),
        other => other.to_string().split('(').next().unwrap_or_default().to_owned(),
    }
}

/// Formats like Go's `%g`: the shortest digits that round-trip, with an exponent for very large or small values.
fn format_double(value: f64) -> String {
    if value.is_infinite() {
        return if value > 0.0 { "+Inf".to_owned() } else { "-Inf".to_owned() };
    }

    let magnitude = value.abs();
    if value == 0.0 || (1e-4..1e6).contains(&magnitude) || value.is_nan() {
        return value.to_string();
    }

    let text = format!("{value:e}");
    let Some((mantissa, exponent)) = text.split_once('e') else { return text };
    let (sign, digits) = exponent.strip_prefix('-').map_or(('+', exponent), |digits| ('-', digits));
    format!("{mantissa}e{sign}{digits:0>2}")
}
