//! Type checks for the parts of a CRD's schema that the CRD's own OpenAPI schema leaves untyped.
//!
//! `items` and `additionalProperties` are unions, published as free-form. Typed clients still decode them as schemas, and
//! fail on a whole list of CRDs if one has, say, a number as a description there.

use api_machinery::field::{Errors, FieldError, Path};
use api_machinery::schema::View;
use api_machinery::structural::{self, Checks};
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

/// Checks the schemas of all versions of a CRD. Does nothing if `kind` is the schema of another kind.
pub fn validate(object: &Value, kind: View<'_>, errors: &mut Errors) {
    let Some(props) = json_schema_props(kind) else { return };
    for (index, version) in object.array_at("/spec/versions").iter().enumerate() {
        let path = format!("spec.versions[{index}].schema.openAPIV3Schema");
        validate_schema(&version["schema"]["openAPIV3Schema"], props, &Path::new(&path), errors);
    }
}

/// The schema of `JSONSchemaProps`, within that of a CRD.
fn json_schema_props(crd: View<'_>) -> Option<View<'_>> {
    crd.field("spec")?.field("versions")?.items()?.field("schema")?.field("openAPIV3Schema")
}

fn validate_schema(schema: &Value, props: View<'_>, path: &Path<'_>, errors: &mut Errors) {
    for (field, value) in schema.as_object().into_iter().flatten() {
        let path = path.child(field);
        match (field.as_str(), value) {
            ("items" | "additionalProperties", Value::Object(_)) => {
                let mut found = Errors::new();
                structural::validate(value, props, Checks::STORED, &mut found);
                for error in found.into_vec() {
                    errors.push(FieldError { field: format!("{path}.{}", error.field), ..error });
                }
                validate_schema(value, props, &path, errors);
            }
            ("items" | "additionalProperties", Value::String(_) | Value::Number(_))
            | ("additionalProperties", Value::Array(_)) => {
                errors.type_invalid(&path, value.clone(), "must be a schema")
            }
            ("not", _) => validate_schema(value, props, &path, errors),
            ("properties", Value::Object(schemas)) => {
                for (name, nested) in schemas {
                    validate_schema(nested, props, &path.key(name), errors);
                }
            }
            ("allOf" | "anyOf" | "oneOf", Value::Array(schemas)) => {
                for (index, nested) in schemas.iter().enumerate() {
                    validate_schema(nested, props, &path.index(index), errors);
                }
            }
            _ => {}
        }
    }
}
