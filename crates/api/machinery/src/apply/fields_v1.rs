//! The `FieldsV1` encoding of field sets in `managedFields`.
//!
//! Keys are path elements: `f:` a field, `k:` the keys of a list item, `v:` a set member, `i:` an index. `.` marks a
//! node that is a member and also has children.

use std::borrow::Cow;

use serde_json::{Map, Value};

use super::set::{FieldSet, PathElement, sort_and_merge};
use crate::json::untrusted_json;

/// An invalid `FieldsV1` value, with upstream's message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FieldsError {
    /// A path element without a prefix such as `f:`.
    #[error("missing colon: {0}")]
    NoColon(String),
    /// A path element that is shorter than a prefix.
    #[error("key must be 2 characters long:")]
    TooShort,
    /// A path element whose JSON or index is malformed.
    #[error("parsing value: {0}")]
    BadValue(String),
    /// A path element's value is not an object.
    #[error("a field set must be an object")]
    NoObject,
}

/// Decodes a field set. Path elements with an unknown prefix are dropped, as upstream does.
pub fn decode(value: &Value) -> Result<FieldSet<'_>, FieldsError> {
    let Value::Object(steps) = value else { return Err(FieldsError::NoObject) };

    let mut children = Vec::with_capacity(steps.len());
    for (step, below) in steps.iter().filter(|(step, _)| *step != ".") {
        let Some(element) = parse_path_element(step)? else { continue };
        let mut inner = decode(below)?;
        // An empty object marks a member.
        inner.is_member |= inner.children.is_empty();
        children.push((element, inner));
    }

    Ok(FieldSet { is_member: steps.contains_key("."), children: sort_and_merge(children) })
}

pub(super) fn parse_path_element(step: &str) -> Result<Option<PathElement<'_>>, FieldsError> {
    if step.len() < 2 {
        return Err(FieldsError::TooShort);
    }
    if step.as_bytes()[1] != b':' {
        return Err(FieldsError::NoColon(step.to_owned()));
    }

    let bad_value = |error: &dyn std::fmt::Display| FieldsError::BadValue(error.to_string());
    let letter = step.as_bytes()[0];
    let rest = step.get(2..).unwrap_or_default();
    Ok(Some(match letter {
        b'f' => PathElement::Field(Cow::Borrowed(rest)),
        b'i' => PathElement::Index(rest.parse().map_err(|error: std::num::ParseIntError| bad_value(&error))?),
        b'v' => {
            PathElement::Value(Cow::Owned(untrusted_json::from_str(rest).map_err(|error| bad_value(&error))?))
        }
        b'k' => {
            let fields: Map<String, Value> =
                untrusted_json::from_str(rest).map_err(|error| bad_value(&error))?;
            let pairs = fields.into_iter().map(|(name, value)| (Cow::Owned(name), Cow::Owned(value)));
            PathElement::Key(pairs.collect())
        }
        _ => return Ok(None),
    }))
}

/// Writes a field set.
pub fn encode(set: &FieldSet<'_>, out: &mut String) {
    // The root is never a member.
    write_field_set(set, false, &mut String::new(), out);
}

fn write_field_set(set: &FieldSet<'_>, with_dot: bool, scratch: &mut String, out: &mut String) {
    out.push('{');
    if with_dot {
        out.push_str("\".\":{}");
    }

    for (at, (element, inner)) in set.children.iter().enumerate() {
        if at > 0 || with_dot {
            out.push(',');
        }
        write_path_element(element, scratch, out);
        out.push(':');
        write_field_set(inner, inner.is_member && !inner.children.is_empty(), scratch, out);
    }
    out.push('}');
}

fn write_path_element(element: &PathElement<'_>, scratch: &mut String, out: &mut String) {
    scratch.clear();
    match element {
        PathElement::Field(name) => scratch.extend(["f:", &**name]),
        PathElement::Index(index) => scratch.push_str(&format!("i:{index}")),
        PathElement::Value(value) => scratch.push_str(&format!("v:{value}")),
        PathElement::Key(fields) => {
            scratch.push_str("k:{");
            for (at, (name, value)) in fields.iter().enumerate() {
                if at > 0 {
                    scratch.push(',');
                }
                push_quoted(name, scratch);
                scratch.push(':');
                match &**value {
                    Value::String(text) => push_quoted(text, scratch),
                    other => scratch.push_str(&other.to_string()),
                }
            }
            scratch.push('}');
        }
    }

    push_quoted(scratch, out);
}

/// Appends a JSON string.
pub(super) fn push_quoted(text: &str, out: &mut String) {
    if text.bytes().all(|byte| byte >= 0x20 && byte != b'"' && byte != b'\\') {
        out.extend(["\"", text, "\""]);
    } else {
        out.push_str(&serde_json::to_string(text).expect("writing a string to memory cannot fail"));
    }
}
