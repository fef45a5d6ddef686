//! Carries a user's change over to an object that others have changed since: a three-way merge.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use small_code::CollectBTree;
use why::history::FieldChange;

/// Longer lists without names are not merged, since finding a moved item takes quadratic time.
const MAX_UNNAMED_ITEMS: usize = 100;

/// Whose value a field gets if both have changed it.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
pub enum Side {
    Mine,
    Theirs,
}

/// The fields that both have changed, each from their value to the user's.
#[derive(Debug, thiserror::Error)]
#[error("somebody else has changed the same fields")]
pub struct Conflicts(pub Vec<FieldChange>);

/// `current` with the change from `old` to `new`.
pub fn merge(old: &Value, new: &Value, current: &Value, winner: Side) -> Value {
    merge_value([Some(old), Some(new), Some(current)], winner).unwrap_or_default()
}

fn merge_value(states: [Option<&Value>; 3], winner: Side) -> Option<Value> {
    let [old, new, current] = states;
    if old == new || new == current {
        return current.cloned();
    }
    if old == current {
        return new.cloned();
    }

    // An empty map or list is stored as an absent one.
    if states.iter().flatten().all(|state| state.is_object()) {
        let fields = merge_fields(states, winner);
        return if fields.is_empty() { None } else { Some(fields.into()) };
    }
    if states.iter().flatten().all(|state| state.is_array()) {
        let lists = states.map(|state| state.and_then(Value::as_array).map_or(&[][..], Vec::as_slice));
        if let Some(items) = merge_by_name(lists, winner).or_else(|| merge_by_position(lists, winner)) {
            return if items.is_empty() { None } else { Some(items.into()) };
        }
    }

    match winner {
        Side::Mine => new.cloned(),
        Side::Theirs => current.cloned(),
    }
}

fn merge_fields(states: [Option<&Value>; 3], winner: Side) -> Map<String, Value> {
    let maps = states.into_iter().flatten().filter_map(Value::as_object);
    let keys: BTreeSet<&String> = maps.flat_map(Map::keys).collect_btree();

    let mut fields = Map::new();
    for key in keys {
        if let Some(value) = merge_value(states.map(|state| state?.get(key)), winner) {
            fields.insert(key.clone(), value);
        }
    }
    fields
}

/// The position of each item by its name. Empty unless all have one of their own.
fn positions(items: &[Value]) -> BTreeMap<&str, usize> {
    let named =
        items.iter().enumerate().filter_map(|(position, item)| Some((item["name"].as_str()?, position)));
    let positions: BTreeMap<&str, usize> = named.collect_btree();
    if positions.len() == items.len() { positions } else { BTreeMap::new() }
}

/// Merges the items that all three lists have, and leaves additions and removals to the merge of `skiff history`.
fn merge_by_name(lists: [&[Value]; 3], winner: Side) -> Option<Vec<Value>> {
    let [in_old, in_new, in_current] = lists.map(positions);
    let [mut old, mut new, mut current] = lists.map(<[Value]>::to_vec);
    for (name, old_at) in in_old {
        let (Some(&new_at), Some(&current_at)) = (in_new.get(name), in_current.get(name)) else { continue };
        let item = merge(&old[old_at], &new[new_at], &current[current_at], winner);
        old[old_at] = item.clone();
        new[new_at] = item.clone();
        current[current_at] = item;
    }

    // Making a change is undoing its opposite.
    match why::history::undo(&new.into(), &old.into(), &current.into()).ok()? {
        Value::Array(items) => Some(items),
        _ => Some(Vec::new()),
    }
}

/// For objects without names, such as a Service's only port. Neither side may have added, removed or moved one.
fn merge_by_position([old, new, current]: [&[Value]; 3], winner: Side) -> Option<Vec<Value>> {
    let is_in_place = |(position, item): (usize, &Value)| {
        let was = &old[position];
        item.is_object() && item["name"] == was["name"] && (item == was || !old.contains(item))
    };
    let is_aligned = |list: &[Value]| list.len() == old.len() && list.iter().enumerate().all(is_in_place);
    if old.len() > MAX_UNNAMED_ITEMS || !is_aligned(new) || !is_aligned(current) {
        return None;
    }

    (0..old.len()).map(|at| merge_value([old, new, current].map(|list| list.get(at)), winner)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The results with the user's values, and with those of the others.
    fn results(old: Value, new: Value, current: Value) -> [Value; 2] {
        [Side::Mine, Side::Theirs].map(|winner| merge(&old, &new, &current, winner))
    }

    #[test]
    fn different_fields_of_an_unnamed_item_do_not_conflict() {
        let ports = |port: u16, target: u16| json!([{"port": port, "targetPort": target}]);
        assert_eq!(results(ports(80, 80), ports(81, 80), ports(80, 90)), [ports(81, 90), ports(81, 90)]);
    }

    #[test]
    fn a_choice_decides_only_the_field_that_both_have_changed() {
        let variable = |name: &str, value: u8| json!({"name": name, "value": value});
        let [mine, theirs] = results(
            json!({"env": [variable("a", 1)], "replicas": 1}),
            json!({"env": [variable("a", 2)], "replicas": 5}),
            json!({"env": [variable("a", 3), variable("b", 1)], "replicas": 1}),
        );

        assert_eq!(mine, json!({"env": [variable("a", 2), variable("b", 1)], "replicas": 5}));
        assert_eq!(theirs, json!({"env": [variable("a", 3), variable("b", 1)], "replicas": 5}));
    }

    #[test]
    fn unnamed_items_that_have_moved_conflict() {
        let new = json!([{"host": "a", "path": "/"}, {"host": "b"}]);
        let current = json!([{"host": "b"}, {"host": "a"}]);
        assert_eq!(
            results(json!([{"host": "a"}, {"host": "b"}]), new.clone(), current.clone()),
            [new, current]
        );
    }
}
