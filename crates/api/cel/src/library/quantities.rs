//! Quantities such as `1.5Gi`.

use std::cmp::Ordering;

use api_machinery::quantity::{Notation, Quantity, QuantityError};

use super::{Declaration, text};
use crate::cost::Charge::{One, Text as Walked};
use crate::opaque::Opaque;
use crate::value::{EvalError, Value};

pub(super) const DECLARATIONS: &[Declaration] = &[
    ("quantity", "(string) -> kubernetes.Quantity", Walked(0), |_, args| {
        parse(text(&args[0])?).map(value).map_err(|error| EvalError::failed(error.to_string()))
    }),
    ("isQuantity", "(string) -> bool", Walked(0), |_, args| Ok(Value::Bool(parse(text(&args[0])?).is_ok()))),
    ("sign", "kubernetes.Quantity.() -> int", One, |_, args| {
        Ok(Value::Int(of(&args[0])?.nanos().signum() as i64))
    }),
    ("sign", "(kubernetes.Quantity) -> int", One, |_, args| {
        Ok(Value::Int(of(&args[0])?.nanos().signum() as i64))
    }),
    ("isInteger", "kubernetes.Quantity.() -> bool", One, |_, args| {
        Ok(Value::Bool(units(&args[0])?.is_some()))
    }),
    ("asInteger", "kubernetes.Quantity.() -> int", One, |_, args| {
        let found = units(&args[0])?.map(Value::Int);
        found.ok_or(EvalError::failed("cannot convert value to integer"))
    }),
    ("asApproximateFloat", "kubernetes.Quantity.() -> double", One, |_, args| {
        Ok(Value::Double(of(&args[0])?.nanos() as f64 / 1e9))
    }),
    ("isGreaterThan", "kubernetes.Quantity.(kubernetes.Quantity) -> bool", One, |_, args| {
        Ok(Value::Bool(compared(args)?.is_gt()))
    }),
    ("isLessThan", "kubernetes.Quantity.(kubernetes.Quantity) -> bool", One, |_, args| {
        Ok(Value::Bool(compared(args)?.is_lt()))
    }),
    ("compareTo", "kubernetes.Quantity.(kubernetes.Quantity) -> int", One, |_, args| {
        Ok(Value::Int(compared(args)? as i64))
    }),
    ("add", "kubernetes.Quantity.(kubernetes.Quantity) -> kubernetes.Quantity", One, |_, args| {
        Ok(value(of(&args[0])?.plus(of(&args[1])?)))
    }),
    ("add", "kubernetes.Quantity.(int) -> kubernetes.Quantity", One, |_, args| {
        Ok(value(of(&args[0])?.plus(whole(&args[1])?)))
    }),
    ("sub", "kubernetes.Quantity.(kubernetes.Quantity) -> kubernetes.Quantity", One, |_, args| {
        Ok(value(of(&args[0])?.minus(of(&args[1])?)))
    }),
    ("sub", "kubernetes.Quantity.(int) -> kubernetes.Quantity", One, |_, args| {
        Ok(value(of(&args[0])?.minus(whole(&args[1])?)))
    }),
];

/// Upstream reads a sign, a dot or a suffix without digits before it as zero.
fn parse(text: &str) -> Result<Quantity, QuantityError> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let suffix = unsigned.strip_prefix('.').unwrap_or(unsigned);
    if text.is_empty() || suffix.starts_with(|c: char| c.is_ascii_digit() || c == '.') {
        return Quantity::parse(text);
    }
    Quantity::parse(&format!("0{suffix}"))
}

fn value<'a>(quantity: Quantity) -> Value<'a> {
    Value::opaque(Opaque::Quantity(quantity))
}

fn of(value: &Value<'_>) -> Result<Quantity, EvalError> {
    let Opaque::Quantity(quantity) = super::opaque(value)? else { return Err(EvalError::NoOverload) };
    Ok(*quantity)
}

fn whole(value: &Value<'_>) -> Result<Quantity, EvalError> {
    super::int(value).map(|units| Quantity::from_units(units, Notation::DecimalSi))
}

fn units(value: &Value<'_>) -> Result<Option<i64>, EvalError> {
    let nanos = of(value)?.nanos();
    // Parsing caps larger amounts at `i64::MAX`, so that one is not known to fit.
    let units = i64::try_from(nanos / 1_000_000_000)
        .ok()
        .filter(|units| units.unsigned_abs() < i64::MAX.unsigned_abs());
    Ok(units.filter(|_| nanos % 1_000_000_000 == 0))
}

fn compared(args: &[Value<'_>]) -> Result<Ordering, EvalError> {
    Ok(of(&args[0])?.cmp(&of(&args[1])?))
}
