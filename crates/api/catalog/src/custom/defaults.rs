//! Validation of the defaults in a CRD's schema. Each is validated on its own, against the node that declares it.
//!
//! As upstream does, this skips the defaults below `additionalProperties`.

use api_machinery::field::{ErrorKind, Errors, FieldError, Path, aggregate};
use api_machinery::unmarshal;
use serde_json::{Value, json};

use super::check::ValueValidations;
use super::objects;
use super::structure::{OBJECT_META, is_true};
use super::validate::validate_value;
use crate::at::At;

const EMBEDDED: &str = "x-kubernetes-embedded-resource";
/// The fields that every resource has.
const META_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// A step from a resource to a node of its schema.
#[derive(Clone, Copy)]
enum Step<'a> {
    Property(&'a str),
    Item,
}

/// Validates all defaults of a structural schema.
/// Follows upstream's `ValidateDefaults`.
pub(crate) fn validate_defaults(schema: &At, errors: &mut Errors) {
    validate_subtree(schema, &[], errors);
}

/// `steps` lead from the nearest enclosing resource to `schema`.
fn validate_subtree<'v>(schema: &At<'_, 'v>, steps: &[Step<'v>], errors: &mut Errors) {
    let Some(node) = schema.value().filter(|node| node.is_object()) else { return };
    let steps = if is_true(node, EMBEDDED) { &[] } else { steps };
    let default = schema.get("default");
    if let Some(value) = default.value() {
        validate_default(node, steps, value, &Path::new(&default.path()), errors);
    }

    let steps_with = |step: Step<'v>| [steps, &[step]].concat();
    validate_subtree(&schema.get("items"), &steps_with(Step::Item), errors);
    let properties = schema.get("properties");
    for (name, property) in properties.entries() {
        validate_subtree(&property, &steps_with(Step::Property(name)), errors);
    }
}

/// Each stage runs only if the one before it passes. Unknown fields do not count for that.
fn validate_default(
    schema: &Value,
    steps: &[Step<'_>],
    default: &Value,
    path: &Path<'_>,
    errors: &mut Errors,
) {
    let is_resource = steps.is_empty();
    let check = ValueValidations { embedded: is_resource, ..ValueValidations::read_for_default(schema) };

    let mut stage_errors = Errors::new();
    if matches!(steps.first(), Some(Step::Property(name)) if META_FIELDS.contains(name)) {
        if let Some(detail) = metadata_error(steps, default) {
            stage_errors.invalid(path, default.clone(), format!("must result in valid metadata: {detail}"));
        }
    } else {
        if has_unknown_fields(schema, default, is_resource, false) {
            errors.invalid(path, default.clone(), "must not have unknown fields");
        }
        objects::validate_embedded(&check, default, path, &mut stage_errors);
    }

    if stage_errors.is_empty() {
        stage_errors.extend(value_errors(&check, default, &path.to_string()));
    }
    if stage_errors.is_empty() {
        stage_errors = cel::rules::validate_default(schema, is_resource, default, path);
    }
    errors.extend(stage_errors.into_vec());
}

/// Why a resource that has nothing but this default is invalid.
fn metadata_error(steps: &[Step<'_>], default: &Value) -> Option<String> {
    let mut object = default.clone();
    for step in steps.iter().rev() {
        object = match *step {
            Step::Property(name) => json!({name: object}),
            Step::Item => json!([object]),
        };
    }
    for (field, value) in [("apiVersion", "validation/v1"), ("kind", "Validation")] {
        crate::fill::set_if_absent(&mut object, field, value);
    }

    let arena = crate::schemas::arena();
    if let Some(metadata) = object.get("metadata")
        && let Some(schema) = arena.definition(OBJECT_META)
        && let Some(detail) = unmarshal::first_error(metadata, arena.view(schema))
    {
        let error = FieldError::new(ErrorKind::Invalid, &Path::new("metadata"), Some(metadata), detail);
        return Some(error.to_string());
    }

    let mut errors = Errors::new();
    let resource = ValueValidations { embedded: true, ..ValueValidations::default() };
    objects::validate_embedded(&resource, &object, &Path::root(), &mut errors);
    if errors.is_empty() { None } else { Some(aggregate(&errors.into_vec())) }
}

/// Whether pruning would change a value, whatever type the schema declares. The items of a list inherit `preserves`.
fn has_unknown_fields(schema: &Value, value: &Value, is_resource: bool, preserves: bool) -> bool {
    let preserves = preserves || is_true(schema, "x-kubernetes-preserve-unknown-fields");
    match value {
        Value::Object(fields) => {
            let mut pruned =
                fields.iter().filter(|(name, _)| !is_resource || !META_FIELDS.contains(&name.as_str()));
            pruned.any(|(name, value)| {
                match schema["properties"].get(name).or(schema.get("additionalProperties")) {
                    Some(inner) => has_unknown_fields(inner, value, is_true(inner, EMBEDDED), false),
                    None => !preserves,
                }
            })
        }
        Value::Array(items) => {
            let inner = &schema["items"];
            items.iter().any(|item| has_unknown_fields(inner, item, is_true(inner, EMBEDDED), preserves))
        }
        _ => false,
    }
}

/// The errors of the value validations. Paths in their details are relative to the default.
fn value_errors(check: &ValueValidations, default: &Value, default_path: &str) -> Vec<FieldError> {
    // Upstream puts a dot before the keys of a map, but not before properties.
    let root = if check.values.is_some() { Path::new("") } else { Path::root() };
    let mut errors = Vec::new();
    validate_value(check, default, None, &root, "", &mut errors);

    for error in errors.iter_mut().filter(|error| !error.is_omission()) {
        error.field = match error.field.strip_prefix('.').unwrap_or(&error.field) {
            "" | "<nil>" => default_path.to_owned(),
            relative => format!("{default_path}.{relative}"),
        };
    }
    errors
}
