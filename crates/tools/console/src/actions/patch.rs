//! Turns an edit or a revert into a JSON patch that leaves everybody else's changes alone.

use anyhow::{Context as _, Result, anyhow, ensure};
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

/// The operations that carry the change from `old` to `new` over to `current`.
pub fn rebase(old: &Value, new: &Value, current: &Value) -> Result<Vec<Value>> {
    // Making a change is undoing its opposite.
    let wanted = why::history::undo(new, old, current).map_err(|conflict| {
        anyhow!("{} has been changed since, and would be overwritten", conflict.path.trim_start_matches('.'))
    })?;

    let mut operations = Vec::new();
    append_operations("", current, &wanted, &mut operations);
    Ok(operations)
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
    fn an_edit_keeps_other_changes_and_refuses_to_overwrite_one() {
        let old = json!({"a/b": 1, "gone": 1, "replicas": 1});
        let new = json!({"a/b": 2, "replicas": 1});
        let operations =
            rebase(&old, &new, &json!({"a/b": 1, "gone": 1, "replicas": 5})).expect("no conflict");
        let expected =
            json!([{"op": "remove", "path": "/gone"}, {"op": "replace", "path": "/a~1b", "value": 2}]);
        assert_eq!(Value::from(operations), expected);
        let conflict = rebase(&old, &new, &json!({"a/b": 3})).expect_err("a conflict");
        assert!(conflict.to_string().starts_with("a/b has been changed"));
    }
}
