//! Converts the OpenAPI v2 document of an aggregated API server that has no v3 document, which `kubectl explain` needs. Pure.

use api_machinery::untrusted_json;
use api_machinery::value_ext::ValueExt;
use serde_json::{Map, Value, json};

use super::documents::rewrite_references;

/// The limit on an operation's media types, each of which gets a copy of the schema.
const MAX_MEDIA_TYPES: usize = 8;

/// The v3 form of the paths and definitions in `v2`, which is a JSON object.
pub fn convert_openapi_v2(v2: &[u8], version: &str) -> serde_json::Result<String> {
    let mut v2: Value = untrusted_json::from_slice(v2)?;
    rewrite_references(&mut v2, &|name| format!("#/components/schemas/{name}"));

    for item in child_objects(&mut v2["paths"]) {
        convert_parameters(item);
        for operation in child_objects(item) {
            convert_operation(operation);
        }
    }

    let info = json!({"title": "Kubernetes", "version": version});
    let components = json!({"schemas": v2["definitions"]});
    Ok(json!({"openapi": "3.0.0", "info": info, "paths": v2["paths"], "components": components}).to_string())
}

fn convert_operation(operation: &mut Value) {
    let consumes = remove_field(operation, "consumes");
    let produces = remove_field(operation, "produces");
    remove_field(operation, "schemes");

    if let Some(body) = operation.array_field("parameters").iter().find(|parameter| parameter["in"] == "body")
    {
        operation["requestBody"] = json!({"content": content(&consumes, &body["schema"])});
    }
    convert_parameters(operation);

    for response in operation.get_mut("responses").into_iter().flat_map(child_objects) {
        let schema = remove_field(response, "schema");
        if schema.is_object() {
            response["content"] = content(&produces, &schema);
        }
    }
}

/// In v3, the body is no parameter, and the type of a parameter is in a schema.
fn convert_parameters(owner: &mut Value) {
    let Some(parameters) = owner.get_mut("parameters").and_then(Value::as_array_mut) else { return };
    parameters.retain(|parameter| parameter.is_object() && parameter["in"] != "body");

    for parameter in parameters {
        for field in ["type", "format", "items", "uniqueItems"] {
            let value = remove_field(parameter, field);
            if value.is_null() {
                continue;
            }
            if !parameter["schema"].is_object() {
                parameter["schema"] = json!({});
            }
            parameter["schema"][field] = value;
        }
    }
}

fn content(media_types: &Value, schema: &Value) -> Value {
    let mut content = json!({});
    for media in media_types.array_or_empty().iter().filter_map(Value::as_str).take(MAX_MEDIA_TYPES) {
        content[media] = json!({"schema": schema});
    }
    content
}

fn child_objects(parent: &mut Value) -> impl Iterator<Item = &mut Value> {
    parent.as_object_mut().into_iter().flat_map(Map::values_mut).filter(|child| child.is_object())
}

fn remove_field(object: &mut Value, field: &str) -> Value {
    object.as_object_mut().and_then(|fields| fields.remove(field)).unwrap_or_default()
}
