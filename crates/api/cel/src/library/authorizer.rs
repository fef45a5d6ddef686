//! The authorizer library: `authorizer.group('apps').resource('deployments').check('get').allowed()`.

use super::{Declaration, Outcome, expect_str};
use crate::cost::Charge::{Authorization, One};
use crate::meter::Meter;
use crate::opaque::Opaque;
use crate::opaque::authorization::{Attributes, Decision, Stage};
use crate::value::{EvalError, Value};

macro_rules! resource_part {
    ($name:literal, $field:ident) => {
        (
            $name,
            "kubernetes.authorization.ResourceCheck.(string) -> kubernetes.authorization.ResourceCheck",
            One,
            |_, args| {
                advance_stage(args, |stage, text| match stage {
                    Stage::Resource(authorizer, attributes) => Some(Stage::Resource(
                        authorizer,
                        Attributes { $field: text.to_owned(), ..attributes },
                    )),
                    _ => None,
                })
            },
        )
    };
}

pub(super) const DECLARATIONS: &[Declaration] = &[
    (
        "path",
        "kubernetes.authorization.Authorizer.(string) -> kubernetes.authorization.PathCheck",
        One,
        |_, args| {
            advance_stage(args, |stage, text| match stage {
                Stage::Authorizer(authorizer, attributes) => {
                    Some(Stage::Path(authorizer, Attributes { path: Some(text.to_owned()), ..attributes }))
                }
                _ => None,
            })
        },
    ),
    (
        "group",
        "kubernetes.authorization.Authorizer.(string) -> kubernetes.authorization.GroupCheck",
        One,
        |_, args| {
            advance_stage(args, |stage, text| match stage {
                Stage::Authorizer(authorizer, attributes) => {
                    Some(Stage::Group(authorizer, Attributes { group: text.to_owned(), ..attributes }))
                }
                _ => None,
            })
        },
    ),
    (
        "serviceAccount",
        "kubernetes.authorization.Authorizer.(string, string) -> kubernetes.authorization.Authorizer",
        One,
        |_, args| {
            let name = expect_str(&args[2])?.to_owned();
            advance_stage(args, |stage, namespace| match stage {
                Stage::Authorizer(authorizer, attributes) => {
                    let service_account = Some((namespace.to_owned(), name));
                    Some(Stage::Authorizer(authorizer, Attributes { service_account, ..attributes }))
                }
                _ => None,
            })
        },
    ),
    (
        "resource",
        "kubernetes.authorization.GroupCheck.(string) -> kubernetes.authorization.ResourceCheck",
        One,
        |_, args| {
            advance_stage(args, |stage, text| match stage {
                Stage::Group(authorizer, attributes) => {
                    Some(Stage::Resource(authorizer, Attributes { resource: text.to_owned(), ..attributes }))
                }
                _ => None,
            })
        },
    ),
    resource_part!("subresource", subresource),
    resource_part!("namespace", namespace),
    resource_part!("name", name),
    resource_part!("fieldSelector", field_selector),
    resource_part!("labelSelector", label_selector),
    (
        "check",
        "kubernetes.authorization.PathCheck.(string) -> kubernetes.authorization.Decision",
        Authorization,
        check,
    ),
    (
        "check",
        "kubernetes.authorization.ResourceCheck.(string) -> kubernetes.authorization.Decision",
        Authorization,
        check,
    ),
    ("allowed", "kubernetes.authorization.Decision.() -> bool", One, |_, args| {
        expect_decision(args).map(|found| Value::Bool(found.allowed))
    }),
    ("reason", "kubernetes.authorization.Decision.() -> string", One, |_, args| {
        expect_decision(args).map(|found| Value::text(found.reason.as_str()))
    }),
    ("errored", "kubernetes.authorization.Decision.() -> bool", One, |_, args| {
        expect_decision(args).map(|found| Value::Bool(found.error.is_some()))
    }),
    ("error", "kubernetes.authorization.Decision.() -> string", One, |_, args| {
        expect_decision(args).map(|found| Value::text(found.error.as_deref().unwrap_or_default()))
    }),
];

fn expect_stage<'v, 'a>(value: &'v Value<'a>) -> Result<&'v Stage<'a>, EvalError> {
    let Opaque::Authorization(stage) = super::expect_opaque(value)? else {
        return Err(EvalError::NoOverload);
    };
    Ok(stage)
}

fn advance_stage<'a>(
    args: &[Value<'a>],
    next: impl FnOnce(Stage<'a>, &str) -> Option<Stage<'a>>,
) -> Outcome<'a> {
    let stage = expect_stage(&args[0])?.clone();
    let next_stage = next(stage, expect_str(&args[1])?).ok_or(EvalError::NoOverload)?;
    Ok(Value::opaque(Opaque::Authorization(next_stage)))
}

fn check<'a>(_: &mut Meter<'a>, args: &[Value<'a>]) -> Outcome<'a> {
    advance_stage(args, |stage, verb| match stage {
        Stage::Path(authorizer, attributes) | Stage::Resource(authorizer, attributes) => {
            Some(Stage::Decision(authorizer.authorize(&Attributes { verb: verb.to_owned(), ..attributes })))
        }
        _ => None,
    })
}

fn expect_decision<'v>(args: &'v [Value<'_>]) -> Result<&'v Decision, EvalError> {
    match expect_stage(&args[0])? {
        Stage::Decision(decision) => Ok(decision),
        _ => Err(EvalError::NoOverload),
    }
}
