//! The fields that differ between two states of an object.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};
use small_code::CollectBTree;

/// Stands for a confidential value.
pub const HIDDEN: &str = "(hidden)";
/// Changes with every `kubectl apply`, and repeats the whole object.
const LAST_APPLIED: &str = r#"metadata.annotations["kubectl.kubernetes.io/last-applied-configuration"]"#;
/// The annotations are the status of a local-path volume, on its PVC, its Node and its Namespace.
const IGNORED: [&str; 7] = [
    "status",
    "metadata.managedFields",
    "metadata.generation",
    "metadata.resourceVersion",
    r#"metadata.annotations["volume.skiff.dev/status"]"#,
    r#"metadata.annotations["local-path.skiff.dev/usage"]"#,
    r#"metadata.annotations["local-path.skiff.dev/deleted"]"#,
];

/// What changes below a longer path is one change. Each field repeats the path above it, and a key may be of any length.
pub const MAX_PATH_BYTES: usize = 512;

/// A field that was added, changed or removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldChange {
    /// Such as `spec.containers[name=web].image`.
    pub path: String,
    /// `None` if the field was added.
    pub before: Option<Value>,
    /// `None` if the field was removed.
    pub after: Option<Value>,
    /// Whether the values are replaced by a placeholder.
    pub is_hidden: bool,
}

/// The changes outside the status. With `hide`, they have no values but those of the metadata without annotations.
pub fn changes(before: &Value, after: &Value, hide: bool) -> Vec<FieldChange> {
    let mut differ = Differ { hide, found: Vec::new() };
    differ.compare("", Some(before), Some(after));
    if differ.found.len() > 1 {
        differ.found.retain(|change| change.path != LAST_APPLIED);
    }
    differ.found
}

/// An object without its confidential values.
pub fn redact(object: &Value) -> Value {
    let mut object = object.clone();
    for (key, value) in object.as_object_mut().into_iter().flatten() {
        match key.as_str() {
            "apiVersion" | "kind" => {}
            "metadata" => {
                if let Some(metadata) = value.as_object_mut() {
                    metadata.remove("managedFields");
                }
                // `kubectl apply` keeps a copy of the whole object in an annotation.
                if let Some(annotations) = value.get_mut("annotations") {
                    hide_values(annotations);
                }
            }
            _ => hide_values(value),
        }
    }
    object
}

fn hide_values(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for field in fields.values_mut() {
                hide_values(field);
            }
        }
        other => *other = HIDDEN.into(),
    }
}

struct Differ {
    hide: bool,
    found: Vec<FieldChange>,
}

impl Differ {
    fn compare(&mut self, path: &str, before: Option<&Value>, after: Option<&Value>) {
        if before == after || IGNORED.contains(&path) {
            return;
        }

        let none = Map::new();
        match (before, after) {
            _ if path.len() > MAX_PATH_BYTES => self.report(path, before, after),
            (Some(Value::Object(old)), Some(Value::Object(new))) => self.compare_fields(path, old, new),
            (Some(Value::Object(old)), None) if !old.is_empty() => self.compare_fields(path, old, &none),
            (None, Some(Value::Object(new))) if !new.is_empty() => self.compare_fields(path, &none, new),
            (Some(Value::Array(old)), Some(Value::Array(new))) => self.compare_items(path, old, new),
            _ => self.report(path, before, after),
        }
    }

    fn report(&mut self, path: &str, before: Option<&Value>, after: Option<&Value>) {
        let is_public = path.starts_with("metadata.") && !path.starts_with("metadata.annotations");
        let is_hidden = self.hide && !is_public;
        let shown = |value: &Value| if is_hidden { HIDDEN.into() } else { value.clone() };
        self.found.push(FieldChange {
            path: path.to_owned(),
            before: before.map(shown),
            after: after.map(shown),
            is_hidden,
        });
    }

    fn compare_fields(&mut self, path: &str, old: &Map<String, Value>, new: &Map<String, Value>) {
        for key in old.keys().chain(new.keys()).collect_btree::<BTreeSet<_>>() {
            let is_word = !key.is_empty()
                && key.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter));
            let path = match (is_word, path) {
                (true, "") => key.clone(),
                (true, _) => format!("{path}.{key}"),
                (false, _) => format!("{path}[{}]", Value::from(key.as_str())),
            };
            self.compare(&path, old.get(key), new.get(key));
        }
    }

    /// Items are matched by name if they have unique ones and kept their order, and else by position.
    fn compare_items(&mut self, path: &str, old: &[Value], new: &[Value]) {
        if !self.hide
            && let Some(old_names) = unique_names(old, "name")
            && let Some(new_names) = unique_names(new, "name")
            && keeps_order(&old_names, &new_names)
        {
            let old_positions = positions(&old_names);
            let new_positions = positions(&new_names);
            let added = new_names.iter().filter(|name| !old_positions.contains_key(*name));
            for name in old_names.iter().chain(added) {
                let before = old_positions.get(name).map(|index| &old[*index]);
                let after = new_positions.get(name).map(|index| &new[*index]);
                self.compare_item(&format!("{path}[name={name}]"), before, after);
            }
        } else if old.len() != new.len() && !old.iter().chain(new).any(Value::is_object) {
            self.report(path, Some(&old.into()), Some(&new.into()));
        } else {
            for index in 0..old.len().max(new.len()) {
                self.compare_item(&format!("{path}[{index}]"), old.get(index), new.get(index));
            }
        }
    }

    /// An item that comes or goes is one change.
    fn compare_item(&mut self, path: &str, before: Option<&Value>, after: Option<&Value>) {
        if before.is_some() && after.is_some() {
            self.compare(path, before, after)
        } else {
            self.report(path, before, after)
        }
    }
}

/// The values of a field in a list's items, if each has one of its own.
pub fn unique_names<'a>(items: &'a [Value], field: &str) -> Option<Vec<&'a str>> {
    let names: Vec<&str> = items.iter().map(|item| item[field].as_str()).collect::<Option<_>>()?;
    (names.iter().collect_btree::<BTreeSet<_>>().len() == names.len()).then_some(names)
}

/// The position of each name, so that long lists are not compared in quadratic time.
pub fn positions<'a>(names: &[&'a str]) -> BTreeMap<&'a str, usize> {
    names.iter().copied().zip(0..).collect_btree()
}

/// Whether the names that both lists have are in the same order.
pub fn keeps_order(old: &[&str], new: &[&str]) -> bool {
    let new_positions = positions(new);
    old.iter().filter_map(|name| new_positions.get(name)).is_sorted()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn listed(before: &Value, after: &Value, hide: bool) -> Vec<String> {
        let line = |change: FieldChange| format!("{} {}", change.path, json!([change.before, change.after]));
        changes(before, after, hide).into_iter().map(line).collect()
    }

    #[test]
    fn fields_are_named_as_users_know_them() {
        let before = json!({"metadata": {"generation": 1}, "status": {"a": 1}, "spec": {
            "args": ["a"], "containers": [{"name": "x"}, {"name": "web", "image": "1"}], "env": [{"name": "a"}, {"name": "b"}]}});
        let after = json!({"metadata": {"generation": 2, "labels": {"a.b/c": "d"}}, "status": {"a": 2}, "spec": {
            "args": ["b", "a"], "containers": [{"name": "web", "image": "2"}], "env": [{"name": "b"}, {"name": "a"}]}});
        let expected = [
            r#"metadata.labels["a.b/c"] [null,"d"]"#,
            r#"spec.args [["a"],["b","a"]]"#,
            r#"spec.containers[name=x] [{"name":"x"},null]"#,
            r#"spec.containers[name=web].image ["1","2"]"#,
            r#"spec.env[0].name ["a","b"]"#,
            r#"spec.env[1].name ["b","a"]"#,
        ];
        assert_eq!(listed(&before, &after, false), expected);
    }

    #[test]
    fn the_status_of_a_volume_is_no_change() {
        let annotations =
            json!({pod_rules::volume_status::STATUS: "{}", pod_rules::volume_usage::USAGE: "{}"});
        assert_eq!(changes(&json!({}), &json!({"metadata": {"annotations": annotations}}), false), []);
    }

    #[test]
    fn a_long_key_is_not_repeated_for_each_field_below_it() {
        let state = |value: u8| {
            let fields = Map::from_iter((0..1000).map(|key| (key.to_string(), value.into())));
            json!({"k".repeat(10_000): fields})
        };
        assert_eq!(changes(&state(1), &state(2), false).len(), 1);
    }

    #[test]
    fn confidential_values_appear_nowhere() {
        let secret = |value: &str| json!({"metadata": {"annotations": {"copy": value}}, "data": {"key": value}, "list": [{"name": value}]});
        let before = secret("hunter2");
        let after = secret("hunter3");
        let shown = listed(&before, &after, true);
        assert_eq!(shown[0], r#"data.key ["(hidden)","(hidden)"]"#);
        assert!(shown.len() == 3 && !format!("{shown:?} {}", redact(&after)).contains("hunter"));
    }
}
