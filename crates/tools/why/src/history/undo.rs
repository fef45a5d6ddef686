//! Takes one change back out of an object that has changed again since: a three-way merge.

use std::collections::BTreeSet;

use serde_json::{Map, Value};
use small_code::CollectBTree;

use crate::explanation::diff;

/// The fields that identify the items of a list: `name` in most, `key` in taints and tolerations.
const ITEM_KEYS: [&str; 2] = ["name", "key"];

/// A field of the change has since been given a third value.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} was changed again later; give --revert a revision to overwrite that", quote_path(.path))]
pub struct Conflict {
    /// The field, with a leading dot.
    pub path: String,
}

fn quote_path(path: &str) -> String {
    text!("{}", path.trim_start_matches('.')).line()
}

/// `current` without the change from `before` to `after`.
pub fn undo(before: &Value, after: &Value, current: &Value) -> Result<Value, Conflict> {
    Ok(undo_value("", [Some(before), Some(after), Some(current)])?.unwrap_or_default())
}

/// `states` are a field's values before the change, after it, and now.
fn undo_value(path: &str, states: [Option<&Value>; 3]) -> Result<Option<Value>, Conflict> {
    let [before, after, current] = states;
    if before == after || before == current {
        return Ok(current.cloned());
    }
    if after == current {
        return Ok(before.cloned());
    }

    // An empty map or list is stored as an absent one.
    if states.iter().flatten().all(|state| state.is_object()) {
        let fields = undo_fields(path, states)?;
        return Ok(if fields.is_empty() { None } else { Some(Value::Object(fields)) });
    }
    if states.iter().flatten().all(|state| state.is_array()) {
        let lists = states.map(|state| state.and_then(Value::as_array).map_or(&[][..], Vec::as_slice));
        let items = undo_items(path, lists)?;
        return Ok(if items.is_empty() { None } else { Some(Value::Array(items)) });
    }
    Err(Conflict { path: path.to_owned() })
}

fn undo_fields(path: &str, states: [Option<&Value>; 3]) -> Result<Map<String, Value>, Conflict> {
    let maps = states.into_iter().flatten().filter_map(Value::as_object);
    let keys: BTreeSet<&String> = maps.flat_map(Map::keys).collect_btree();

    let mut fields = Map::new();
    for key in keys {
        let path = format!("{}.{key}", &path[..path.floor_char_boundary(diff::MAX_PATH_BYTES)]);
        if let Some(value) = undo_value(&path, states.map(|state| state?.get(key)))? {
            fields.insert(key.clone(), value);
        }
    }
    Ok(fields)
}

/// Merges lists whose items have names. A removed item returns to its old position, since order matters in `env`.
fn undo_items(path: &str, lists: [&[Value]; 3]) -> Result<Vec<Value>, Conflict> {
    let conflict = || Conflict { path: path.to_owned() };
    let names_by = |key: &'static str| match lists.map(|list| diff::unique_names(list, key)) {
        [Some(before), Some(after), Some(current)] => Some((before, after, current)),
        _ => None,
    };
    let (before, after, current) = ITEM_KEYS.into_iter().find_map(names_by).ok_or_else(conflict)?;
    if !diff::keeps_order(&before, &after) {
        return Err(conflict());
    }

    let positions = [&before, &after, &current].map(|names| diff::positions(names));
    let [_, _, current_positions] = &positions;
    let mut order = Vec::new();
    let mut remaining = current.iter();
    for (position, name) in
        before.iter().enumerate().filter(|(_, name)| !current_positions.contains_key(*name))
    {
        order.extend(remaining.by_ref().take(position.saturating_sub(order.len())));
        order.push(name);
    }
    order.extend(remaining);

    let mut items = Vec::new();
    for (position, name) in order.into_iter().enumerate() {
        let states = [0, 1, 2].map(|state| positions[state].get(name).map(|index| &lists[state][*index]));
        // The name may be confidential, so the path has the position.
        let path = format!("{}[{position}]", &path[..path.floor_char_boundary(diff::MAX_PATH_BYTES)]);

        let [before, after, current] = states;
        // Merging the fields of an item that one side removed would leave a part of it.
        if states.contains(&None) && before != after && before != current && after != current {
            return Err(Conflict { path });
        }
        items.extend(undo_value(&path, states)?);
    }
    Ok(items)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn later_changes_of_other_fields_and_items_stay() {
        let before = json!({"replicas": 1, "env": [{"name": "a"}, {"name": "b", "value": "1"}]});
        let after = json!({"replicas": 1, "env": [{"name": "b", "value": "2"}, {"name": "c"}],
            "labels": {"x": "1"}, "taints": [{"key": "mine"}]});
        let current = json!({"replicas": 5, "env": [{"name": "b", "value": "2"}, {"name": "c"}, {"name": "d"}],
            "labels": {"x": "1", "y": "2"}, "taints": [{"key": "mine"}, {"key": "unreachable"}]});
        let expected = json!({"replicas": 5, "env": [{"name": "a"}, {"name": "b", "value": "1"}, {"name": "d"}],
            "labels": {"y": "2"}, "taints": [{"key": "unreachable"}]});
        assert_eq!(undo(&before, &after, &current), Ok(expected.clone()));
        assert_eq!(undo(&before, &after, &expected), Ok(expected.clone()), "undoing twice changes nothing");
    }

    #[test]
    fn a_field_with_a_third_value_is_a_conflict() {
        for (states, path) in [
            (json!([1, 2, 3]), ".spec"),
            (json!([["a"], ["b"], ["b", "c"]]), ".spec"),
            (json!([[], [{"name": "a"}], [{"name": "a", "value": "1"}]]), ".spec[0]"),
            (
                json!([[{"name": "a"}, {"name": "b"}], [{"name": "b"}, {"name": "a"}], [{"name": "b"}]]),
                ".spec",
            ),
        ] {
            let [before, after, current] = [0, 1, 2].map(|at| json!({"spec": states[at]}));
            assert_eq!(undo(&before, &after, &current), Err(Conflict { path: path.to_owned() }), "{states}");
        }
    }
}
