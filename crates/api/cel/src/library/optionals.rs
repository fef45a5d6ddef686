//! The optional types library.

use super::lists::expect_list;
use super::operators::intrinsic;
use super::{Declaration, Outcome};
use crate::cost::Charge::One;
use crate::meter::Meter;
use crate::value::{EvalError, Value};

pub(super) const DECLARATIONS: &[Declaration] = &[
    ("optional.of", "(A) -> optional_type(A)", One, |_, args| Ok(Value::some(args[0].clone()))),
    ("optional.none", "() -> optional_type(A)", One, |_, _| Ok(Value::Optional(None))),
    ("optional.ofNonZeroValue", "(A) -> optional_type(A)", One, |_, args| {
        Ok(if is_zero(&args[0]) { Value::Optional(None) } else { Value::some(args[0].clone()) })
    }),
    ("value", "optional_type(A).() -> A", One, |_, args| match &args[0] {
        Value::Optional(Some(inner)) => Ok(Value::clone(inner)),
        Value::Optional(None) => Err(EvalError::failed("optional.none() dereference")),
        _ => Err(EvalError::NoOverload),
    }),
    ("hasValue", "optional_type(A).() -> bool", One, |_, args| {
        Ok(Value::Bool(matches!(&args[0], Value::Optional(Some(_)))))
    }),
    ("orValue", "optional_type(A).(A) -> A", One, intrinsic),
    ("or", "optional_type(A).(optional_type(A)) -> optional_type(A)", One, intrinsic),
    ("first", "list(A).() -> optional_type(A)", One, |_, args| {
        Ok(expect_list(&args[0])?.get(0).map_or(Value::Optional(None), Value::some))
    }),
    ("last", "list(A).() -> optional_type(A)", One, |_, args| {
        let list = expect_list(&args[0])?;
        Ok(list.get(list.len().saturating_sub(1)).map_or(Value::Optional(None), Value::some))
    }),
    ("optional.unwrap", "(list(optional_type(A))) -> list(A)", One, unwrap_present),
    ("unwrapOpt", "list(optional_type(A)).() -> list(A)", One, unwrap_present),
];

/// Unwraps a list of optionals, dropping the empty ones.
fn unwrap_present<'a>(meter: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let list = expect_list(&args[0])?;
    meter.charge_new_list(list.len())?;

    let mut values = Vec::new();
    for item in list.iter() {
        let Value::Optional(inner) = item else { return Err(EvalError::NoOverload) };
        values.extend(inner.as_deref().cloned());
    }
    Ok(Value::list(values))
}

fn is_zero(value: &Value<'_>) -> bool {
    match value {
        Value::Null | Value::Bool(false) | Value::Int(0) | Value::Uint(0) | Value::Optional(None) => true,
        Value::Double(value) => *value == 0.0,
        Value::Duration(value) => value.0 == 0,
        Value::Timestamp(value) => value.is_zero(),
        Value::String(_) | Value::Bytes(_) | Value::List(_) | Value::Map(_) => value.size() == 0,
        _ => false,
    }
}
