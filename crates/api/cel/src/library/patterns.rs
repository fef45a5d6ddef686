//! Regular expressions.

use super::{Declaration, Outcome, expect_limit, expect_str};
use crate::cost::Charge::{Find, Matches, MatchesFunction};
use crate::meter::Meter;
use crate::value::Value;

pub(super) const DECLARATIONS: &[Declaration] = &[
    ("matches", "(string, string) -> bool", MatchesFunction, matches),
    ("matches", "string.(string) -> bool", Matches, matches),
    ("find", "string.(string) -> string", Find, |meter, args| {
        let subject = expect_str(&args[0])?;
        let pattern = meter.pattern(expect_str(&args[1])?, subject)?;
        Ok(Value::text(pattern.find(subject, 1).first().copied().unwrap_or_default()))
    }),
    ("findAll", "string.(string) -> list(string)", Find, find_all),
    ("findAll", "string.(string, int) -> list(string)", Find, find_all),
];

fn matches<'a>(meter: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let subject = expect_str(&args[0])?;
    let pattern = meter.pattern(expect_str(&args[1])?, subject)?;
    Ok(Value::Bool(pattern.is_match(subject)))
}

fn find_all<'a>(meter: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let subject = expect_str(&args[0])?;
    let pattern = meter.pattern(expect_str(&args[1])?, subject)?;
    let limit = expect_limit(args.get(2))?;

    let found = pattern.find(subject, limit);
    meter.charge_new_list(found.len())?;
    Ok(Value::list(found.into_iter().map(Value::text).collect()))
}
