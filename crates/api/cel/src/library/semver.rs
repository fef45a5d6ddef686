//! Semantic versions, of semver.org 2.0.0.

use super::{Declaration, Outcome, expect_str};
use crate::cost::Charge::{One, Text as Walked};
use crate::meter::Meter;
use crate::opaque::{Opaque, Semver};
use crate::value::{EvalError, Value};

pub(super) const DECLARATIONS: &[Declaration] = &[
    ("semver", "(string) -> kubernetes.Semver", Walked(0), semver),
    ("semver", "(string, bool) -> kubernetes.Semver", Walked(0), semver),
    ("isSemver", "(string) -> bool", Walked(0), is_semver),
    ("isSemver", "(string, bool) -> bool", Walked(0), is_semver),
    ("major", "kubernetes.Semver.() -> int", One, |_, args| version_number(args, 0)),
    ("minor", "kubernetes.Semver.() -> int", One, |_, args| version_number(args, 1)),
    ("patch", "kubernetes.Semver.() -> int", One, |_, args| version_number(args, 2)),
    ("isGreaterThan", "kubernetes.Semver.(kubernetes.Semver) -> bool", One, |_, args| {
        Ok(Value::Bool(expect_semver(&args[0])?.compare(expect_semver(&args[1])?).is_gt()))
    }),
    ("isLessThan", "kubernetes.Semver.(kubernetes.Semver) -> bool", One, |_, args| {
        Ok(Value::Bool(expect_semver(&args[0])?.compare(expect_semver(&args[1])?).is_lt()))
    }),
    ("compareTo", "kubernetes.Semver.(kubernetes.Semver) -> int", One, |_, args| {
        Ok(Value::Int(expect_semver(&args[0])?.compare(expect_semver(&args[1])?) as i64))
    }),
];

/// The inner error is that of an invalid version, which `isSemver` turns into false.
fn parse_arguments(args: &[Value<'_>]) -> Result<Result<Semver, &'static str>, EvalError> {
    let source = expect_str(&args[0])?;
    Ok(match args.get(1) {
        Some(Value::Bool(true)) => Semver::parse(&Semver::normalised(source)),
        _ => Semver::parse(source),
    })
}

fn semver<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    let version = parse_arguments(args)?.map_err(EvalError::failed)?;
    Ok(Value::opaque(Opaque::Semver(version)))
}

fn is_semver<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    Ok(Value::Bool(parse_arguments(args)?.is_ok()))
}

fn expect_semver<'v>(value: &'v Value<'_>) -> Result<&'v Semver, EvalError> {
    let Opaque::Semver(version) = super::expect_opaque(value)? else { return Err(EvalError::NoOverload) };
    Ok(version)
}

fn version_number<'a>(args: &[Value<'a>], index: usize) -> Outcome<'a> {
    Ok(Value::Int(i64::try_from(expect_semver(&args[0])?.numbers[index]).unwrap_or(i64::MAX)))
}
