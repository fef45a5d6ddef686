//! Reads an edit, and turns the difference between two states into a JSON patch.

use anyhow::{Context as _, Result, ensure};
use api_machinery::decode;
use serde_json::{Value, json};

/// An object without what the server maintains. The UID stays, to tell it from a successor of the same name.
pub fn editable_part(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.remove("status");
    }
    if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
        for field in ["managedFields", "resourceVersion", "generation", "creationTimestamp"] {
            metadata.remove(field);
        }
    }
    object
}

pub fn parse_edit(text: &str) -> Result<Value> {
    let decoded = decode::yaml(text.as_bytes(), None).context("invalid YAML")?;
    ensure!(decoded.findings.is_empty(), "invalid YAML: {}", decoded.findings.join(", "));
    ensure!(decoded.value["metadata"].is_object(), "the YAML is not an object with metadata");
    Ok(decoded.value)
}

pub fn operations(current: &Value, wanted: &Value) -> Vec<Value> {
    let mut operations = Vec::new();
    append_operations("", current, wanted, &mut operations);
    operations
}

fn append_operations(path: &str, old: &Value, new: &Value, operations: &mut Vec<Value>) {
    let child = |key: &str| format!("{path}/{}", key.replace('~', "~0").replace('/', "~1"));
    match (old, new) {
        _ if old == new => {}
        (Value::Object(old), Value::Object(new)) => {
            for key in old.keys().filter(|key| !new.contains_key(*key)) {
                operations.push(json!({"op": "remove", "path": child(key)}));
            }
            for (key, value) in new {
                match old.get(key) {
                    Some(previous) => append_operations(&child(key), previous, value, operations),
                    None => operations.push(json!({"op": "add", "path": child(key), "value": value})),
                }
            }
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            for (index, value) in new.iter().enumerate() {
                append_operations(&format!("{path}/{index}"), &old[index], value, operations);
            }
        }
        _ => operations.push(json!({"op": "replace", "path": path, "value": new})),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_names_only_the_fields_that_differ() {
        let found =
            operations(&json!({"a/b": 1, "gone": 1, "replicas": 5}), &json!({"a/b": 2, "replicas": 5}));
        let expected =
            json!([{"op": "remove", "path": "/gone"}, {"op": "replace", "path": "/a~1b", "value": 2}]);
        assert_eq!(Value::from(found), expected);
    }
}
