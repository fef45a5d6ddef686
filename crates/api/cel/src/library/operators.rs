//! Operators: checked arithmetic, ordering and equality across numeric types, indexing and membership.

use std::cmp::Ordering;
use std::rc::Rc;

use super::{Declaration, Outcome};
use crate::cost::Charge;
use crate::meter::Meter;
use crate::opaque::Opaque;
use crate::types::ListKind;
use crate::value::{EvalError, Key, List, Map, Value};

use Charge::{AddList, AddText, Compare, Free, Items, One};

macro_rules! comparison {
    ($name:literal, $test:expr) => {
        [
            comparison!($name, "(bool, bool) -> bool", One, $test),
            comparison!($name, "(int, int) -> bool", One, $test),
            comparison!($name, "(int, double) -> bool", One, $test),
            comparison!($name, "(int, uint) -> bool", One, $test),
            comparison!($name, "(uint, uint) -> bool", One, $test),
            comparison!($name, "(uint, double) -> bool", One, $test),
            comparison!($name, "(uint, int) -> bool", One, $test),
            comparison!($name, "(double, double) -> bool", One, $test),
            comparison!($name, "(double, int) -> bool", One, $test),
            comparison!($name, "(double, uint) -> bool", One, $test),
            comparison!($name, "(string, string) -> bool", Compare, $test),
            comparison!($name, "(bytes, bytes) -> bool", Compare, $test),
            comparison!($name, "(timestamp, timestamp) -> bool", One, $test),
            comparison!($name, "(duration, duration) -> bool", One, $test),
        ]
    };
    ($name:literal, $signature:literal, $charge:expr, $test:expr) => {
        ($name, $signature, $charge, (|_, args| test_order(args, $test)) as super::Call)
    };
}

const LESS: [Declaration; 14] = comparison!("_<_", Ordering::is_lt);
const LESS_EQUAL: [Declaration; 14] = comparison!("_<=_", Ordering::is_le);
const GREATER: [Declaration; 14] = comparison!("_>_", Ordering::is_gt);
const GREATER_EQUAL: [Declaration; 14] = comparison!("_>=_", Ordering::is_ge);

const OTHERS: [Declaration; 41] = [
    ("_&&_", "(bool, bool) -> bool", Free, intrinsic),
    ("_||_", "(bool, bool) -> bool", Free, intrinsic),
    ("_?_:_", "(bool, A, A) -> A", Free, intrinsic),
    ("!_", "(bool) -> bool", One, |_, args| match args {
        [Value::Bool(value)] => Ok(Value::Bool(!value)),
        _ => Err(EvalError::NoOverload),
    }),
    ("_==_", "(A, A) -> bool", Compare, |meter, args| Ok(Value::Bool(equal(meter, &args[0], &args[1])?))),
    ("_!=_", "(A, A) -> bool", Compare, |meter, args| Ok(Value::Bool(!equal(meter, &args[0], &args[1])?))),
    ("@in", "(A, list(A)) -> bool", Items(1), is_in),
    ("@in", "(A, map(A, B)) -> bool", One, is_in),
    ("_[_]", "(list(A), int) -> A", One, intrinsic),
    ("_[_]", "(map(A, B), A) -> B", One, intrinsic),
    ("_[_]", "(optional_type(list(A)), int) -> optional_type(A)", One, intrinsic),
    ("_[_]", "(optional_type(map(A, B)), A) -> optional_type(B)", One, intrinsic),
    ("_[?_]", "(list(A), int) -> optional_type(A)", One, intrinsic),
    ("_[?_]", "(map(A, B), A) -> optional_type(B)", One, intrinsic),
    ("_[?_]", "(optional_type(list(A)), int) -> optional_type(A)", One, intrinsic),
    ("_[?_]", "(optional_type(map(A, B)), A) -> optional_type(B)", One, intrinsic),
    ("_+_", "(int, int) -> int", One, add_integers),
    ("_+_", "(uint, uint) -> uint", One, add_integers),
    ("_+_", "(double, double) -> double", One, |_, args| double_operation(args, |a, b| a + b)),
    ("_+_", "(string, string) -> string", AddText, |_, args| {
        Ok(Value::text([super::expect_str(&args[0])?, super::expect_str(&args[1])?].concat()))
    }),
    ("_+_", "(bytes, bytes) -> bytes", AddText, |_, args| match args {
        [Value::Bytes(a), Value::Bytes(b)] => Ok(Value::Bytes([&a[..], &b[..]].concat().into())),
        _ => Err(EvalError::NoOverload),
    }),
    ("_+_", "(list(A), list(A)) -> list(A)", AddList, |meter, args| match args {
        [Value::List(a), Value::List(b)] => join_lists(meter, a, b),
        _ => Err(EvalError::NoOverload),
    }),
    ("_+_", "(timestamp, duration) -> timestamp", One, add_duration),
    ("_+_", "(duration, timestamp) -> timestamp", One, add_duration),
    ("_+_", "(duration, duration) -> duration", One, add_duration),
    ("_-_", "(int, int) -> int", One, |_, args| int_operation(args, i64::checked_sub, "integer overflow")),
    ("_-_", "(uint, uint) -> uint", One, |_, args| {
        uint_operation(args, u64::checked_sub, "unsigned integer overflow")
    }),
    ("_-_", "(double, double) -> double", One, |_, args| double_operation(args, |a, b| a - b)),
    ("_-_", "(timestamp, timestamp) -> duration", One, subtract_time),
    ("_-_", "(timestamp, duration) -> timestamp", One, subtract_time),
    ("_-_", "(duration, duration) -> duration", One, subtract_time),
    ("_*_", "(int, int) -> int", One, |_, args| int_operation(args, i64::checked_mul, "integer overflow")),
    ("_*_", "(uint, uint) -> uint", One, |_, args| {
        uint_operation(args, u64::checked_mul, "unsigned integer overflow")
    }),
    ("_*_", "(double, double) -> double", One, |_, args| double_operation(args, |a, b| a * b)),
    ("_/_", "(int, int) -> int", One, divide),
    ("_/_", "(uint, uint) -> uint", One, |_, args| {
        uint_operation(args, u64::checked_div, "division by zero")
    }),
    ("_/_", "(double, double) -> double", One, |_, args| double_operation(args, |a, b| a / b)),
    ("_%_", "(int, int) -> int", One, remainder),
    ("_%_", "(uint, uint) -> uint", One, |_, args| uint_operation(args, u64::checked_rem, "modulus by zero")),
    ("-_", "(int) -> int", One, negate),
    ("-_", "(double) -> double", One, negate),
];

/// The operators, under the function names that the parser gives them.
pub(super) const TABLES: [&[Declaration]; 5] = [&LESS, &LESS_EQUAL, &GREATER, &GREATER_EQUAL, &OTHERS];

fn int_operation<'a>(
    args: &[Value<'a>],
    op: fn(i64, i64) -> Option<i64>,
    message: &'static str,
) -> Outcome<'a> {
    match args {
        [Value::Int(a), Value::Int(b)] => op(*a, *b).map(Value::Int).ok_or(EvalError::Failed(message.into())),
        _ => Err(EvalError::NoOverload),
    }
}

fn uint_operation<'a>(
    args: &[Value<'a>],
    op: fn(u64, u64) -> Option<u64>,
    message: &'static str,
) -> Outcome<'a> {
    match args {
        [Value::Uint(a), Value::Uint(b)] => {
            op(*a, *b).map(Value::Uint).ok_or(EvalError::Failed(message.into()))
        }
        _ => Err(EvalError::NoOverload),
    }
}

fn double_operation<'a>(args: &[Value<'a>], op: fn(f64, f64) -> f64) -> Outcome<'a> {
    match args {
        [Value::Double(a), Value::Double(b)] => Ok(Value::Double(op(*a, *b))),
        _ => Err(EvalError::NoOverload),
    }
}

fn add_integers<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [Value::Int(_), _] => int_operation(args, i64::checked_add, "integer overflow"),
        _ => uint_operation(args, u64::checked_add, "unsigned integer overflow"),
    }
}

fn divide<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let by_zero = matches!(args, [_, Value::Int(0)]);
    int_operation(args, i64::checked_div, if by_zero { "division by zero" } else { "integer overflow" })
}

fn remainder<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let by_zero = matches!(args, [_, Value::Int(0)]);
    int_operation(args, i64::checked_rem, if by_zero { "modulus by zero" } else { "integer overflow" })
}

fn negate<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [Value::Int(value)] => {
            value.checked_neg().map(Value::Int).ok_or(EvalError::failed("integer overflow"))
        }
        [Value::Double(value)] => Ok(Value::Double(-value)),
        _ => Err(EvalError::NoOverload),
    }
}

fn add_duration<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [Value::Timestamp(at), Value::Duration(by)] | [Value::Duration(by), Value::Timestamp(at)] => {
            at.checked_add(*by).map(Value::Timestamp).ok_or(EvalError::failed("timestamp overflow"))
        }
        [Value::Duration(a), Value::Duration(b)] => {
            let sum = a.0.checked_add(b.0).ok_or(EvalError::failed("integer overflow"))?;
            Ok(Value::Duration(crate::time::Duration(sum)))
        }
        _ => Err(EvalError::NoOverload),
    }
}

fn subtract_time<'a>(meter: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [Value::Timestamp(a), Value::Timestamp(b)] => {
            a.since(*b).map(Value::Duration).ok_or(EvalError::failed("integer overflow"))
        }
        [first, Value::Duration(by)] => {
            let back = by.0.checked_neg().ok_or(EvalError::failed("integer overflow"))?;
            add_duration(meter, &[first.clone(), Value::Duration(crate::time::Duration(back))])
        }
        _ => Err(EvalError::NoOverload),
    }
}

fn test_order<'a>(args: &[Value<'a>], test: fn(Ordering) -> bool) -> Outcome<'a> {
    let order =
        compare(&args[0], &args[1])?.ok_or_else(|| EvalError::failed("NaN values cannot be ordered"))?;
    Ok(Value::Bool(test(order)))
}

/// The order of two values of one type or of two numbers.
pub(super) fn compare(a: &Value<'_>, b: &Value<'_>) -> Result<Option<Ordering>, EvalError> {
    Ok(match (a, b) {
        (Value::Bool(a), Value::Bool(b)) => Some(a.cmp(b)),
        (Value::String(a), Value::String(b)) => Some(a.as_str().cmp(b.as_str())),
        (Value::Bytes(a), Value::Bytes(b)) => Some(a.cmp(b)),
        (Value::Timestamp(a), Value::Timestamp(b)) => Some(a.cmp(b)),
        (Value::Duration(a), Value::Duration(b)) => Some(a.cmp(b)),
        _ => compare_numbers(a, b).ok_or(EvalError::NoOverload)?,
    })
}

fn as_integer(value: &Value<'_>) -> Option<i128> {
    match value {
        Value::Int(value) => Some(i128::from(*value)),
        Value::Uint(value) => Some(i128::from(*value)),
        _ => None,
    }
}

/// The order of two numbers of any types: `None` if either value is not numeric, and `Some(None)` if either is NaN.
fn compare_numbers(a: &Value<'_>, b: &Value<'_>) -> Option<Option<Ordering>> {
    match (a, b) {
        (Value::Double(a), Value::Double(b)) => Some(a.partial_cmp(b)),
        (Value::Double(a), b) => as_integer(b).map(|b| compare_double_with_integer(*a, b)),
        (a, Value::Double(b)) => {
            as_integer(a).map(|a| compare_double_with_integer(*b, a).map(Ordering::reverse))
        }
        _ => Some(Some(as_integer(a)?.cmp(&as_integer(b)?))),
    }
}

/// CEL rounds the integer to a double before it compares them.
fn compare_double_with_integer(double: f64, whole: i128) -> Option<Ordering> {
    double.partial_cmp(&(whole as f64))
}

/// Whether two values are equal. Values of different types are not, except for numbers. Charges for the nested values
/// that it visits.
pub fn equal<'a>(meter: &mut Meter<'a>, a: &Value<'a>, b: &Value<'a>) -> Result<bool, EvalError> {
    Ok(match (a, b) {
        (Value::Null, Value::Null) => true,
        (Value::Type(a), Value::Type(b)) => a == b,
        (Value::Optional(None), Value::Optional(None)) => true,
        (Value::Optional(Some(a)), Value::Optional(Some(b))) => equal(meter, a, b)?,
        (Value::List(a), Value::List(b)) => equal_lists(meter, a, b)?,
        (Value::Map(a), Value::Map(b)) => equal_maps(meter, a, b)?,
        (Value::Opaque(a), Value::Opaque(b)) => a.equals(b),
        _ => matches!(compare(a, b), Ok(Some(Ordering::Equal))),
    })
}

impl Opaque<'_> {
    fn equals(&self, other: &Opaque<'_>) -> bool {
        use Opaque::{Cidr, Format, Ip, Quantity, Semver, Url};
        match (self, other) {
            (Quantity(a), Quantity(b)) => a == b,
            (Url(a), Url(b)) => a == b,
            (Ip(a), Ip(b)) => a == b,
            (Cidr(a), Cidr(b)) => a == b,
            (Semver(a), Semver(b)) => a == b,
            (Format(a), Format(b)) => a.name == b.name,
            _ => false,
        }
    }
}

fn equal_lists<'a>(meter: &mut Meter<'a>, a: &List<'a>, b: &List<'a>) -> Result<bool, EvalError> {
    if a.len() != b.len() {
        return Ok(false);
    }
    meter.charge_work(a.len())?;

    // Unordered lists are usually in the same order too, which saves comparing all pairs.
    if equal_in_order(meter, a, b)? {
        return Ok(true);
    }

    match a.kind() {
        ListKind::Atomic => Ok(false),
        ListKind::Set => {
            meter.charge_work(a.len().saturating_mul(a.len()))?;
            // As upstream does, this looks up the items of `b`, which may have duplicates.
            for item in b.iter() {
                if !contains(meter, a, &item)? {
                    return Ok(false);
                }
            }
            Ok(true)
        }
        ListKind::Map(keys) => {
            meter.charge_work(a.len().saturating_mul(a.len()))?;
            for other in b.iter() {
                let item = a.iter().find(|item| same_keys(keys, item, &other));
                let Some(item) = item else { return Ok(false) };
                if !equal(meter, &item, &other)? {
                    return Ok(false);
                }
            }
            Ok(true)
        }
    }
}

fn equal_in_order<'a>(meter: &mut Meter<'a>, a: &List<'a>, b: &List<'a>) -> Result<bool, EvalError> {
    for (a, b) in a.iter().zip(b.iter()) {
        if !equal(meter, &a, &b)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether two items of a `map` list have the same keys, which are scalars.
fn same_keys(keys: &[String], a: &Value<'_>, b: &Value<'_>) -> bool {
    let (Value::Map(a), Value::Map(b)) = (a, b) else { return false };
    keys.iter().all(|key| {
        let name = crate::types::escape(key).unwrap_or_else(|| key.clone());
        match (a.field(&name), b.field(&name)) {
            (None, None) => true,
            (Some(a), Some(b)) => matches!(compare(&a, &b), Ok(Some(Ordering::Equal))),
            _ => false,
        }
    })
}

fn equal_maps<'a>(meter: &mut Meter<'a>, a: &Map<'a>, b: &Map<'a>) -> Result<bool, EvalError> {
    if a.len() != b.len() {
        return Ok(false);
    }
    meter.charge_work(a.len())?;

    // Both sides are in the order of their keys.
    for ((key, value), (other_key, other)) in a.iter().zip(b.iter()) {
        if key != other_key || !equal(meter, &value, &other)? {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(super) fn contains<'a>(
    meter: &mut Meter<'a>,
    list: &List<'a>,
    wanted: &Value<'a>,
) -> Result<bool, EvalError> {
    for item in list.iter() {
        if equal(meter, &item, wanted)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_in<'a>(meter: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    match args {
        [wanted, Value::List(list)] => Ok(Value::Bool(contains(meter, list, wanted)?)),
        [wanted, Value::Map(map)] => {
            Ok(Value::Bool(Key::from_value(wanted).is_some_and(|key| map.get(&key).is_some())))
        }
        _ => Err(EvalError::NoOverload),
    }
}

/// Stands in for functions that the evaluator computes itself, such as those that short-circuit.
pub(super) fn intrinsic<'a>(_: &mut Meter<'a>, _: &[Value<'a>]) -> Outcome<'a> {
    Err(EvalError::NoOverload)
}

/// `operand[key]`, or `operand[?key]` if `optional`.
pub(crate) fn index<'a>(operand: &Value<'a>, key: &Value<'a>, optional: bool) -> Outcome<'a> {
    let missing = || EvalError::NoKey(super::conversions::display_value(key));
    let found = match operand {
        Value::Optional(None) => return Ok(Value::Optional(None)),
        Value::Optional(Some(inner)) => return index(inner, key, true),
        Value::List(list) => {
            let position = list_index(key)?;
            let item = usize::try_from(position).ok().and_then(|position| list.get(position));
            item.ok_or_else(|| EvalError::failed(format!("index out of bounds: {position}")))
        }
        // A value that cannot be a key is reported as a missing key.
        Value::Map(map) => Key::from_value(key).and_then(|key| map.get(&key)).ok_or_else(missing),
        _ => Err(missing()),
    };

    if optional { Ok(found.map_or(Value::Optional(None), Value::some)) } else { found }
}

fn list_index(position: &Value<'_>) -> Result<i64, EvalError> {
    match position {
        Value::Int(index) => Ok(*index),
        Value::Uint(index) => Ok(i64::try_from(*index).unwrap_or(i64::MAX)),
        Value::Double(index) if index.fract() == 0.0 => Ok(*index as i64),
        Value::Double(index) => Err(EvalError::failed(format!("unsupported index value {index} in list"))),
        other => Err(EvalError::failed(format!("unsupported index type '{}' in list", other.ty()))),
    }
}

/// `a + b`. Sets and map lists are merged: an item in both keeps its position.
pub fn join_lists<'a>(meter: &mut Meter<'a>, a: &List<'a>, b: &List<'a>) -> Outcome<'a> {
    meter.charge_new_list(a.len() + b.len())?;

    let mut items: Vec<Value<'a>> = a.iter().collect();
    match a.kind() {
        ListKind::Atomic => items.extend(b.iter()),
        ListKind::Set => {
            meter.charge_work(a.len().saturating_mul(b.len()))?;
            for item in b.iter() {
                if !contains(meter, a, &item)? {
                    items.push(item);
                }
            }
        }
        ListKind::Map(keys) => {
            meter.charge_work(a.len().saturating_mul(b.len()))?;
            for item in b.iter() {
                match items.iter_mut().find(|known| same_keys(keys, known, &item)) {
                    Some(known) => *known = item,
                    None => items.push(item),
                }
            }
        }
    }

    Ok(Value::List(List::Merged(Rc::new(items), a.kind())))
}
