//! The results of MutatingAdmissionPolicy expressions: apply configurations such as `Object{spec: Object.spec{replicas:
//! 3}}`, and `JSONPatch{op: "add", path: "/a", value: 1}`.
//!
//! The object's schema is not known here. Types are named after their field paths, which is checked after evaluation.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, LazyLock};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map as JsonMap, Value as Json};

use crate::types::{Field, Object, Schema, Type};
use crate::value::{Key, MAX_VALUE_DEPTH, Map, Message, Text, Value};

/// The root type of an apply configuration.
pub const OBJECT: &str = "Object";
/// The type of a JSON patch operation.
pub const PATCH: &str = "JSONPatch";
/// A function that only mutating policies may call.
pub(crate) const ESCAPE: &str = "jsonpatch.escapeKey";

static PATCH_OPERATION: LazyLock<Arc<Object>> = LazyLock::new(|| {
    let field =
        |name: &str, ty| (name.to_owned(), Field { json: name.to_owned(), schema: Arc::new(Schema::of(ty)) });
    let fields = [
        field("op", Type::String),
        field("path", Type::String),
        field("from", Type::String),
        field("value", Type::Dyn),
    ];
    Arc::new(Object { name: PATCH.to_owned(), fields: fields.into() })
});

pub(crate) fn constructible_type(name: &str) -> Option<Arc<Object>> {
    if name == PATCH {
        return Some(Arc::clone(&PATCH_OPERATION));
    }
    is_open(name).then(|| Arc::new(Object { name: name.to_owned(), fields: BTreeMap::new() }))
}

/// Whether a type may have any field.
pub(crate) fn is_open(name: &str) -> bool {
    name.strip_prefix(OBJECT).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// The type of an `applyConfiguration` expression.
pub fn object_type() -> Type {
    Type::Object(Arc::new(Object { name: OBJECT.to_owned(), fields: BTreeMap::new() }))
}

/// The type of a `jsonPatch` expression.
pub fn patch_type() -> Type {
    Type::list(Type::Object(Arc::clone(&PATCH_OPERATION)))
}

/// Errors for nested objects whose type names do not match their field paths, as in upstream's
/// `CheckTypeNamesMatchFieldPathNames`.
pub fn type_name_errors(value: &Value<'_>) -> Vec<String> {
    let mut errors = Vec::new();
    let Value::Map(Map::Message(message)) = value else { return errors };
    if is_open(&message.ty.name) {
        check_type_names(value, &mut vec![message.ty.name.clone()], &mut errors);
    }
    errors
}

fn check_type_names(value: &Value<'_>, path: &mut Vec<String>, errors: &mut Vec<String>) {
    match value {
        Value::Map(Map::Message(message)) => {
            let name = &message.ty.name;
            let expected = path.join(".");
            if *name != expected {
                errors.push(format!(
                    "unexpected type name {name:?}, expected {expected:?}, which matches field name path from root Object type"
                ));
            }

            for (key, value) in &message.fields {
                if let Key::String(field) = key {
                    path.push(field.as_str().to_owned());
                    check_type_names(value, path, errors);
                    path.pop();
                }
            }
        }
        Value::List(list) => {
            for item in list.iter() {
                check_type_names(&item, path, errors);
            }
        }
        Value::Map(Map::Owned(map)) => {
            for value in map.values() {
                check_type_names(value, path, errors);
            }
        }
        _ => {}
    }
}

/// A value that JSON cannot express.
#[derive(Debug, thiserror::Error)]
pub enum ToJsonError {
    /// It is nested too deeply.
    #[error("exceeded max depth")]
    TooDeep,
    /// NaN or an infinity.
    #[error("unsupported value: {0}")]
    NotFinite(f64),
    /// A map has a key of this type.
    #[error("map key of type {0} is not a string")]
    NonStringKey(Type),
    /// A type, or a value of a library's type.
    #[error("unsupported conversion from {0} to JSON")]
    UnsupportedType(Type),
}

/// A value as JSON.
pub fn to_json(value: &Value<'_>) -> Result<Json, ToJsonError> {
    to_json_at_depth(value, 0)
}

fn to_json_at_depth(value: &Value<'_>, depth: usize) -> Result<Json, ToJsonError> {
    if depth > MAX_VALUE_DEPTH {
        return Err(ToJsonError::TooDeep);
    }

    Ok(match value {
        Value::Null => Json::Null,
        Value::Bool(value) => (*value).into(),
        Value::Int(value) => (*value).into(),
        Value::Uint(value) => (*value).into(),
        Value::Double(value) => {
            serde_json::Number::from_f64(*value).map(Json::Number).ok_or(ToJsonError::NotFinite(*value))?
        }
        Value::String(text) => text.as_str().into(),
        Value::Bytes(bytes) => STANDARD.encode(bytes).into(),
        Value::Timestamp(at) => at.to_string().into(),
        Value::Duration(of) => of.to_string().into(),
        Value::List(list) => {
            Json::Array(list.iter().map(|item| to_json_at_depth(&item, depth + 1)).collect::<Result<_, _>>()?)
        }
        Value::Map(map) => {
            let mut fields = JsonMap::new();
            for (key, value) in map.iter() {
                let Key::String(key) = &key else {
                    return Err(ToJsonError::NonStringKey(key.to_value().ty()));
                };
                fields.insert(key.as_str().to_owned(), to_json_at_depth(&value, depth + 1)?);
            }
            Json::Object(fields)
        }
        Value::Optional(Some(inner)) => to_json_at_depth(inner, depth + 1)?,
        Value::Optional(None) => Json::Null,
        Value::Type(_) | Value::Opaque(_) => {
            return Err(ToJsonError::UnsupportedType(value.ty()));
        }
    })
}

pub(crate) fn new_message<'a>(ty: Arc<Object>, fields: BTreeMap<Key<'a>, Value<'a>>) -> Value<'a> {
    Value::Map(Map::Message(Rc::new(Message { ty, fields })))
}

pub(crate) fn field_key<'a>(name: &'a str) -> Key<'a> {
    Key::String(Text::Borrowed(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Environment, PER_CALL_LIMIT, Variables};
    use serde_json::json;

    fn environment() -> Environment {
        Environment::new().with_type("object", Type::Dyn).with_object_construction()
    }

    fn evaluate(source: &str) -> Result<(Json, Vec<String>), String> {
        let program = environment().compile(source).map_err(|error| error.to_string())?;
        let object = json!({"metadata": {"labels": {"a/b": "c~d"}}, "spec": {"replicas": 2}});
        let variables = Variables(vec![("object", Value::from_json(&object, None))]);
        let value = program.evaluate(&variables, PER_CALL_LIMIT).result.map_err(|error| error.to_string())?;
        Ok((to_json(&value).map_err(|error| error.to_string())?, type_name_errors(&value)))
    }

    fn fine(source: &str) -> Json {
        let (json, wrong) = evaluate(source).unwrap_or_else(|error| panic!("{source}: {error}"));
        assert_eq!(wrong, Vec::<String>::new(), "{source}");
        json
    }

    #[test]
    fn objects_are_constructed() {
        assert_eq!(fine("Object{}"), json!({}));
        let labels = "Object{metadata: Object.metadata{labels: {'x': 'y'}}, spec: Object.spec{replicas: object.spec.replicas + 1}}";
        assert_eq!(fine(labels), json!({"metadata": {"labels": {"x": "y"}}, "spec": {"replicas": 3}}));
        let list = "Object{spec: Object.spec{containers: object.spec.replicas > 1 ? [Object.spec.containers{name: 'c', ready: true,}] : []}}";
        assert_eq!(fine(list), json!({"spec": {"containers": [{"name": "c", "ready": true}]}}));
        let optional = "Object{?a: object.?none, ?b: object.?spec.replicas, c: null}";
        assert_eq!(fine(optional), json!({"b": 2, "c": null}));
        assert_eq!(fine("Object{spec: Object.spec{a: 1}} == Object{spec: Object.spec{a: 1}}"), json!(true));
        assert_eq!(fine("has(Object{a: 1}.a) && Object{a: 1}.a == 1 && !has(Object{}.b)"), json!(true));
    }

    #[test]
    fn patches_are_constructed() {
        let patch = "[JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a/b~c'), value: [1.5, 2.0]}]";
        assert_eq!(
            fine(patch),
            json!([{"op": "add", "path": "/metadata/labels/a~1b~0c", "value": [1.5, 2.0]}])
        );
        assert_eq!(environment().compile(patch).expect("it compiles").result(), &patch_type());
        assert_eq!(environment().compile("Object{}").expect("it compiles").result(), &object_type());
        assert_ne!(environment().compile("Object.spec{}").expect("it compiles").result(), &object_type());
    }

    #[test]
    fn names_follow_fields() {
        let (_, wrong) =
            evaluate("Object{spec: Object.status{template: [Object.spec.wrong{}]}}").expect("a value");
        let named = |is: &str, expected: &str| {
            format!(
                "unexpected type name {is:?}, expected {expected:?}, which matches field name path from root Object type"
            )
        };
        assert_eq!(
            wrong,
            [named("Object.status", "Object.spec"), named("Object.spec.wrong", "Object.spec.template")]
        );
    }

    #[test]
    fn invalid_constructions_are_refused() {
        for (source, wanted) in [
            ("Thing{}", "undeclared reference to 'Thing' (in container '')"),
            ("Objects{}", "undeclared reference to 'Objects'"),
            ("JSONPatch{op: 1}", "expected type of field 'op' is 'string' but provided type is 'int'"),
            ("JSONPatch{what: 1}", "undefined field 'what'"),
            ("Object{?a: 1}", "expected type 'optional_type(int)' but found 'int'"),
            ("Object{a 1}", "Syntax error: mismatched input '1' expecting ':'"),
            ("Object{'a': 1}", "expecting IDENTIFIER"),
            ("object{}", "undeclared reference to 'object'"),
        ] {
            let error = evaluate(source).expect_err(source);
            assert!(error.contains(wanted), "{source}: {error}");
        }
        assert_eq!(evaluate("Object{a: {1: 2}}"), Err("map key of type int is not a string".to_owned()));
        // Elsewhere there is none of this.
        let plain = Environment::new().with_type("object", Type::Dyn);
        for source in ["Object{}", "JSONPatch{}", "jsonpatch.escapeKey('a')"] {
            let error = plain.compile(source).expect_err(source).to_string();
            assert!(error.contains("undeclared reference to"), "{source}: {error}");
        }
    }
}
