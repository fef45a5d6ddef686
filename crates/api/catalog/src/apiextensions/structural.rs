//! Validation of structural schemas. Every field has one type, declared in one place, which makes pruning and
//! defaulting possible.

use api_machinery::field::Errors;
use cel::{Pattern, PatternError};
use serde_json::{Value, json};
use small_code::StableSort;

use crate::at::At;

#[derive(Clone, Copy, PartialEq)]
enum Level {
    Root,
    Item,
    Field,
}

/// The logical junctors that take a list of schemas.
const JUNCTORS: [&str; 3] = ["allOf", "anyOf", "oneOf"];

/// Why a stored CRD is not structural, for its `NonStructuralSchema` condition. Follows upstream's `calculateCondition`.
pub fn structural_violations(crd: &Value) -> Errors {
    let mut errors = Errors::new();
    let spec = At::named("spec", &crd["spec"]);
    let preserves = spec.get("preserveUnknownFields");
    if preserves.flag() {
        preserves.invalid(&mut errors, "must be false");
    }

    for version in spec.get("versions").items() {
        let validation = version.get("schema");
        let schema = validation.get("openAPIV3Schema");
        if schema.is_set() {
            validate(&schema, &mut errors);
        }
    }
    errors
}

/// Follows upstream's `ValidateStructural`.
pub fn validate(schema: &At, errors: &mut Errors) {
    let mut violations = Errors::new();
    validate_invariants(schema, Level::Root, &mut violations);
    require_junctors_declared(schema, schema, &mut violations);

    let mut violations = violations.into_vec();
    violations.stable_sort_by_cached_key(ToString::to_string);
    errors.extend(violations);
}

/// Checks that `schema` declares every field and item that the junctors of `checks` restrict.
fn require_junctors_declared(checks: &At, schema: &At, errors: &mut Errors) {
    require_declared(&checks.get("not"), schema, errors);
    for junctor in JUNCTORS {
        for operand in checks.get(junctor).items() {
            require_declared(&operand, schema, errors);
        }
    }
}

fn require_declared(checks: &At, schema: &At, errors: &mut Errors) {
    if checks.object().is_none() {
        return;
    }
    if schema.object().is_none() {
        return schema.required(errors, &format!("because it is defined in {}", checks.path()));
    }

    require_junctors_declared(checks, schema, errors);
    require_declared(&checks.get("items"), &schema.get("items"), errors);
    for (name, property) in checks.get("properties").entries() {
        require_declared(&property, &schema.get("properties").key(name), errors);
    }
}

fn has_extension(schema: &At, extension: &str) -> bool {
    schema.get(&format!("x-kubernetes-{extension}")).flag()
}

/// Follows upstream's `validateStructuralInvariants`.
fn validate_invariants(schema: &At, level: Level, errors: &mut Errors) {
    let kind = schema.get("type");
    let items = schema.get("items");
    let properties = schema.get("properties");

    if kind.text() == "array" && items.object().is_none() {
        items.required(errors, "must be specified");
    }
    if items.object().is_some() {
        validate_invariants(&items, Level::Item, errors);
    }
    for (_, property) in properties.entries() {
        validate_invariants(&property, Level::Field, errors);
    }

    let values = schema.get("additionalProperties");
    if values.is_set() && level == Level::Root {
        values.forbidden(errors, "must not be used at the root");
    }
    if values.object().is_some() {
        validate_invariants(&values, Level::Field, errors);
    }

    let preserves_unknown = has_extension(schema, "preserve-unknown-fields");
    let embedded = has_extension(schema, "embedded-resource");
    let is_int_or_string = has_extension(schema, "int-or-string");
    for extension in ["x-kubernetes-preserve-unknown-fields", "x-kubernetes-embedded-resource"] {
        if is_int_or_string && schema.get(extension).flag() {
            schema.get(extension).invalid(errors, "must be false if x-kubernetes-int-or-string is true");
        }
    }

    validate_value_validations(schema, int_or_string_exception(schema), level, errors);
    require_type(schema, level, errors);
    if embedded && values.is_set() {
        values.forbidden(errors, "must not be used if x-kubernetes-embedded-resource is set");
    }

    if level == Level::Root || embedded {
        validate_metadata(&properties, level, errors);
    }
    if embedded && !preserves_unknown && properties.len_of_map() == 0 {
        let detail = "must not be empty if x-kubernetes-embedded-resource is true without \
                      x-kubernetes-preserve-unknown-fields";
        properties.required(errors, detail);
    }
}

fn require_type(schema: &At, level: Level, errors: &mut Errors) {
    let kind = schema.get("type");
    if has_extension(schema, "embedded-resource") && kind.text() != "object" {
        let detail = "must be object if x-kubernetes-embedded-resource is true";
        if kind.is_empty() {
            kind.required(errors, detail);
        } else {
            kind.invalid(errors, detail);
        }
    } else if kind.is_empty()
        && !has_extension(schema, "int-or-string")
        && !has_extension(schema, "preserve-unknown-fields")
    {
        let detail = match level {
            Level::Root => "must not be empty at the root",
            Level::Item => "must not be empty for specified array items",
            Level::Field => "must not be empty for specified object fields",
        };
        kind.required(errors, detail);
    }

    if level == Level::Root && !kind.is_empty() && kind.text() != "object" {
        kind.invalid(errors, "must be object at the root");
    }
}

const IMPLICIT_METADATA: &str =
    "must not specify anything other than name and generateName, but metadata is implicitly specified";
const METADATA_DOCUMENTATION: [&str; 2] = ["example", "externalDocs"];

/// `kind`, `apiVersion` and `metadata` have fixed types. Of the root's metadata, a schema may restrict only `name` and
/// `generateName`.
fn validate_metadata(properties: &At, level: Level, errors: &mut Errors) {
    for (field, wanted) in [("kind", "string"), ("apiVersion", "string"), ("metadata", "object")] {
        let property = properties.key(field);
        if property.is_set() && property.get("type").text() != wanted {
            property.get("type").invalid_text(errors, format!("must be {wanted}"));
        }
    }

    let metadata = properties.key("metadata");
    if level != Level::Root || !metadata.is_set() {
        return;
    }

    let has_other_keywords = metadata.entries().any(|(keyword, value)| {
        let is_checked_elsewhere =
            matches!(keyword, "type" | "default" | "properties") || METADATA_DOCUMENTATION.contains(&keyword);
        !is_checked_elsewhere
            && (is_specified(keyword, &value) || (keyword == "additionalProperties" && value.is_set()))
    });
    let names = metadata.get("properties");
    let has_other_properties = names.entries().any(|(name, _)| !matches!(name, "name" | "generateName"));
    if has_other_keywords || has_other_properties {
        metadata.forbidden(errors, IMPLICIT_METADATA);
    }
}

/// Refuses the keywords of the root's metadata that have no effect on objects.
pub(super) fn forbid_metadata_documentation(root: &At, errors: &mut Errors) {
    let properties = root.get("properties");
    let metadata = properties.key("metadata");
    for keyword in METADATA_DOCUMENTATION {
        if metadata.get(keyword).is_set() {
            metadata.get(keyword).forbidden(errors, IMPLICIT_METADATA);
        }
    }
}

/// Whether a keyword has another value than the zero value of upstream's type.
fn is_specified(keyword: &str, value: &At) -> bool {
    // These are pointers upstream.
    if matches!(keyword, "default" | "x-kubernetes-list-type" | "x-kubernetes-map-type") {
        return value.is_set();
    }
    (!value.is_empty() || value.object().is_some()) && value.value() != Some(&Value::Bool(false))
}

/// Where a junctor may hold the int-or-string pattern, although it sets `type`.
#[derive(Clone, Copy, Default)]
struct IntOrStringException {
    any_of: bool,
    first_all_of: bool,
}

fn int_or_string_exception(schema: &At) -> IntOrStringException {
    let pattern = json!([{"type": "integer"}, {"type": "string"}]);
    let all = schema.get("allOf");
    let any_of = schema.get("anyOf").value() == Some(&pattern);
    let first_all_of = all.index(0).get("anyOf").value() == Some(&pattern);
    IntOrStringException { any_of, first_all_of }
}

/// The value validations: junctors and `pattern`.
fn validate_value_validations(
    schema: &At,
    exception: IntOrStringException,
    level: Level,
    errors: &mut Errors,
) {
    for junctor in JUNCTORS {
        if junctor == "anyOf" && exception.any_of {
            continue;
        }
        for (index, operand) in schema.get(junctor).items().enumerate() {
            let any_of = exception.first_all_of && junctor == "allOf" && index == 0;
            let nested_exception = IntOrStringException { any_of, first_all_of: false };
            validate_inside_junctor(&operand, nested_exception, level, errors);
        }
    }

    let not = schema.get("not");
    if not.is_set() {
        validate_inside_junctor(&not, IntOrStringException::default(), level, errors);
    }

    let pattern = schema.get("pattern");
    if let Err(error) = Pattern::new(pattern.text()) {
        report_invalid_pattern(&pattern, &error, errors);
    }
}

pub(super) fn report_invalid_pattern(pattern: &At, error: &PatternError, errors: &mut Errors) {
    pattern.invalid(errors, format!("must be a valid regular expression, but isn't: {error}"));
}

/// Keywords that are forbidden inside a junctor, with the error detail.
const FORBIDDEN: [(&str, &str); 13] = [
    ("additionalProperties", "must be undefined to be structural"),
    ("x-kubernetes-validations", "must be empty to be structural"),
    ("type", "must be empty to be structural"),
    ("default", "must be undefined to be structural"),
    ("title", "must be empty to be structural"),
    ("description", "must be empty to be structural"),
    ("nullable", "must be false to be structural"),
    ("x-kubernetes-preserve-unknown-fields", "must be false to be structural"),
    ("x-kubernetes-embedded-resource", "must be false to be structural"),
    ("x-kubernetes-int-or-string", "must be false to be structural"),
    ("x-kubernetes-list-map-keys", "must be empty to be structural"),
    ("x-kubernetes-list-type", "must be undefined to be structural"),
    ("x-kubernetes-map-type", "must be undefined to be structural"),
];

/// Follows upstream's `validateNestedValueValidation`.
fn validate_inside_junctor(schema: &At, exception: IntOrStringException, level: Level, errors: &mut Errors) {
    validate_value_validations(schema, exception, level, errors);

    let items = schema.get("items");
    if items.object().is_some() {
        validate_inside_junctor(&items, IntOrStringException::default(), level, errors);
    }

    let properties = schema.get("properties");
    for (name, property) in properties.entries() {
        validate_inside_junctor(&property, IntOrStringException::default(), Level::Field, errors);
        if name == "metadata" {
            property.forbidden(errors, "must not be specified in a nested context");
        }
    }

    for (field, detail) in FORBIDDEN {
        let value = schema.get(field);
        if is_specified(field, &value) {
            value.forbidden(errors, detail);
        }
    }
}
