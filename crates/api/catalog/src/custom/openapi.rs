//! Publishes a custom resource's schema in OpenAPI documents.
//!
//! As upstream does, v2 omits what would make old kubectl versions reject valid objects.

use api_machinery::value_ext::ValueExt;
use serde_json::{Map, Value, json};
use small_code::CollectBTree;

use super::structure::{MAX_DEPTH, OBJECT_META, is_true};

/// The keywords that OpenAPI v2 and v3 publish unchanged.
const PUBLISHED_KEYWORDS: [&str; 24] = [
    "default",
    "description",
    "enum",
    "exclusiveMaximum",
    "exclusiveMinimum",
    "format",
    "maxItems",
    "maxLength",
    "maxProperties",
    "maximum",
    "minItems",
    "minLength",
    "minProperties",
    "minimum",
    "multipleOf",
    "pattern",
    "required",
    "title",
    "type",
    "uniqueItems",
    "x-kubernetes-list-map-keys",
    "x-kubernetes-list-type",
    "x-kubernetes-map-type",
    "x-kubernetes-validations",
];

/// The keywords that are published only when true.
const FLAGS: [&str; 4] = [
    "nullable",
    "x-kubernetes-embedded-resource",
    "x-kubernetes-int-or-string",
    "x-kubernetes-preserve-unknown-fields",
];

/// The published schema of a resource, with the standard `metadata`.
pub(super) fn document(schema: &Value, v2: bool, reference: &mut dyn FnMut(&str) -> Value) -> Value {
    if !schema.is_object() || (v2 && is_true(schema, "x-kubernetes-preserve-unknown-fields")) {
        return json!({"type": "object"});
    }

    let mut writer = Writer { v2, reference };
    let mut out = writer.schema(schema, 0);
    writer.add_standard_fields(&mut out);
    Value::Object(out)
}

struct Writer<'r> {
    v2: bool,
    reference: &'r mut dyn FnMut(&str) -> Value,
}

impl Writer<'_> {
    fn schema(&mut self, schema: &Value, depth: usize) -> Map<String, Value> {
        let mut out = Map::new();
        if depth > MAX_DEPTH {
            return out;
        }
        let Some(fields) = schema.as_object() else { return out };

        for (name, value) in fields {
            let shown = PUBLISHED_KEYWORDS.contains(&name.as_str()) && !value.is_null();
            if shown || (FLAGS.contains(&name.as_str()) && *value == true) {
                out.insert(name.clone(), value.clone());
            }
        }

        if let Some(properties) = fields.get("properties").and_then(Value::as_object) {
            let children =
                properties.iter().map(|(name, inner)| (name.clone(), self.child_schema(inner, depth)));
            out.insert("properties".to_owned(), Value::Object(children.collect_btree()));
        }
        for name in ["items", "additionalProperties", "not"] {
            let child = match fields.get(name) {
                Some(inner @ Value::Object(_)) => self.child_schema(inner, depth),
                Some(Value::Bool(flag)) => Value::Bool(*flag),
                _ => continue,
            };
            out.insert(name.to_owned(), child);
        }
        for name in ["allOf", "anyOf", "oneOf"] {
            if let Some(all) = fields.get(name).and_then(Value::as_array) {
                let children = all.iter().map(|inner| self.child_schema(inner, depth)).collect();
                out.insert(name.to_owned(), Value::Array(children));
            }
        }

        let has_junctor = out.contains_key("allOf") || out.contains_key("anyOf");
        if is_true(schema, "x-kubernetes-int-or-string") && !has_junctor {
            out.insert("anyOf".to_owned(), json!([{"type": "integer"}, {"type": "string"}]));
        }

        // Go leaves out empty lists and maps. A default is a value, and stays.
        let is_empty = |value: &Value| value.as_array().is_some_and(Vec::is_empty);
        out.retain(|name, value| match name.as_str() {
            "default" => true,
            "properties" => *value != json!({}),
            _ => !is_empty(value),
        });

        if self.v2 {
            simplify_for_v2(&mut out, schema);
        }
        if is_true(schema, "x-kubernetes-embedded-resource") && !(self.v2 && preserves_unknown_fields(schema))
        {
            self.add_standard_fields(&mut out);
            self.require_type_meta(&mut out);
        }
        out
    }

    fn child_schema(&mut self, schema: &Value, depth: usize) -> Value {
        Value::Object(self.schema(schema, depth + 1))
    }

    /// `apiVersion`, `kind` and `metadata`. The document adds the standard descriptions.
    fn add_standard_fields(&mut self, out: &mut Map<String, Value>) {
        let properties = out.entry("properties").or_insert_with(|| json!({}));
        let Some(properties) = properties.as_object_mut() else { return };
        for name in ["apiVersion", "kind"] {
            properties.insert(name.to_owned(), json!({"type": "string"}));
        }
        properties.insert("metadata".to_owned(), (self.reference)(OBJECT_META));
    }

    fn require_type_meta(&mut self, out: &mut Map<String, Value>) {
        let required = out.entry("required").or_insert_with(|| json!([]));
        let Some(required) = required.as_array_mut() else { return };
        for name in ["kind", "apiVersion"] {
            if !required.iter().any(|known| known == name) {
                required.push(name.into());
            }
        }
    }
}

fn preserves_unknown_fields(schema: &Value) -> bool {
    is_true(schema, "x-kubernetes-preserve-unknown-fields")
}

/// Omits what OpenAPI v2 cannot express, and what kubectl misreads.
/// Follows upstream's `ToStructuralOpenAPIV2`.
fn simplify_for_v2(out: &mut Map<String, Value>, schema: &Value) {
    for name in ["allOf", "anyOf", "oneOf", "not", "nullable"] {
        out.remove(name);
    }

    let nullable = is_true(schema, "nullable");
    if nullable || preserves_unknown_fields(schema) {
        out.remove("items");
        out.remove("properties");
    }

    let ty = schema["type"].str_or_empty();
    let is_array_without_items = ty == "array" && !out.contains_key("items");
    if nullable || is_array_without_items || (preserves_unknown_fields(schema) && ty == "object") {
        out.remove("type");
    }

    if is_true(&schema["additionalProperties"], "nullable") {
        out.remove("required");
    }
    let is_nullable =
        |name: &Value| name.as_str().is_some_and(|name| is_true(&schema["properties"][name], "nullable"));
    if let Some(required) = out.get_mut("required").and_then(Value::as_array_mut) {
        required.retain(|name| !is_nullable(name));
        if required.is_empty() {
            out.remove("required");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(schema: &Value, v2: bool) -> Value {
        document(schema, v2, &mut |name| json!({"$ref": name}))
    }

    #[test]
    fn what_both_versions_show() {
        let schema = json!({"type": "object", "description": "d", "properties": {
            "spec": {"type": "object", "required": ["a", "b"], "x-kubernetes-preserve-unknown-fields": false, "properties": {
                "a": {"type": "string", "nullable": true, "pattern": "^a$"},
                "b": {"x-kubernetes-int-or-string": true},
                "c": {"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"d": {"type": "string"}}},
                "e": {"type": "integer", "oneOf": [{"minimum": 1}, {"maximum": 0}]},
            }},
            "metadata": {"type": "object", "properties": {"name": {"type": "string", "maxLength": 3}}},
        }});
        let v3 = written(&schema, false);
        assert_eq!(v3["properties"]["metadata"], json!({"$ref": OBJECT_META}));
        let spec = &v3["properties"]["spec"];
        assert_eq!(spec["required"], json!(["a", "b"]));
        assert_eq!(spec.get("x-kubernetes-preserve-unknown-fields"), None);
        assert_eq!(spec["properties"]["a"], json!({"type": "string", "nullable": true, "pattern": "^a$"}));
        assert_eq!(spec["properties"]["b"]["anyOf"], json!([{"type": "integer"}, {"type": "string"}]));
        assert_eq!(spec["properties"]["e"]["oneOf"][1], json!({"maximum": 0}));
        let v2 = written(&schema, true);
        let spec = &v2["properties"]["spec"];
        assert_eq!(spec["required"], json!(["b"]));
        let expected = json!({
            "a": {"pattern": "^a$"}, "b": {"x-kubernetes-int-or-string": true},
            "c": {"x-kubernetes-preserve-unknown-fields": true}, "e": {"type": "integer"},
        });
        assert_eq!(spec["properties"], expected);
    }

    #[test]
    fn empty_lists_are_left_out() {
        let spec =
            json!({"type": "object", "required": [], "properties": {}, "x-kubernetes-validations": []});
        let list = json!({"type": "array", "items": {"type": "string", "enum": []}, "default": []});
        let v3 = written(&json!({"type": "object", "properties": {"spec": spec, "list": list}}), false);
        assert_eq!(v3["properties"]["spec"], json!({"type": "object"}));
        assert_eq!(
            v3["properties"]["list"],
            json!({"type": "array", "items": {"type": "string"}, "default": []})
        );
    }

    #[test]
    fn what_is_open_or_embedded() {
        let open = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"spec": {"type": "object"}}});
        assert_eq!(written(&open, true), json!({"type": "object"}));
        assert!(written(&open, false)["properties"]["spec"].is_object());
        assert_eq!(written(&Value::Null, false), json!({"type": "object"}));
        let embedded = json!({"type": "object", "properties": {"object": {"type": "object", "x-kubernetes-embedded-resource": true,
            "properties": {"spec": {"type": "object"}}}}});
        let object = &written(&embedded, true)["properties"]["object"];
        assert_eq!(object["required"], json!(["kind", "apiVersion"]));
        assert_eq!(object["properties"]["metadata"], json!({"$ref": OBJECT_META}));
    }
}
