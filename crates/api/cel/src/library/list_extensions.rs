//! cel-go's lists extension: `slice`, `flatten`, `sort`, `reverse`, `distinct` and `lists.range`.
//!
//! Each function charges for its work before it does it.

use std::cmp::Ordering;

use small_code::StableSort;

use super::lists::expect_list;
use super::operators::{compare, equal};
use super::{Declaration, Outcome, expect_int};
use crate::cost::Charge::One;
use crate::cost::{NEW_LIST, Range, pairwise_cost};
use crate::meter::Meter;
use crate::value::{EvalError, List, MAX_VALUE_DEPTH, Value};

pub(super) const DECLARATIONS: &[Declaration] = &[
    ("slice", "list(A).(int, int) -> list(A)", One, slice),
    ("flatten", "list(list(A)).() -> list(A)", One, flatten),
    ("flatten", "list(dyn).(int) -> list(dyn)", One, flatten),
    ("sort", "list(int).() -> list(int)", One, sort),
    ("sort", "list(uint).() -> list(uint)", One, sort),
    ("sort", "list(double).() -> list(double)", One, sort),
    ("sort", "list(bool).() -> list(bool)", One, sort),
    ("sort", "list(duration).() -> list(duration)", One, sort),
    ("sort", "list(timestamp).() -> list(timestamp)", One, sort),
    ("sort", "list(string).() -> list(string)", One, sort),
    ("sort", "list(bytes).() -> list(bytes)", One, sort),
    ("distinct", "list(A).() -> list(A)", One, distinct),
    ("reverse", "list(A).() -> list(A)", One, |meter, args| {
        let list = expect_list(&args[0])?;
        meter.charge(NEW_LIST + list.len() as u64)?;
        Ok(Value::list((0..list.len()).rev().filter_map(|index| list.get(index)).collect()))
    }),
    ("lists.range", "(int) -> list(int)", One, |meter, args| {
        let end = expect_int(&args[0])?.max(0);
        meter.charge(NEW_LIST + end.unsigned_abs())?;
        Ok(Value::list((0..end).map(Value::Int).collect()))
    }),
];

fn slice<'a>(meter: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let list = expect_list(&args[0])?;
    let start = expect_int(&args[1])?;
    let end = expect_int(&args[2])?;

    let refused = |why: &str| Err(EvalError::failed(format!("cannot slice({start}, {end}), {why}")));
    let (Ok(start), Ok(end)) = (usize::try_from(start), usize::try_from(end)) else {
        return refused("negative indexes not supported");
    };
    if start > end {
        return refused("start index must be less than or equal to end index");
    }
    if end > list.len() {
        return refused(&format!("list is length {}", list.len()));
    }

    meter.charge(NEW_LIST + (end - start) as u64)?;
    Ok(Value::list((start..end).filter_map(|index| list.get(index)).collect()))
}

fn flatten<'a>(meter: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let requested = args.get(1).map_or(Ok(1), expect_int)?;
    let levels = usize::try_from(requested).map_err(|_| EvalError::failed("level must be non-negative"))?;
    let list = expect_list(&args[0])?;
    meter.charge(NEW_LIST + list.len() as u64)?;

    let mut items = Vec::new();
    flatten_into(meter, list, 0, levels, &mut items)?;
    Ok(Value::list(items))
}

fn flatten_into<'a>(
    meter: &mut Meter<'a>,
    list: &List<'a>,
    depth: usize,
    levels: usize,
    items: &mut Vec<Value<'a>>,
) -> Result<(), EvalError> {
    if depth > MAX_VALUE_DEPTH {
        return Err(EvalError::failed("value nests too deeply"));
    }
    meter.charge_work(2 * list.len())?;

    for item in list.iter() {
        match item {
            Value::List(inner) if depth < levels => flatten_into(meter, &inner, depth + 1, levels, items)?,
            other => items.push(other),
        }
    }
    Ok(())
}

fn distinct<'a>(meter: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let list = expect_list(&args[0])?;
    meter.charge(NEW_LIST)?;
    meter.charge(pairwise_cost(Range::exactly(list.len() as u64), false).max)?;

    let mut unique: Vec<Value<'a>> = Vec::new();
    'items: for item in list.iter() {
        for seen in &unique {
            if equal(meter, &item, seen)? {
                continue 'items;
            }
        }
        unique.push(item);
    }
    Ok(Value::list(unique))
}

fn sort<'a>(meter: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    meter.charge(NEW_LIST)?;
    sort_by_keys(meter, expect_list(&args[0])?.iter().map(|item| (item.clone(), item)).collect())
}

/// The items of `(key, item)` pairs in the order of their keys.
pub(crate) fn sort_by_keys<'a>(meter: &mut Meter<'a>, mut pairs: Vec<(Value<'a>, Value<'a>)>) -> Outcome<'a> {
    meter.charge(pairwise_cost(Range::exactly(pairs.len() as u64), false).max)?;

    if let Some((first, _)) = pairs.first() {
        if compare(first, first).is_err() {
            return Err(EvalError::failed("list elements must be comparable"));
        }
        if pairs.iter().any(|(key, _)| std::mem::discriminant(key) != std::mem::discriminant(first)) {
            return Err(EvalError::failed("list elements must have the same type"));
        }
    }

    pairs.stable_sort_by(|(a, _), (b, _)| match (a, b) {
        // Sorting needs a total order, also of NaN.
        (Value::Double(a), Value::Double(b)) => a.total_cmp(b),
        _ => compare(a, b).ok().flatten().unwrap_or(Ordering::Equal),
    });
    Ok(Value::list(pairs.into_iter().map(|(_, item)| item).collect()))
}
