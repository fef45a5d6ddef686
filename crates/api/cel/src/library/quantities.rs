//! Quantities such as `1.5Gi`.

use std::cmp::Ordering;

use api_machinery::quantity::{Notation, Quantity, QuantityError};

use super::{Declaration, expect_str};
use crate::cost::Charge::{One, Text as Walked};
use crate::opaque::Opaque;
use crate::value::{EvalError, Value};

pub(super) const DECLARATIONS: &[Declaration] = &[
    ("quantity", "(string) -> kubernetes.Quantity", Walked(0), |_, args| {
        parse(expect_str(&args[0])?).map(quantity_value).map_err(|error| EvalError::failed(error.to_string()))
    }),
    ("isQuantity", "(string) -> bool", Walked(0), |_, args| {
        Ok(Value::Bool(parse(expect_str(&args[0])?).is_ok()))
    }),
    ("sign", "kubernetes.Quantity.() -> int", One, |_, args| {
        Ok(Value::Int(expect_quantity(&args[0])?.nanos().signum() as i64))
    }),
    ("sign", "(kubernetes.Quantity) -> int", One, |_, args| {
        Ok(Value::Int(expect_quantity(&args[0])?.nanos().signum() as i64))
    }),
    ("isInteger", "kubernetes.Quantity.() -> bool", One, |_, args| {
        Ok(Value::Bool(exact_integer(&args[0])?.is_some()))
    }),
    ("asInteger", "kubernetes.Quantity.() -> int", One, |_, args| {
        let found = exact_integer(&args[0])?.map(Value::Int);
        found.ok_or(EvalError::failed("cannot convert value to integer"))
    }),
    ("asApproximateFloat", "kubernetes.Quantity.() -> double", One, |_, args| {
        Ok(Value::Double(expect_quantity(&args[0])?.nanos() as f64 / 1e9))
    }),
    ("isGreaterThan", "kubernetes.Quantity.(kubernetes.Quantity) -> bool", One, |_, args| {
        Ok(Value::Bool(compare_quantities(args)?.is_gt()))
    }),
    ("isLessThan", "kubernetes.Quantity.(kubernetes.Quantity) -> bool", One, |_, args| {
        Ok(Value::Bool(compare_quantities(args)?.is_lt()))
    }),
    ("compareTo", "kubernetes.Quantity.(kubernetes.Quantity) -> int", One, |_, args| {
        Ok(Value::Int(compare_quantities(args)? as i64))
    }),
    ("add", "kubernetes.Quantity.(kubernetes.Quantity) -> kubernetes.Quantity", One, |_, args| {
        Ok(quantity_value(expect_quantity(&args[0])?.plus(expect_quantity(&args[1])?)))
    }),
    ("add", "kubernetes.Quantity.(int) -> kubernetes.Quantity", One, |_, args| {
        Ok(quantity_value(expect_quantity(&args[0])?.plus(quantity_from_int(&args[1])?)))
    }),
    ("sub", "kubernetes.Quantity.(kubernetes.Quantity) -> kubernetes.Quantity", One, |_, args| {
        Ok(quantity_value(expect_quantity(&args[0])?.minus(expect_quantity(&args[1])?)))
    }),
    ("sub", "kubernetes.Quantity.(int) -> kubernetes.Quantity", One, |_, args| {
        Ok(quantity_value(expect_quantity(&args[0])?.minus(quantity_from_int(&args[1])?)))
    }),
];

/// Upstream's `ParseQuantity` reads a sign, a dot or a suffix without digits before it as zero.
fn parse(text: &str) -> Result<Quantity, QuantityError> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let suffix = unsigned.strip_prefix('.').unwrap_or(unsigned);
    if text.is_empty() || suffix.starts_with(|c: char| c.is_ascii_digit() || c == '.') {
        return Quantity::parse(text);
    }
    Quantity::parse(&format!("0{suffix}"))
}

fn quantity_value<'a>(quantity: Quantity) -> Value<'a> {
    Value::opaque(Opaque::Quantity(quantity))
}

fn expect_quantity(value: &Value<'_>) -> Result<Quantity, EvalError> {
    let Opaque::Quantity(quantity) = super::expect_opaque(value)? else { return Err(EvalError::NoOverload) };
    Ok(*quantity)
}

fn quantity_from_int(value: &Value<'_>) -> Result<Quantity, EvalError> {
    super::expect_int(value).map(|units| Quantity::from_units(units, Notation::DecimalSi))
}

/// Upstream's `AsInt64` goes by the spelling, and fails for `1.0` and `1.5Gi`.
///
/// Stored data: a rule such as `!q.isInteger()` would then admit what it refuses, so this goes by the value.
fn exact_integer(value: &Value<'_>) -> Result<Option<i64>, EvalError> {
    let nanos = expect_quantity(value)?.nanos();
    if nanos % 1_000_000_000 != 0 {
        return Ok(None);
    }

    // Parsing caps larger amounts at `i64::MAX`, so that one is not known to fit.
    let units = i64::try_from(nanos / 1_000_000_000).ok();
    Ok(units.filter(|units| units.unsigned_abs() < i64::MAX.unsigned_abs()))
}

fn compare_quantities(args: &[Value<'_>]) -> Result<Ordering, EvalError> {
    Ok(expect_quantity(&args[0])?.cmp(&expect_quantity(&args[1])?))
}
