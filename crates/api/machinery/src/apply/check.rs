//! Checks an apply configuration against its schema, with the messages of upstream's typed values.
//!
//! This is stricter than decoding: unknown fields are refused, since no manager could own them.

use std::collections::BTreeSet;

use serde_json::Value;

use super::typed::element_of;
use crate::decode::is_closed;
use crate::schema::{Kind, ListType, View};

/// All errors as one message, or `None` if the value is valid.
pub(super) fn schema_violations(value: &Value, schema: View<'_>) -> Option<String> {
    let mut errors = Vec::new();
    collect_violations(value, schema, &mut String::new(), &mut errors);
    match errors.as_slice() {
        [] => None,
        [only] => Some(only.clone()),
        several => Some(format!("errors:\n  {}", several.join("\n  "))),
    }
}

const MAX_ERRORS: usize = 100;

fn add_violation(path: &str, message: String, errors: &mut Vec<String>) {
    if errors.len() < MAX_ERRORS {
        errors.push(if path.is_empty() { message } else { format!("{path}: {message}") });
    }
}

fn collect_violations(value: &Value, schema: View<'_>, path: &mut String, errors: &mut Vec<String>) {
    let parent_len = path.len();
    match (schema.kind(), value) {
        (_, Value::Null) | (Kind::Any, _) => {}
        (Kind::Object(_) | Kind::Map(_), Value::Object(fields)) => {
            for (name, value) in fields {
                path.push('.');
                path.push_str(name);
                match schema.field(name) {
                    Some(inner) => collect_violations(value, inner, path, errors),
                    None if is_closed(schema) => {
                        add_violation(path, "field not declared in schema".to_owned(), errors);
                    }
                    None => {}
                }
                path.truncate(parent_len);
            }
        }
        (Kind::Array(inner), Value::Array(items)) => {
            collect_item_violations(items, schema, schema.arena.view(*inner), path, errors);
        }
        (kind, value) => {
            if let Some(text) = type_mismatch_message(kind, value) {
                add_violation(path, text, errors);
            }
        }
    }
}

fn collect_item_violations(
    items: &[Value],
    list: View<'_>,
    item_schema: View<'_>,
    path: &mut String,
    errors: &mut Vec<String>,
) {
    let parent_len = path.len();
    let mut seen = BTreeSet::new();
    for (index, item) in items.iter().enumerate() {
        if list.list_type() == ListType::Atomic {
            path.push_str(&format!("[{index}]"));
        } else {
            let element = match element_of(item, list) {
                Ok(element) => element,
                // As upstream, the rest of the list is not checked.
                Err(error) => return add_violation(path, format!("element {index}: {error}"), errors),
            };

            let text = element.to_string();
            if !seen.insert(element) {
                add_violation(path, format!("duplicate entries for key {text}"), errors);
            }
            path.push_str(&text);
        }

        collect_violations(item, item_schema, path, errors);
        path.truncate(parent_len);
    }
}

fn type_mismatch_message(kind: &Kind, value: &Value) -> Option<String> {
    let shown = match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };

    match (kind, value) {
        (Kind::String, Value::String(_))
        | (Kind::Integer | Kind::Number, Value::Number(_))
        | (Kind::Boolean, Value::Bool(_))
        | (Kind::IntOrString | Kind::Quantity, Value::String(_) | Value::Number(_)) => None,
        (Kind::String, _) => Some(format!("expected string, got &value.valueUnstructured{{Value:{shown}}}")),
        (Kind::Integer | Kind::Number, _) => {
            Some(format!("expected numeric (int or float), got {}", go_type(value)))
        }
        (Kind::Boolean, _) => Some(format!("expected boolean, got &{{{shown}}}")),
        (Kind::Array(_), _) => Some(format!("expected list, got &{{{shown}}}")),
        (Kind::Object(_) | Kind::Map(_), _) => Some(format!("expected map, got &{{{shown}}}")),
        _ => Some(format!("expected any scalar, got &{{{shown}}}")),
    }
}

fn go_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "<nil>",
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int64",
        Value::String(_) => "string",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
    }
}
