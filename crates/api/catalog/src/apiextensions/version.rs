//! Validation of a CRD's versions: names, deprecation, subresources, printer columns and selectable fields.

use std::collections::BTreeSet;

use api_machinery::field::{Errors, Path};
use api_machinery::names;
use serde_json::Value;

use super::schema;
use crate::at::At;

const COLUMN_TYPES: &str = "boolean,date,integer,number,string";
const COLUMN_FORMATS: &str = "byte,date,date-time,double,float,int32,int64,password";
const MAX_SELECTABLE_FIELDS: usize = 8;
const MAX_WARNING_BYTES: usize = 256;

/// A per-version field: its name, its error path when it is equal in all versions, and its validator.
type Part = (&'static str, &'static str, fn(&At, &Value, &mut Errors));

const PARTS: [Part; 3] = [
    ("schema", "spec.validation", schema::validate),
    ("subresources", "spec.subresources", |at, _, e| subresources(at, e)),
    ("additionalPrinterColumns", "spec.additionalPrinterColumns", |at, _, e| columns(at, e)),
];
const SELECTABLE: Part = ("selectableFields", "spec.selectableFields", selectable_fields);
const SELECTABLE_WITHOUT_SCHEMA: Part =
    (SELECTABLE.0, SELECTABLE.1, |fields, _, e| selectable_fields(fields, &Value::Null, e));

/// Validates all versions. Fields that equal those in `old` are skipped.
pub fn validate(versions: &At, old: Option<&Value>, e: &mut Errors) {
    for (version, schema) in versions.items().zip(versions.array().iter().map(|one| &one["schema"])) {
        if schema["openAPIV3Schema"].is_null() {
            version.get("schema").get("openAPIV3Schema").required(e, "");
        }
    }
    let mut names = BTreeSet::new();
    let mut unique = true;
    for version in versions.items() {
        let name = version.get("name");
        unique &= names.insert(name.text());
        let wrong = names::is_dns1035_label(name.text());
        if !wrong.is_empty() {
            name.invalid_text(e, wrong.join(","));
        }
        deprecation(&version, e);
    }
    // Upstream names the first version a second time.
    let first = versions.array().first().map(|first| first["name"].as_str().unwrap_or_default());
    let wrong = first.filter(|name| !name.is_empty()).map(names::is_dns1035_label).unwrap_or_default();
    if !wrong.is_empty() {
        e.invalid(&Path::new("spec.version"), first, wrong.join(","));
    }
    for part in PARTS {
        each(versions, old, part, e);
    }
    // Upstream looks for the schema of selectable fields only at their own level, in the version or at the top of
    // `spec`. A stored CRD that has them at different levels may keep that.
    let stored = old.and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    if are_apart(versions.array()) && !are_apart(stored) {
        each(versions, None, SELECTABLE_WITHOUT_SCHEMA, e);
    } else {
        each(versions, old, SELECTABLE, e);
    }
    if !unique {
        versions.invalid(e, "must contain unique version names");
    }
    if versions.array().iter().filter(|version| version["storage"] == true).count() != 1 {
        versions.invalid(e, "must have exactly one version marked as storage version");
    }
}

/// Whether a field is equal in all versions.
fn is_shared(versions: &[Value], field: &str) -> bool {
    versions.iter().all(|version| version[field] == versions[0][field])
}

/// Whether there are selectable fields, and either they or the schema are shared, but not both.
fn are_apart(versions: &[Value]) -> bool {
    versions.iter().any(|version| version["selectableFields"].is_array())
        && is_shared(versions, "selectableFields") != is_shared(versions, "schema")
}

fn each(versions: &At, old: Option<&Value>, (field, top, check): Part, e: &mut Errors) {
    let all = versions.array();
    let alike = is_shared(all, field);
    for (version, value) in versions.items().zip(all) {
        let before = old.and_then(Value::as_array).into_iter().flatten();
        let before =
            before.filter(|old| old["name"] == value["name"]).find(|old| old["schema"] == value["schema"]);
        // The status subresource restricts the schema.
        let has_status = |version: &Value| version["subresources"]["status"].is_object();
        if before.is_some_and(|old| old[field] == value[field] && (has_status(old) || !has_status(value))) {
            continue;
        }
        // A schema that all versions share is restricted by the status subresource of any. Upstream finds others by name.
        let owner = match (field, alike) {
            ("schema", true) => all.iter().find(|other| has_status(other)),
            ("schema", false) => all.iter().find(|other| other["name"] == value["name"]),
            _ => None,
        };
        if alike {
            return check(&At::named(top, &value[field]), owner.unwrap_or(value), e);
        }
        check(&version.get(field), owner.unwrap_or(value), e);
    }
}

fn deprecation(version: &At, e: &mut Errors) {
    let warning = version.get("deprecationWarning");
    if !warning.is_set() {
        return;
    }
    if !version.get("deprecated").flag() {
        return warning.invalid(e, "can only be set for deprecated versions");
    }
    let text = warning.text();
    if text.len() > MAX_WARNING_BYTES {
        warning.invalid(e, format!("must be <= {MAX_WARNING_BYTES} characters long"));
    }
    if text.is_empty() {
        warning.invalid(e, "must not be an empty string");
    }
    let unprintable = text.char_indices().find(|(_, letter)| !api_machinery::field::is_printable(*letter));
    if let Some((index, _)) = unprintable {
        let detail = "must only contain printable UTF-8 characters; non-printable character found at index";
        warning.invalid(e, format!("{detail} {index}"));
    }
}

/// Reports a path that does not look like `.a.b`, and returns whether it does.
fn is_simple_path(path: &At, e: &mut Errors) -> bool {
    if !path.must_be_set(e) {
        return false;
    }
    let simple = path.text().starts_with('.');
    if !simple {
        path.invalid(e, "must be a simple json path starting with .");
    }
    simple
}

fn subresources(subresources: &At, e: &mut Errors) {
    let scale = subresources.get("scale");
    if !scale.is_set() {
        return;
    }
    for (field, below) in [("specReplicasPath", ".spec"), ("statusReplicasPath", ".status")] {
        let path = scale.get(field);
        if is_simple_path(&path, e) && !path.text().starts_with(&format!("{below}.")) {
            path.invalid(e, format!("should be a json path under {below}"));
        }
    }
    let selector = scale.get("labelSelectorPath");
    let text = selector.text();
    let below = text.starts_with(".spec.") || text.starts_with(".status.");
    if !text.is_empty() && is_simple_path(&selector, e) && !below {
        selector.invalid(e, "should be a json path under either .spec or .status");
    }
}

fn columns(columns: &At, e: &mut Errors) {
    for column in columns.items() {
        column.get("name").must_be_set(e);
        let kind = column.get("type");
        let format = column.get("format");
        let path = column.get("jsonPath");
        let types = format!("must be one of {COLUMN_TYPES}");
        if kind.is_empty() {
            kind.required(e, &types);
        } else if !COLUMN_TYPES.split(',').any(|known| known == kind.text()) {
            kind.invalid(e, types);
        }
        if !format.is_empty() && !COLUMN_FORMATS.split(',').any(|known| known == format.text()) {
            format.invalid(e, format!("must be one of {COLUMN_FORMATS}"));
        }
        // Upstream's name of the field.
        is_simple_path(&column.at("JSONPath", path.value()), e);
    }
}

fn selectable_fields(fields: &At, version: &Value, e: &mut Errors) {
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
        return fields.invalid_as(e, "", format!("may only be set when {condition}"));
    }
    if let Some(why) = schema::unsupported_keyword(&At::root(schema)) {
        let path = fields.path().replace("selectableFields", "schema.openAPIV3Schema");
        e.invalid(&Path::new(&path), "", why);
    }
    let mut seen = BTreeSet::new();
    for field in fields.items() {
        let path = field.get("jsonPath");
        if !path.must_be_set(e) {
            continue;
        }
        let found = match found(schema, path.text()) {
            Ok(found) => found,
            Err(problem) => {
                path.invalid(e, format!("is an invalid path: {problem}"));
                continue;
            }
        };
        if path.text().trim_start_matches('.').split('.').next() == Some("metadata") {
            path.invalid(e, "must not point to fields in metadata");
        }
        if !matches!(found["type"].as_str(), Some("string" | "boolean" | "integer")) {
            let detail = "must point to a field of type string, boolean or integer. Enum string fields and strings with \
                          formats are allowed.";
            path.invalid(e, detail);
        }
        if !seen.insert(path.text()) {
            path.duplicate(e);
        }
    }
    if seen.len() > MAX_SELECTABLE_FIELDS {
        fields.too_many(e, seen.len(), MAX_SELECTABLE_FIELDS);
    }
}

/// The schema at a path of `.name` steps, each a property or a key of a map.
fn found<'a>(mut schema: &'a Value, mut path: &str) -> Result<&'a Value, String> {
    fn token(path: &str) -> (&str, &str) {
        path.split_at(path.find(['.', '[', ']']).map_or(path.len(), |end| end.max(1)))
    }
    while !path.is_empty() {
        let name;
        (name, path) = match token(path) {
            (".", "") => return Err("unexpected end of JSON path".to_owned()),
            (".", rest) => token(rest),
            ("[", _) => return Err("array notation is not allowed".to_owned()),
            (other, _) => return Err(format!("expected [ or . but got: {other}")),
        };
        let inner =
            schema.get("properties").map_or(&schema["additionalProperties"], |properties| &properties[name]);
        schema = Some(inner).filter(|inner| !inner.is_null()).ok_or("does not refer to a valid field")?;
    }
    Ok(schema)
}
