//! Named formats, such as those of Kubernetes' names: `format.dns1123Label().validate(name)`.

use api_machinery::names;
use base64::Engine as _;

use super::{Declaration, Outcome, expect_str};
use crate::cost::Charge::{One, Text as Walked};
use crate::opaque::{NamedFormat, Opaque, Url};
use crate::time::Timestamp;
use crate::value::{EvalError, Value};

fn check_prefix(value: &str, check: fn(&str) -> Vec<String>) -> Vec<String> {
    // A prefix may end with a dash, because a generated suffix will follow it.
    match value.strip_suffix('-') {
        Some(rest) => check(&format!("{rest}a")),
        None => check(value),
    }
}

fn message_unless(is_valid: bool, message: &str) -> Vec<String> {
    if is_valid { Vec::new() } else { vec![message.to_owned()] }
}

static FORMATS: [NamedFormat; 13] = [
    NamedFormat { name: "dns1123Label", check: names::is_dns1123_label },
    NamedFormat { name: "dns1123Subdomain", check: names::is_dns1123_subdomain },
    NamedFormat { name: "dns1035Label", check: names::is_dns1035_label },
    NamedFormat { name: "qualifiedName", check: names::is_qualified_name },
    NamedFormat { name: "dns1123LabelPrefix", check: |value| check_prefix(value, names::is_dns1123_label) },
    NamedFormat {
        name: "dns1123SubdomainPrefix",
        check: |value| check_prefix(value, names::is_dns1123_subdomain),
    },
    NamedFormat { name: "dns1035LabelPrefix", check: |value| check_prefix(value, names::is_dns1035_label) },
    NamedFormat { name: "labelValue", check: names::is_valid_label_value },
    NamedFormat {
        name: "uuid",
        check: |value| message_unless(is_uuid(value), "does not match the UUID format"),
    },
    NamedFormat {
        name: "byte",
        check: |value| {
            let is_valid = base64::engine::general_purpose::STANDARD.decode(value).is_ok();
            message_unless(is_valid, "invalid base64")
        },
    },
    NamedFormat {
        name: "date",
        check: |value| message_unless(Timestamp::parse_date(value).is_some(), "invalid date"),
    },
    NamedFormat {
        name: "datetime",
        check: |value| message_unless(Timestamp::parse(value).is_some(), "invalid datetime"),
    },
    NamedFormat {
        name: "uri",
        check: |value| {
            message_unless(Url::parse(value).is_some(), &format!("parse {value:?}: invalid URI for request"))
        },
    },
];

fn is_uuid(value: &str) -> bool {
    let hexadecimal = |c: char| c.is_ascii_hexdigit();
    let parts: Vec<&str> = value.split('-').collect();
    let lengths: Vec<usize> = parts.iter().map(|part| part.len()).collect();
    lengths == [8, 4, 4, 4, 12] && parts.iter().all(|part| part.chars().all(hexadecimal))
}

macro_rules! named {
    ($($function:literal => $index:literal),* $(,)?) => {
        &[$(($function, "() -> kubernetes.NamedFormat", One, |_, _| Ok(format_value(&FORMATS[$index])))),*,
            ("format.named", "(string) -> optional_type(kubernetes.NamedFormat)", One, |_, args| {
                let wanted = expect_str(&args[0])?;
                let found = FORMATS.iter().find(|format| format.name == wanted);
                Ok(found.map_or(Value::Optional(None), |format| Value::some(format_value(format))))
            }),
            ("validate", "kubernetes.NamedFormat.(string) -> optional_type(list(string))", Walked(1), |_, args| validate(args)),
        ]
    };
}

pub(super) const DECLARATIONS: &[Declaration] = named! {
    "format.dns1123Label" => 0,
    "format.dns1123Subdomain" => 1,
    "format.dns1035Label" => 2,
    "format.qualifiedName" => 3,
    "format.dns1123LabelPrefix" => 4,
    "format.dns1123SubdomainPrefix" => 5,
    "format.dns1035LabelPrefix" => 6,
    "format.labelValue" => 7,
    "format.uuid" => 8,
    "format.byte" => 9,
    "format.date" => 10,
    "format.datetime" => 11,
    "format.uri" => 12,
};

fn format_value<'a>(format: &'static NamedFormat) -> Value<'a> {
    Value::opaque(Opaque::Format(format))
}

fn validate<'a>(args: &[Value<'a>]) -> Outcome<'a> {
    let Value::Opaque(opaque) = &args[0] else { return Err(EvalError::NoOverload) };
    let Opaque::Format(format) = &**opaque else { return Err(EvalError::NoOverload) };

    let errors = (format.check)(expect_str(&args[1])?);
    if errors.is_empty() {
        return Ok(Value::Optional(None));
    }
    Ok(Value::some(Value::list(errors.into_iter().map(Value::text).collect())))
}
