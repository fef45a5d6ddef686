//! The Kubernetes list library (`isSorted`, `sum`, `min`, `max`, `indexOf`) and the sets extension.

use std::cmp::Ordering;

use super::operators::{compare, contains, equal};
use super::{Declaration, Outcome};
use crate::cost::Charge::{Pairs, Walk};
use crate::meter::Meter;
use crate::time::Duration;
use crate::value::{EvalError, List, Value};

macro_rules! for_types {
    ($name:literal, $call:expr, $($signature:literal),*) => { &[$(($name, $signature, Walk, $call as super::Call)),*] };
}

const SORTED: &[Declaration] = for_types!(
    "isSorted",
    is_sorted,
    "list(int).() -> bool",
    "list(uint).() -> bool",
    "list(double).() -> bool",
    "list(bool).() -> bool",
    "list(duration).() -> bool",
    "list(timestamp).() -> bool",
    "list(string).() -> bool",
    "list(bytes).() -> bool"
);
const MIN: &[Declaration] = for_types!(
    "min",
    |_, args| min_or_max(args, Ordering::Less),
    "list(int).() -> int",
    "list(uint).() -> uint",
    "list(double).() -> double",
    "list(bool).() -> bool",
    "list(duration).() -> duration",
    "list(timestamp).() -> timestamp",
    "list(string).() -> string",
    "list(bytes).() -> bytes"
);
const MAX: &[Declaration] = for_types!(
    "max",
    |_, args| min_or_max(args, Ordering::Greater),
    "list(int).() -> int",
    "list(uint).() -> uint",
    "list(double).() -> double",
    "list(bool).() -> bool",
    "list(duration).() -> duration",
    "list(timestamp).() -> timestamp",
    "list(string).() -> string",
    "list(bytes).() -> bytes"
);
const OTHERS: [Declaration; 9] = [
    ("sum", "list(int).() -> int", Walk, |meter, args| sum(meter, args, Value::Int(0))),
    ("sum", "list(uint).() -> uint", Walk, |meter, args| sum(meter, args, Value::Uint(0))),
    ("sum", "list(double).() -> double", Walk, |meter, args| sum(meter, args, Value::Double(0.0))),
    ("sum", "list(duration).() -> duration", Walk, |meter, args| {
        sum(meter, args, Value::Duration(Duration(0)))
    }),
    ("indexOf", "list(A).(A) -> int", Walk, |meter, args| index_of(meter, args, false)),
    ("lastIndexOf", "list(A).(A) -> int", Walk, |meter, args| index_of(meter, args, true)),
    ("sets.contains", "(list(A), list(A)) -> bool", Pairs(1), |meter, args| {
        let [Value::List(a), Value::List(b)] = args else { return Err(EvalError::NoOverload) };
        Ok(Value::Bool(contains_all(meter, a, b)?))
    }),
    ("sets.equivalent", "(list(A), list(A)) -> bool", Pairs(2), |meter, args| {
        let [Value::List(a), Value::List(b)] = args else { return Err(EvalError::NoOverload) };
        Ok(Value::Bool(contains_all(meter, a, b)? && contains_all(meter, b, a)?))
    }),
    ("sets.intersects", "(list(A), list(A)) -> bool", Pairs(1), |meter, args| {
        let [Value::List(a), Value::List(b)] = args else { return Err(EvalError::NoOverload) };
        for item in b.iter() {
            if contains(meter, a, &item)? {
                return Ok(Value::Bool(true));
            }
        }
        Ok(Value::Bool(false))
    }),
];

pub(super) const TABLES: [&[Declaration]; 4] = [SORTED, MIN, MAX, &OTHERS];

pub(super) fn expect_list<'v, 'a>(value: &'v Value<'a>) -> Result<&'v List<'a>, EvalError> {
    match value {
        Value::List(list) => Ok(list),
        _ => Err(EvalError::NoOverload),
    }
}

fn is_sorted<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let mut last: Option<Value<'a>> = None;
    for item in expect_list(&args[0])?.iter() {
        if let Some(last) = &last
            && compare(last, &item)? == Some(Ordering::Greater)
        {
            return Ok(Value::Bool(false));
        }
        last = Some(item);
    }
    Ok(Value::Bool(true))
}

fn min_or_max<'a>(args: &[Value<'a>], wanted: Ordering) -> Outcome<'a> {
    let mut best: Option<Value<'a>> = None;
    for item in expect_list(&args[0])?.iter() {
        let better = match &best {
            None => true,
            Some(best) => compare(&item, best)? == Some(wanted),
        };
        if better {
            best = Some(item);
        }
    }

    let name = if wanted.is_lt() { "min" } else { "max" };
    best.ok_or_else(|| EvalError::failed(format!("{name} called on empty list")))
}

fn sum<'a>(meter: &mut Meter<'a>, args: &[Value<'a>], zero: Value<'a>) -> Outcome<'a> {
    let add = super::function("_+_").ok_or(EvalError::NoOverload)?;

    let mut total = zero;
    for item in expect_list(&args[0])?.iter() {
        let pair = [total, item];
        let overload = add.overloads.iter().find(|overload| overload.accepts(&pair));
        let call = overload.ok_or(EvalError::NoOverload)?.call;
        total = call(meter, &pair)?;
    }
    Ok(total)
}

fn index_of<'a>(meter: &mut Meter<'a>, args: &[Value<'a>], last: bool) -> Outcome<'a> {
    let mut found = -1;
    for (index, item) in expect_list(&args[0])?.iter().enumerate() {
        if equal(meter, &item, &args[1])? {
            found = i64::try_from(index).unwrap_or(i64::MAX);
            if !last {
                break;
            }
        }
    }
    Ok(Value::Int(found))
}

fn contains_all<'a>(meter: &mut Meter<'a>, list: &List<'a>, wanted: &List<'a>) -> Result<bool, EvalError> {
    for item in wanted.iter() {
        if !contains(meter, list, &item)? {
            return Ok(false);
        }
    }
    Ok(true)
}
