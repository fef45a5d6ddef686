//! The errors of Go's typed JSON decoder, which upstream returns for a body that does not fit its kind.
//!
//! The schema does not record Go's named scalar types, so a `v1.Protocol` is reported as a `string`.

use serde_json::Value;

use crate::decode::DecodeError;
use crate::field::Errors;
use crate::resource::Resource;
use crate::schema::{Format, Kind, View};
use crate::status::ApiError;
use crate::structural::{self, Checks};

const MAX_QUOTED_BYTES: usize = 30;

/// Why Go cannot decode a normalized object, if it cannot. Of a custom resource only the metadata has a Go type.
pub fn error(resource: &Resource, object: &Value) -> Option<String> {
    let schema = resource.schema.view();
    match resource.defined {
        Some(_) => first_error(object.get("metadata")?, schema.field("metadata")?),
        None => first_error(object, schema),
    }
}

/// Why Go cannot decode a value into the type of `schema`, if it cannot.
pub fn first_error(value: &Value, schema: View<'_>) -> Option<String> {
    let mut errors = Errors::new();
    structural::validate(value, schema, Checks::BUILT_IN, &mut errors);
    let first = errors.iter().next()?;

    if let Some(message) = type_mismatch(value, schema, schema, &mut Vec::new(), Decoder::Json) {
        return Some(message);
    }

    // Types with a decoder of their own, such as quantities and bytes, do not name the field.
    for phrase in ["quantities must match", "unable to parse", "illegal base64"] {
        if let Some(start) = first.detail.find(phrase) {
            return Some(first.detail[start..].to_owned());
        }
    }
    Some(first.to_string())
}

/// The first value of a wrong type in the result of a strategic merge patch, which upstream converts without JSON.
pub fn conversion_error(value: &Value, schema: View<'_>) -> Option<String> {
    type_mismatch(value, schema, schema, &mut Vec::new(), Decoder::Unstructured)
}

/// The upstream decoder whose message is wanted.
#[derive(Clone, Copy)]
enum Decoder {
    Json,
    /// `runtime.DefaultUnstructuredConverter`.
    Unstructured,
}

/// `parent` is the enclosing struct. Go's `path` has neither list indices nor map keys.
fn type_mismatch<'a>(
    value: &'a Value,
    schema: View<'_>,
    parent: View<'_>,
    path: &mut Vec<&'a str>,
    decoder: Decoder,
) -> Option<String> {
    let found = match (schema.kind(), value) {
        (_, Value::Null)
        | (Kind::Any | Kind::Quantity, _)
        | (Kind::String | Kind::IntOrString, Value::String(_))
        | (Kind::Boolean, Value::Bool(_))
        | (Kind::Number, Value::Number(_)) => return None,
        (Kind::Object(_), Value::Object(fields)) => {
            return fields.iter().find_map(|(name, value)| {
                let field = schema.field(name)?;
                path.push(name);
                let found = type_mismatch(value, field, schema, path, decoder);
                path.pop();
                found
            });
        }
        (Kind::Map(inner), Value::Object(entries)) => {
            return entries
                .values()
                .find_map(|entry| type_mismatch(entry, schema.arena.view(*inner), parent, path, decoder));
        }
        (Kind::Array(inner), Value::Array(items)) => {
            return items
                .iter()
                .find_map(|item| type_mismatch(item, schema.arena.view(*inner), parent, path, decoder));
        }
        (Kind::Integer | Kind::IntOrString, Value::Number(number)) => match number.as_i64() {
            Some(whole) if go_type(schema) == "int64" || i32::try_from(whole).is_ok() => return None,
            _ => format!("number {number}"),
        },
        _ => json_type_name(value).to_owned(),
    };

    let parent = go_type(parent);
    let wanted = go_type(schema);
    let name = parent.rsplit('.').next().unwrap_or_default();
    let target =
        if path.is_empty() { "value".to_owned() } else { format!("struct field {name}.{}", path.join(".")) };
    let message = format!("json: cannot unmarshal {found} into Go {target} of type {wanted}");

    // The converter's message names no field, so the decoder's follows it.
    let restored = match (decoder, schema.kind()) {
        (Decoder::Unstructured, Kind::Map(_)) => "map from",
        (Decoder::Unstructured, Kind::Array(_)) => "slice from",
        (Decoder::Unstructured, Kind::Object(_)) => "struct from:",
        _ => return Some(message),
    };
    Some(format!("cannot restore {restored} {}: {message}", reflect_kind(value)))
}

/// The `reflect.Kind` of an unstructured value.
fn reflect_kind(value: &Value) -> &'static str {
    match value {
        Value::Array(_) => "slice",
        Value::Object(_) => "map",
        Value::Number(number) if number.is_i64() => "int64",
        Value::Number(_) => "float64",
        other => json_type_name(other),
    }
}

fn go_type(schema: View<'_>) -> String {
    match schema.kind() {
        Kind::Object(_) => {
            let is_this = |id| std::ptr::eq(schema.arena.node(id), schema.resolve());
            let name = schema.arena.definitions().find(|(_, id)| is_this(*id)).map_or("", |(name, _)| name);
            // The package and the type: `v1.Pod`.
            name.rmatch_indices('.').nth(1).map_or(name, |(dot, _)| &name[dot + 1..]).to_owned()
        }
        Kind::Map(inner) => format!("map[string]{}", go_type(schema.arena.view(*inner))),
        Kind::Array(inner) => format!("[]{}", go_type(schema.arena.view(*inner))),
        Kind::String if schema.format() == Format::Byte => "[]uint8".to_owned(),
        Kind::String => "string".to_owned(),
        Kind::Integer if schema.format() != Format::Int32 => "int64".to_owned(),
        Kind::Integer | Kind::IntOrString => "int32".to_owned(),
        Kind::Number => "float64".to_owned(),
        Kind::Boolean => "bool".to_owned(),
        Kind::Quantity => "resource.Quantity".to_owned(),
        Kind::Any | Kind::Ref(_) => "interface {}".to_owned(),
    }
}

/// The error for a document that is not an object, where Go decodes into `go_type`.
pub fn not_an_object(value: &Value, go_type: &str) -> String {
    format!("json: cannot unmarshal {} into Go value of type {go_type}", json_type_name(value))
}

/// The name of a value's type in the errors of Go's decoder.
pub fn json_type_name(value: &Value) -> &'static str {
    match value {
        Value::Array(_) => "array",
        Value::String(_) => "string",
        Value::Number(_) => "number",
        Value::Bool(_) => "bool",
        Value::Object(_) => "object",
        Value::Null => "null",
    }
}

/// The start of a body, as upstream's `summarizeData` shows it: as text if it looks like JSON, and otherwise in hex.
fn summarize_body(body: &[u8]) -> String {
    let head = &body[..body.len().min(MAX_QUOTED_BYTES)];
    let text = match head {
        [] => "<empty>".to_owned(),
        [b'{', ..] => String::from_utf8_lossy(head).into_owned(),
        _ => hex::encode(head),
    };
    if head.len() < body.len() { text + " ..." } else { text }
}

/// The 400 for a JSON body whose kind cannot be read. `body` is `None` if it must not be quoted.
pub fn unrecognized(kind: &str, body: Option<&[u8]>, error: DecodeError) -> ApiError {
    let (DecodeError::Json(why) | DecodeError::Malformed(why)) = error else { return error.into() };
    let quoted = body.map_or_else(|| "<redacted>".to_owned(), summarize_body);

    ApiError::bad_request(format!(
        "the object provided is unrecognized (must be of type {kind}): couldn't get version/kind; json parse error: \
         {why} ({quoted})"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::schema::{Arena, Field, Node};

    #[test]
    fn errors_name_go_types() {
        let mut arena = Arena::new();
        let field = |name: &str, node| Field { name: name.to_owned(), node, required: false };
        let number = arena.add(Node { format: Format::Int32, ..Node::of(Kind::Integer) });
        let bytes = arena.add(Node { format: Format::Byte, ..Node::of(Kind::String) });
        let port = arena.add(Node::of(Kind::Object(vec![field("port", number)])));
        let ports = arena.add(Node::of(Kind::Array(port)));
        let root = arena.add(Node::of(Kind::Object(vec![field("ports", ports), field("data", bytes)])));
        arena.define("io.k8s.api.core.v1.Port", port);
        arena.define("io.k8s.api.core.v1.Thing", root);
        let error = |value| first_error(&value, arena.view(root));
        for (value, expected) in [
            (json!({"ports": [{"port": "a"}]}), "string into Go struct field Port.ports.port of type int32"),
            (
                json!({"ports": [{"port": 1.5}]}),
                "number 1.5 into Go struct field Port.ports.port of type int32",
            ),
            (json!({"ports": {}}), "object into Go struct field Thing.ports of type []v1.Port"),
        ] {
            assert_eq!(error(value), Some(format!("json: cannot unmarshal {expected}")));
        }
        assert_eq!(error(json!({"data": "!"})).as_deref(), Some("illegal base64 data at input byte 0"));
        assert_eq!(error(json!({"ports": [{"port": 1}]})), None);
    }
}
