//! Validation of a CRD's versions: names, deprecation, subresources, printer columns and selectable fields.

use std::collections::BTreeSet;

use api_machinery::field::{Errors, Path};
use api_machinery::names;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use super::schema;
use crate::at::At;

const COLUMN_TYPES: &str = "boolean,date,integer,number,string";
const COLUMN_FORMATS: &str = "byte,date,date-time,double,float,int32,int64,password";
const MAX_SELECTABLE_FIELDS: usize = 8;
const MAX_WARNING_BYTES: usize = 256;

/// A field that each version of a CRD has.
struct VersionField {
    name: &'static str,
    /// The path in errors when the field is equal in all versions.
    shared_path: &'static str,
    validate: fn(field: &At, version: &Value, &mut Errors),
}

const VERSION_FIELDS: [VersionField; 3] = [
    VersionField { name: "schema", shared_path: "spec.validation", validate: schema::validate },
    VersionField {
        name: "subresources",
        shared_path: "spec.subresources",
        validate: |at, _, errors| validate_subresources(at, errors),
    },
    VersionField {
        name: "additionalPrinterColumns",
        shared_path: "spec.additionalPrinterColumns",
        validate: |at, _, errors| validate_columns(at, errors),
    },
];
const SELECTABLE: VersionField = VersionField {
    name: "selectableFields",
    shared_path: "spec.selectableFields",
    validate: validate_selectable_fields,
};
const SELECTABLE_WITHOUT_SCHEMA: VersionField = VersionField {
    validate: |fields, _, errors| validate_selectable_fields(fields, &Value::Null, errors),
    ..SELECTABLE
};

/// Validates all versions. Fields that equal those in `old` are skipped.
pub fn validate(versions: &At, old: Option<&Value>, errors: &mut Errors) {
    for (version, value) in versions.items().zip(versions.array()) {
        if value["schema"]["openAPIV3Schema"].is_null() {
            version.get("schema").get("openAPIV3Schema").required(errors, "");
        }
    }

    let mut names = BTreeSet::new();
    let mut unique = true;
    for version in versions.items() {
        let name = version.get("name");
        unique &= names.insert(name.text());
        let messages = names::is_dns1035_label(name.text());
        if !messages.is_empty() {
            name.invalid_text(errors, messages.join(","));
        }
        validate_deprecation(&version, errors);
    }

    // Upstream's internal type repeats the name of the first version in `spec.version`, so it is reported twice.
    let first_name = versions.index(0).get("name").text();
    if !first_name.is_empty() {
        let messages = names::is_dns1035_label(first_name);
        if !messages.is_empty() {
            errors.invalid(&Path::new("spec.version"), first_name, messages.join(","));
        }
    }

    for field in VERSION_FIELDS {
        validate_version_field(versions, old, field, errors);
    }

    // Upstream looks for the schema of selectable fields only at their own level, in the version or at the top of
    // `spec`.
    // Stored data: a CRD that has them at different levels may keep that.
    let stored = old.map(Value::array_or_empty).unwrap_or_default();
    if is_selectable_apart_from_schema(versions.array()) && !is_selectable_apart_from_schema(stored) {
        validate_version_field(versions, None, SELECTABLE_WITHOUT_SCHEMA, errors);
    } else {
        validate_version_field(versions, old, SELECTABLE, errors);
    }

    if !unique {
        versions.invalid(errors, "must contain unique version names");
    }
    if versions.array().iter().filter(|version| version["storage"] == true).count() != 1 {
        versions.invalid(errors, "must have exactly one version marked as storage version");
    }
}

/// Whether a field is equal in all versions.
fn is_shared(versions: &[Value], field: &str) -> bool {
    versions.iter().all(|version| version[field] == versions[0][field])
}

/// Whether there are selectable fields, and either they or the schema are shared, but not both.
fn is_selectable_apart_from_schema(versions: &[Value]) -> bool {
    versions.iter().any(|version| version["selectableFields"].is_array())
        && is_shared(versions, "selectableFields") != is_shared(versions, "schema")
}

fn validate_version_field(versions: &At, old: Option<&Value>, field: VersionField, errors: &mut Errors) {
    let all = versions.array();
    let old_versions = old.map(Value::array_or_empty).unwrap_or_default();
    let same_in_all = is_shared(all, field.name);

    for (version, value) in versions.items().zip(all) {
        if is_already_validated(value, old_versions, field.name) {
            continue;
        }

        // A schema that all versions share is restricted by the status subresource of any. Upstream finds others by name.
        let owner = match (field.name, same_in_all) {
            ("schema", true) => all.iter().find(|other| has_status(other)).unwrap_or(value),
            ("schema", false) => all.iter().find(|other| other["name"] == value["name"]).unwrap_or(value),
            _ => value,
        };

        if same_in_all {
            return (field.validate)(&At::named(field.shared_path, &value[field.name]), owner, errors);
        }
        (field.validate)(&version.get(field.name), owner, errors);
    }
}

/// Whether neither a version's field nor anything that its validity depends on has changed.
fn is_already_validated(version: &Value, old_versions: &[Value], field: &str) -> bool {
    let same_version = |old: &&Value| old["name"] == version["name"] && old["schema"] == version["schema"];
    let Some(old) = old_versions.iter().find(same_version) else { return false };

    // The status subresource restricts the schema.
    let gains_status = has_status(version) && !has_status(old);
    old[field] == version[field] && !gains_status
}

fn has_status(version: &Value) -> bool {
    version["subresources"]["status"].is_object()
}

fn validate_deprecation(version: &At, errors: &mut Errors) {
    let warning = version.get("deprecationWarning");
    if !warning.is_set() {
        return;
    }
    if !version.get("deprecated").flag() {
        return warning.invalid(errors, "can only be set for deprecated versions");
    }

    let text = warning.text();
    if text.len() > MAX_WARNING_BYTES {
        warning.invalid(errors, format!("must be <= {MAX_WARNING_BYTES} characters long"));
    }
    if text.is_empty() {
        warning.invalid(errors, "must not be an empty string");
    }

    let unprintable = text.char_indices().find(|(_, letter)| !api_machinery::field::is_printable(*letter));
    if let Some((index, _)) = unprintable {
        let detail = "must only contain printable UTF-8 characters; non-printable character found at index";
        warning.invalid(errors, format!("{detail} {index}"));
    }
}

/// Reports a path that does not look like `.a.b`, and returns whether it does.
fn validate_simple_path(path: &At, errors: &mut Errors) -> bool {
    if !path.must_be_set(errors) {
        return false;
    }

    let simple = path.text().starts_with('.');
    if !simple {
        path.invalid(errors, "must be a simple json path starting with .");
    }
    simple
}

fn validate_subresources(subresources: &At, errors: &mut Errors) {
    let scale = subresources.get("scale");
    if !scale.is_set() {
        return;
    }

    for (field, below) in [("specReplicasPath", ".spec"), ("statusReplicasPath", ".status")] {
        let path = scale.get(field);
        if validate_simple_path(&path, errors) && !path.text().starts_with(&format!("{below}.")) {
            path.invalid(errors, format!("should be a json path under {below}"));
        }
    }

    let selector = scale.get("labelSelectorPath");
    let text = selector.text();
    let below = text.starts_with(".spec.") || text.starts_with(".status.");
    if !text.is_empty() && validate_simple_path(&selector, errors) && !below {
        selector.invalid(errors, "should be a json path under either .spec or .status");
    }
}

fn validate_columns(columns: &At, errors: &mut Errors) {
    for column in columns.items() {
        column.get("name").must_be_set(errors);

        let kind = column.get("type");
        let format = column.get("format");
        let path = column.get("jsonPath");
        let types = format!("must be one of {COLUMN_TYPES}");
        if kind.is_empty() {
            kind.required(errors, &types);
        } else if !COLUMN_TYPES.split(',').any(|known| known == kind.text()) {
            kind.invalid(errors, types);
        }
        if !format.is_empty() && !COLUMN_FORMATS.split(',').any(|known| known == format.text()) {
            format.invalid(errors, format!("must be one of {COLUMN_FORMATS}"));
        }

        // Errors use the field's name in upstream's internal type.
        validate_simple_path(&column.child_with_value("JSONPath", path.value()), errors);
    }
}

/// Follows upstream's `ValidateCustomResourceSelectableFields`.
fn validate_selectable_fields(fields: &At, version: &Value, errors: &mut Errors) {
    let schema = &version["schema"]["openAPIV3Schema"];
    if fields.is_empty() {
        return;
    }
    if schema.is_null() {
        let condition = if fields.path().starts_with("spec.versions") {
            "`version.schema.openAPIV3Schema` is not included"
        } else {
            "validations.schema is included"
        };
        return fields.invalid_as(errors, "", format!("may only be set when {condition}"));
    }
    if let Some(why) = schema::unsupported_keyword(&At::root(schema)) {
        let path = fields.path().replace("selectableFields", "schema.openAPIV3Schema");
        errors.invalid(&Path::new(&path), "", why);
    }

    let mut seen = BTreeSet::new();
    for field in fields.items() {
        let path = field.get("jsonPath");
        if !path.must_be_set(errors) {
            continue;
        }
        let found = match resolve_json_path(schema, path.text()) {
            Ok(found) => found,
            Err(problem) => {
                path.invalid(errors, format!("is an invalid path: {problem}"));
                continue;
            }
        };

        if path.text().trim_start_matches('.').split('.').next() == Some("metadata") {
            path.invalid(errors, "must not point to fields in metadata");
        }
        if !matches!(found["type"].as_str(), Some("string" | "boolean" | "integer")) {
            let detail = "must point to a field of type string, boolean or integer. Enum string fields and strings with \
                          formats are allowed.";
            path.invalid(errors, detail);
        }
        if !seen.insert(path.text()) {
            path.duplicate(errors);
        }
    }

    if seen.len() > MAX_SELECTABLE_FIELDS {
        fields.too_many(errors, seen.len(), MAX_SELECTABLE_FIELDS);
    }
}

/// An invalid `jsonPath` of a selectable field, with upstream's message.
#[derive(Debug, thiserror::Error)]
enum JsonPathError {
    #[error("unexpected end of JSON path")]
    UnexpectedEnd,
    #[error("array notation is not allowed")]
    ArrayNotation,
    #[error("expected [ or . but got: {0}")]
    UnexpectedToken(String),
    #[error("does not refer to a valid field")]
    UnknownField,
}

/// The schema at a path of `.name` steps, each a property or a key of a map.
fn resolve_json_path<'a>(mut schema: &'a Value, mut path: &str) -> Result<&'a Value, JsonPathError> {
    fn token(path: &str) -> (&str, &str) {
        path.split_at(path.find(['.', '[', ']']).map_or(path.len(), |end| end.max(1)))
    }

    while !path.is_empty() {
        let name;
        (name, path) = match token(path) {
            (".", "") => return Err(JsonPathError::UnexpectedEnd),
            (".", rest) => token(rest),
            ("[", _) => return Err(JsonPathError::ArrayNotation),
            (other, _) => return Err(JsonPathError::UnexpectedToken(other.to_owned())),
        };

        schema = match schema.get("properties") {
            Some(properties) => &properties[name],
            None => &schema["additionalProperties"],
        };
        if schema.is_null() {
            return Err(JsonPathError::UnknownField);
        }
    }
    Ok(schema)
}
