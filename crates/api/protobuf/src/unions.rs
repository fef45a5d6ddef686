//! The three unions in a CRD schema, which are one of two types in JSON and a message with a field for each in
//! protobuf.

use api_machinery::schema::View;

use crate::tags;

const PACKAGE: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.";
/// The definition that a union holds.
pub const SCHEMA: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps";

/// A schema, or the alternative to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Union {
    /// A list of schemas: `items`.
    Schemas,
    /// Whether anything is allowed: `additionalProperties`, `additionalItems`.
    Allowed,
    /// A list of names: `dependencies`.
    Names,
}

impl Union {
    pub fn of(schema: View<'_>) -> Option<Union> {
        match tags::definition(schema)?.strip_prefix(PACKAGE)? {
            "JSONSchemaPropsOrArray" => Some(Union::Schemas),
            "JSONSchemaPropsOrBool" => Some(Union::Allowed),
            "JSONSchemaPropsOrStringArray" => Some(Union::Names),
            _ => None,
        }
    }
}
