//! Go's zero values, and what `omitempty` does with them.

use serde_json::{Map, Value};

use crate::schema::{Format, Kind, Presence, View};
use crate::timestamp;

/// The value that an omitted field has in the normal form; `None` if it stays omitted.
pub(crate) fn absent_value(schema: View<'_>) -> Option<Value> {
    match schema.presence() {
        Presence::Optional | Presence::OmitEmpty => None,
        Presence::Nullable => Some(Value::Null),
        Presence::Always if is_null_when_empty(schema) => Some(Value::Null),
        Presence::Always => Some(zero(schema)),
    }
}

/// Whether Go cannot tell this value of a field from an absent one.
pub(crate) fn is_unset(value: &Value, schema: View<'_>) -> bool {
    match schema.presence() {
        Presence::Optional => false,
        Presence::Nullable => value.is_null(),
        Presence::OmitEmpty | Presence::Always => is_empty(value, schema),
    }
}

/// Lists and bytes come back from storage as nil, and Go writes a zero time as null.
pub(crate) fn is_null_when_empty(schema: View<'_>) -> bool {
    match schema.kind() {
        Kind::Array(_) | Kind::Map(_) | Kind::Any => true,
        Kind::String => matches!(schema.format(), Format::Byte | Format::DateTime | Format::MicroTime),
        _ => false,
    }
}

/// Go's zero value of a type. A struct's own fields are not filled in yet.
pub(crate) fn zero(schema: View<'_>) -> Value {
    match schema.kind() {
        Kind::Object(_) | Kind::Map(_) => Value::Object(Map::new()),
        Kind::Array(_) => Value::Array(Vec::new()),
        Kind::String if matches!(schema.format(), Format::DateTime | Format::MicroTime) => {
            timestamp::ZERO.into()
        }
        Kind::String => "".into(),
        Kind::Integer | Kind::Number | Kind::IntOrString => 0.into(),
        Kind::Boolean => false.into(),
        Kind::Quantity => "0".into(),
        Kind::Any | Kind::Ref(_) => Value::Null,
    }
}

pub(crate) fn is_empty(value: &Value, schema: View<'_>) -> bool {
    match (value, schema.kind()) {
        (Value::Null, _) => true,
        (Value::Bool(flag), Kind::Boolean) => !flag,
        (Value::Number(number), Kind::Integer) => number.as_i64() == Some(0),
        (Value::String(text), Kind::String) => match schema.format() {
            Format::DateTime | Format::MicroTime => timestamp::is_zero(text),
            _ => text.is_empty(),
        },
        (Value::Array(items), Kind::Array(_)) => items.is_empty(),
        (Value::Object(entries), Kind::Map(_)) => entries.is_empty(),
        _ => false,
    }
}
