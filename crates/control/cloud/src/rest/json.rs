//! Reads and compares the JSON resources of a cloud.

use api_machinery::value_ext::ValueExt;
use serde_json::Value;

/// Reads numbers and booleans by JSON pointer. An absent field is zero or false, as in the clouds' APIs.
pub(crate) trait Fields {
    /// Google writes 64-bit numbers as strings.
    fn i64_at(&self, pointer: &str) -> i64;
    fn is_true_at(&self, pointer: &str) -> bool;
}

impl Fields for Value {
    fn i64_at(&self, pointer: &str) -> i64 {
        match self.pointer(pointer) {
            Some(Value::Number(number)) => number.as_i64().unwrap_or(0),
            Some(Value::String(text)) => text.parse().unwrap_or(0),
            _ => 0,
        }
    }

    fn is_true_at(&self, pointer: &str) -> bool {
        self.pointer(pointer) == Some(&Value::Bool(true))
    }
}

/// Whether a resource has everything in `wanted`, allowing for what clouds do to it: they add fields, omit empty ones,
/// reorder lists, change the case of names, and turn paths into URLs.
pub(crate) fn satisfies(actual: &Value, wanted: &Value) -> bool {
    match wanted {
        Value::Object(fields) => fields.iter().all(|(name, wanted)| satisfies(&actual[name], wanted)),
        Value::Array(wanted) => {
            let actual = actual.array_or_empty();
            actual.len() == wanted.len()
                && wanted.iter().all(|wanted| actual.iter().any(|actual| satisfies(actual, wanted)))
        }
        Value::String(wanted) => {
            let actual = actual.str_or_empty();
            actual.eq_ignore_ascii_case(wanted) || is_url_of(actual, wanted)
        }
        Value::Bool(wanted) => actual.is_true_at("") == *wanted,
        Value::Null | Value::Number(_) => actual == wanted,
    }
}

fn is_url_of(url: &str, path: &str) -> bool {
    path.contains('/') && url.strip_suffix(path).is_some_and(|base| base.ends_with('/'))
}

/// Removes the null fields of an object and of the objects in it, so that a request has only what is set.
pub(crate) fn without_nulls(mut value: Value) -> Value {
    if let Value::Object(fields) = &mut value {
        fields.retain(|_, field| !field.is_null());
        for field in fields.values_mut() {
            *field = without_nulls(field.take());
        }
    }
    value
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_real_differences_count() {
        let actual = json!({
            "link": "https://host/v1/projects/p/x", "protocol": "Tcp", "ports": ["443", "80"], "range": "110.0.0.0/8",
            "added": 1,
        });
        for (wanted, expected) in [
            (json!({"link": "projects/p/x", "protocol": "TCP", "ports": ["80", "443"]}), true),
            (json!({"flag": false, "list": [], "text": "", "object": {"text": ""}}), true),
            (json!({"ports": ["80"]}), false),
            (json!({"ports": []}), false),
            (json!({"range": "10.0.0.0/8"}), false),
            (json!({"link": "x"}), false),
            (json!({"flag": true}), false),
            (json!({"added": 2}), false),
            (json!({"added": null}), false),
        ] {
            assert_eq!(satisfies(&actual, &wanted), expected, "{wanted}");
        }
    }
}
