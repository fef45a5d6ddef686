//! Type-checking of a ValidatingAdmissionPolicy against the schema of a kind that it matches.

use std::sync::Arc;

use api_machinery::value_ext::ValueExt;
use serde_json::Value as Json;

use crate::policy::{environment, variable_name};
use crate::types::{Schema, Type};

/// An expression that does not compile against a schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mismatch {
    /// The index in `spec.validations`.
    pub validation: usize,
    /// `expression` or `messageExpression`.
    pub field: &'static str,
    /// The compiler's message.
    pub message: String,
}

/// Compiles a policy's validations with `object` and `oldObject` of one type, and `params` of another if that is known.
pub fn check(spec: &Json, object: &Arc<Schema>, params: Option<&Arc<Schema>>) -> Vec<Mismatch> {
    let mut environment =
        environment(spec, true).with("object", Arc::clone(object)).with("oldObject", Arc::clone(object));
    if let Some(params) = params {
        environment = environment.with("params", Arc::clone(params));
    }

    for variable in spec.array_field("variables") {
        // Upstream reports nothing about variables, and takes one that does not compile to be `dyn`.
        let compiled = environment.compile(variable.str_field("expression"));
        let ty = compiled.map_or(Type::Dyn, |program| erase_to_variable_type(program.result()));
        environment = environment.with_type(&variable_name(variable), ty);
    }

    let mut mismatches = Vec::new();
    for (index, validation) in spec.array_field("validations").iter().enumerate() {
        for field in ["expression", "messageExpression"] {
            let source = validation.str_field(field);
            if !source.trim().is_empty()
                && let Err(error) = environment.compile(source)
            {
                mismatches.push(Mismatch { validation: index, field, message: error.to_string() });
            }
        }
    }
    mismatches
}

/// The type that upstream gives a variable: its `convertCelTypeToDeclType` keeps only primitive types, lists and maps.
fn erase_to_variable_type(ty: &Type) -> Type {
    match ty {
        Type::List(items) => Type::list(erase_to_variable_type(items)),
        Type::Map(keys, values) => Type::map(erase_to_variable_type(keys), erase_to_variable_type(values)),
        Type::Object(_) | Type::Optional(_) | Type::Opaque(_) | Type::Type(_) => Type::Dyn,
        primitive => primitive.clone(),
    }
}
