//! Validation of custom resources beyond values: duplicates in `set` and `map` lists, embedded resources, and the scale
//! subresource's paths.

use std::collections::BTreeMap;

use api_machinery::field::{ErrorKind, Errors, FieldError, Path, go_quote};
use api_machinery::meta::validate_embedded_meta;
use api_machinery::names;
use api_machinery::resource::ScalePaths;
use serde_json::{Map, Value};
use small_code::CollectBTree;

use super::check::{List, ValueValidations};
use super::structure::OBJECT_META;

/// The indices of duplicate items, once per value.
pub(super) fn duplicates<'a>(items: impl Iterator<Item = &'a Value>) -> impl Iterator<Item = usize> {
    let mut seen: BTreeMap<String, usize> = BTreeMap::new();
    items.enumerate().filter_map(move |(index, item)| {
        let times = seen.entry(item.to_string()).or_default();
        *times += 1;
        (*times == 2).then_some(index)
    })
}

/// Reports duplicates in `set` and `map` lists.
/// Follows upstream's `ValidateListSetsAndMaps`.
pub(super) fn validate_list_uniqueness(
    check: &ValueValidations,
    value: &Value,
    path: &Path<'_>,
    errors: &mut Errors,
) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                if let Some(inner) = check.property(name) {
                    let is_property = check.values.is_none();
                    let path = if is_property { path.child(name) } else { path.key(name) };
                    validate_list_uniqueness(inner, value, &path, errors);
                }
            }
        }
        Value::Array(items) => {
            match check.list() {
                List::Atomic => {}
                List::Set => {
                    for index in duplicates(items.iter()) {
                        errors.duplicate(&path.index(index), items[index].clone());
                    }
                }
                List::Map(keys) => validate_list_map(keys, items, path, errors),
            }

            if let Some(inner) = &check.items {
                for (index, item) in items.iter().enumerate() {
                    validate_list_uniqueness(inner, item, &path.index(index), errors);
                }
            }
        }
        _ => {}
    }
}

fn validate_list_map(keys: &[Box<str>], items: &[Value], path: &Path<'_>, errors: &mut Errors) {
    if let Some(non_object) = items.iter().position(|item| !item.is_object() && !item.is_null()) {
        let detail = "must be an object for an array of list-type map";
        errors.invalid(&path.index(non_object), items[non_object].clone(), detail);
        return;
    }

    let item_keys: Vec<Value> = items.iter().map(|item| key_fields(item, keys)).collect();
    for index in duplicates(item_keys.iter()) {
        errors.duplicate(&path.index(index), item_keys[index].clone());
    }
}

/// An item of a `map` list, reduced to the fields that identify it.
fn key_fields(item: &Value, keys: &[Box<str>]) -> Value {
    let fields = keys.iter().filter_map(|key| Some((key.to_string(), item.get(&**key)?.clone())));
    Value::Object(fields.collect_btree())
}

/// Validates the kind and metadata of embedded resources.
pub(super) fn validate_embedded(
    check: &ValueValidations,
    value: &Value,
    path: &Path<'_>,
    errors: &mut Errors,
) {
    match value {
        Value::Object(fields) => {
            if check.embedded {
                validate_type_meta(fields, path, errors);
                validate_metadata_types(&value["metadata"], &path.child("metadata"), errors);
                validate_embedded_meta(value, path, errors);
            }

            for (name, value) in fields {
                if let Some(inner) = check.property(name) {
                    let path = if check.values.is_none() { path.child(name) } else { path.key(name) };
                    validate_embedded(inner, value, &path, errors);
                }
            }
        }
        Value::Array(items) => {
            let Some(inner) = &check.items else { return };
            for (index, item) in items.iter().enumerate() {
                validate_embedded(inner, item, &path.index(index), errors);
            }
        }
        _ => {}
    }
}

/// One object with metadata of the wrong type would keep typed clients from decoding the whole list.
fn validate_metadata_types(metadata: &Value, path: &Path<'_>, errors: &mut Errors) {
    let arena = crate::schemas::arena();
    let schema = arena.view(arena.definition(OBJECT_META).expect("a built-in definition"));
    if !metadata.is_null()
        && let Some(error) = api_machinery::unmarshal::first_error(metadata, schema)
    {
        errors.invalid(path, metadata.clone(), error);
    }
}

fn validate_type_meta(fields: &Map<String, Value>, path: &Path<'_>, errors: &mut Errors) {
    for name in ["apiVersion", "kind"] {
        let at = path.child(name);
        match fields.get(name) {
            None => errors.required(&at, ""),
            Some(Value::String(text)) if text.is_empty() => errors.invalid(&at, "", "must not be empty"),
            Some(Value::String(text)) if name == "kind" => {
                let messages = names::is_dns1035_label(&text.to_lowercase());
                if !messages.is_empty() {
                    let detail =
                        format!("may have mixed case, but should otherwise match: {}", messages.join(","));
                    errors.invalid(&at, text.as_str(), detail);
                }
            }
            Some(Value::String(text)) => {
                if text.matches('/').count() > 1 {
                    let detail = format!("unexpected GroupVersion string: {text}");
                    errors.invalid(&at, text.as_str(), detail);
                }
            }
            Some(other) => errors.invalid(&at, other.clone(), "must be a string"),
        }
    }
}

/// The values at the scale subresource's paths must fit a Scale.
/// Follows upstream's `ValidateScaleSpec` and `ValidateScaleStatus`.
pub(super) fn validate_scale(paths: &ScalePaths, object: &Value, errors: &mut Errors) {
    for pointer in [&paths.spec_replicas, &paths.status_replicas] {
        let Some(value) = object.pointer(pointer) else { continue };
        let at = dotted_path(pointer);
        let (shown, detail) = match value.as_i64() {
            Some(count) if count < 0 => (value.to_string(), "should be a non-negative integer".to_owned()),
            Some(count) if count > i64::from(i32::MAX) => {
                (value.to_string(), format!("should be less than or equal to {}", i32::MAX))
            }
            Some(_) => continue,
            None => ("0".to_owned(), accessor_error(&at, value, "int64")),
        };

        errors.push(FieldError { kind: ErrorKind::Invalid, field: at, value: Some(shown), detail });
    }

    if let Some(pointer) = &paths.selector
        && let Some(value) = object.pointer(pointer)
        && !value.is_string()
    {
        let at = dotted_path(pointer);
        let detail = accessor_error(&at, value, "string");
        errors.push(FieldError { kind: ErrorKind::Invalid, field: at, value: Some(go_quote("")), detail });
    }
}

fn dotted_path(pointer: &str) -> String {
    pointer.replace('/', ".").replace("~1", "/").replace("~0", "~")
}

fn accessor_error(path: &str, value: &Value, expected: &str) -> String {
    let (shown, ty) = match value {
        Value::Null => ("<nil>".to_owned(), "<nil>"),
        Value::Bool(flag) => (flag.to_string(), "bool"),
        Value::Number(number) if number.is_i64() => (number.to_string(), "int64"),
        Value::Number(number) => (number.to_string(), "float64"),
        Value::String(text) => (text.clone(), "string"),
        Value::Array(_) => (value.to_string(), "[]interface {}"),
        Value::Object(_) => (value.to_string(), "map[string]interface {}"),
    };
    format!("{path} accessor error: {shown} is of the type {ty}, expected {expected}")
}
