//! Checks an apply configuration against its schema, with the messages of upstream's typed values.
//!
//! This is stricter than decoding: unknown fields are refused, since no manager could own them.

use std::collections::BTreeSet;
use std::fmt;

use serde_json::Value;

use super::typed::element_of;
use crate::decode::is_closed;
use crate::schema::{Kind, ListType, View};

/// A part of a value that does not fit its schema.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Violation {
    path: String,
    problem: String,
    /// What is there instead of the expected type. It may quote the value.
    found: Option<String>,
}

/// All that is wrong with a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violations(Vec<Violation>);

impl Violations {
    /// Replaces the quoted values.
    pub fn redact(&mut self, placeholder: &str) {
        for found in self.0.iter_mut().filter_map(|violation| violation.found.as_mut()) {
            placeholder.clone_into(found);
        }
    }
}

impl fmt::Display for Violations {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_list = self.0.len() > 1;
        if is_list {
            out.write_str("errors:")?;
        }

        for Violation { path, problem, found } in &self.0 {
            if is_list {
                out.write_str("\n  ")?;
            }
            if !path.is_empty() {
                write!(out, "{path}: ")?;
            }
            out.write_str(problem)?;
            if let Some(found) = found {
                write!(out, ", got {found}")?;
            }
        }
        Ok(())
    }
}

/// `None` if the value is valid.
pub(super) fn schema_violations(value: &Value, schema: View<'_>) -> Option<Violations> {
    let mut errors = Vec::new();
    collect_violations(value, schema, &mut String::new(), &mut errors);
    if errors.is_empty() { None } else { Some(Violations(errors)) }
}

const MAX_ERRORS: usize = 100;

fn add_violation(path: &str, problem: String, found: Option<String>, errors: &mut Vec<Violation>) {
    if errors.len() < MAX_ERRORS {
        errors.push(Violation { path: path.to_owned(), problem, found });
    }
}

fn collect_violations(value: &Value, schema: View<'_>, path: &mut String, errors: &mut Vec<Violation>) {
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
                        add_violation(path, "field not declared in schema".to_owned(), None, errors);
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
            if let Some((expected, found)) = type_mismatch(kind, value) {
                add_violation(path, format!("expected {expected}"), Some(found), errors);
            }
        }
    }
}

fn collect_item_violations(
    items: &[Value],
    list: View<'_>,
    item_schema: View<'_>,
    path: &mut String,
    errors: &mut Vec<Violation>,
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
                Err(error) => return add_violation(path, format!("element {index}: {error}"), None, errors),
            };

            let text = element.to_string();
            if !seen.insert(element) {
                add_violation(path, format!("duplicate entries for key {text}"), None, errors);
            }
            path.push_str(&text);
        }

        collect_violations(item, item_schema, path, errors);
        path.truncate(parent_len);
    }
}

/// The expected type, and what was found.
fn type_mismatch(kind: &Kind, value: &Value) -> Option<(&'static str, String)> {
    let shown = match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };

    match (kind, value) {
        (Kind::String, Value::String(_))
        | (Kind::Integer | Kind::Number, Value::Number(_))
        | (Kind::Boolean, Value::Bool(_))
        | (Kind::IntOrString | Kind::Quantity, Value::String(_) | Value::Number(_)) => None,
        (Kind::String, _) => Some(("string", format!("&value.valueUnstructured{{Value:{shown}}}"))),
        (Kind::Integer | Kind::Number, _) => Some(("numeric (int or float)", go_type(value).to_owned())),
        (Kind::Boolean, _) => Some(("boolean", format!("&{{{shown}}}"))),
        (Kind::Array(_), _) => Some(("list", format!("&{{{shown}}}"))),
        (Kind::Object(_) | Kind::Map(_), _) => Some(("map", format!("&{{{shown}}}"))),
        _ => Some(("any scalar", format!("&{{{shown}}}"))),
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
