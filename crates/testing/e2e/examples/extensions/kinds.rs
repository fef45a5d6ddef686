//! The Poster CRD, in two versions: `v1`, the storage version, has `text` where `v2` has
//! `lines`. Rules about one poster are in the schema; rules across posters are in the webhooks.

use kube::core::{ApiResource, DynamicObject};
use serde_json::{Value, json};

/// The group.
pub const GROUP: &str = "print.example.com";
const PLURAL: &str = "posters";

/// A poster in the newer version, which is what the operator works with.
pub fn poster() -> ApiResource {
    ApiResource {
        group: GROUP.into(),
        version: "v2".into(),
        api_version: format!("{GROUP}/v2"),
        kind: "Poster".into(),
        plural: PLURAL.into(),
    }
}

/// A poster's text.
pub fn text(poster: &DynamicObject) -> String {
    let lines = poster.data["spec"]["lines"].as_array().into_iter().flatten();
    lines.filter_map(Value::as_str).collect::<Vec<_>>().join("\n")
}

/// The CRD's name.
pub fn definition_name() -> String {
    format!("{PLURAL}.{GROUP}")
}

/// The CRD; `webhook` is the client configuration of its conversion webhook.
pub fn definition(webhook: &Value) -> Value {
    let version = |name: &str, words: &str, schema: Value| {
        // Rules validate a default before its fields are defaulted, so it must be complete.
        let usual = json!({"copies": 1, "paper": "A4"});
        let scarce =
            json!({"rule": "self.paper != 'A0' || self.copies < 3", "message": "large paper is scarce"});
        let stays = json!({"rule": "self == oldSelf", "message": "paper does not grow"});
        let print = json!({"type": "object", "default": usual, "x-kubernetes-validations": [scarce], "properties": {
            "copies": {"type": "integer", "minimum": 0, "default": 1},
            "paper": {"type": "string", "enum": ["A0", "A4"], "default": "A4", "x-kubernetes-validations": [stays]}}});
        let spec =
            json!({"type": "object", "required": [words], "properties": {words: schema, "print": print}});
        let status = json!({"type": "object", "properties": {"hanging": {"type": "integer"}}});
        let schema =
            json!({"type": "object", "required": ["spec"], "properties": {"spec": spec, "status": status}});
        json!({"name": name, "served": true, "storage": name == "v1", "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": schema},
            "additionalPrinterColumns": [{"name": "Hanging", "type": "integer", "jsonPath": ".status.hanging"}]})
    };
    let text = json!({"type": "string", "maxLength": 1000});
    let lines =
        json!({"type": "array", "minItems": 1, "maxItems": 20, "items": {"type": "string", "maxLength": 50}});
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "spec": {
        "group": GROUP, "scope": "Namespaced", "names": {"plural": PLURAL, "singular": "poster", "kind": "Poster"},
        "versions": [version("v1", "text", text), version("v2", "lines", lines)],
        "conversion": {"strategy": "Webhook", "webhook": {"clientConfig": webhook, "conversionReviewVersions": ["v1"]}}}})
}

/// Converts a poster to `version`.
pub fn convert(mut poster: Value, version: &str) -> Value {
    let spec = &mut poster["spec"];
    let (from, to) = if version.ends_with("v2") { ("text", "lines") } else { ("lines", "text") };
    match spec.as_object_mut().and_then(|spec| spec.remove(from)) {
        Some(Value::String(text)) => spec[to] = text.split('\n').collect(),
        Some(Value::Array(lines)) => {
            let lines: Vec<&str> = lines.iter().filter_map(Value::as_str).collect();
            spec[to] = lines.join("\n").into();
        }
        _ => {}
    }
    poster["apiVersion"] = version.into();
    poster
}
