//! Reads strings and lists from JSON objects as Go's types present them: an absent field is an empty one.

use serde_json::Value;

/// Accessors that return the empty value for what is absent, null or of another type.
pub trait ValueExt {
    /// This value as a string.
    fn str_or_empty(&self) -> &str;

    /// This value as a list.
    fn array_or_empty(&self) -> &[Value];

    /// The string in a field of this object.
    fn str_field(&self, name: &str) -> &str;

    /// The list in a field of this object.
    fn array_field(&self, name: &str) -> &[Value];

    /// The string at a JSON pointer, such as `/spec/nodeName`.
    fn str_at(&self, pointer: &str) -> &str;

    /// The list at a JSON pointer, such as `/spec/containers`.
    fn array_at(&self, pointer: &str) -> &[Value];
}

impl ValueExt for Value {
    fn str_or_empty(&self) -> &str {
        self.as_str().unwrap_or_default()
    }

    fn array_or_empty(&self) -> &[Value] {
        self.as_array().map_or(&[], Vec::as_slice)
    }

    fn str_field(&self, name: &str) -> &str {
        self.get(name).map_or("", Value::str_or_empty)
    }

    fn array_field(&self, name: &str) -> &[Value] {
        self.get(name).map_or(&[], Value::array_or_empty)
    }

    fn str_at(&self, pointer: &str) -> &str {
        self.pointer(pointer).map_or("", Value::str_or_empty)
    }

    fn array_at(&self, pointer: &str) -> &[Value] {
        self.pointer(pointer).map_or(&[], Value::array_or_empty)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::ValueExt;

    #[test]
    fn absent_and_mistyped_fields_are_empty() {
        let pod = json!({"kind": "Pod", "spec": {"nodeName": "a", "containers": [1], "volumes": null}});
        assert_eq!(pod.str_field("kind"), "Pod");
        assert_eq!(pod.str_at("/spec/nodeName"), "a");
        assert_eq!(pod.array_at("/spec/containers"), [json!(1)]);
        assert_eq!(pod.str_field("spec"), "");
        assert_eq!(pod.str_at("/status/phase"), "");
        assert!(pod["spec"].array_field("volumes").is_empty());
    }
}
