//! Carries a user's change over to an object that others have changed since: a three-way merge.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use small_code::CollectBTree;
use why::history::FieldChange;

/// Longer lists without names are not merged, since finding a moved item takes quadratic time.
const MAX_UNNAMED_ITEMS: usize = 100;

/// The positions in an array of states: before the user's change, after it, and now.
const OLD: usize = 0;
const NEW: usize = 1;
const CURRENT: usize = 2;

/// Whose value a field gets if both have changed it.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
pub enum Side {
    Mine,
    Theirs,
}

#[derive(Debug, thiserror::Error)]
#[error("somebody else has changed the same fields")]
pub struct Conflicts {
    /// The fields that both have changed, each from their value to the user's.
    pub fields: Vec<FieldChange>,
    /// A hash of those fields and their values, also the hidden ones.
    pub fingerprint: String,
}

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

    // Empty labels or lists are stored as absent ones. Of anything else that one side has removed, such as a probe, a merge
    // would leave only the fields that the other has changed.
    let is_removed = old.is_some() && (new.is_none() || current.is_none());
    let is_mergeable = |state: &&Value| if is_removed { is_string_map(state) } else { state.is_object() };
    if states.iter().flatten().all(is_mergeable) {
        let fields = merge_fields(states, winner);
        // An empty selector selects everything, unlike an absent one.
        return if is_removed && fields.is_empty() { None } else { Some(fields.into()) };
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

fn is_string_map(value: &Value) -> bool {
    value.as_object().is_some_and(|fields| fields.values().all(Value::is_string))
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

/// The position of each item by its name. `None` unless all have one of their own.
fn positions(items: &[Value]) -> Option<BTreeMap<&str, usize>> {
    let named =
        items.iter().enumerate().filter_map(|(position, item)| Some((item["name"].as_str()?, position)));
    let positions: BTreeMap<&str, usize> = named.collect_btree();
    (positions.len() == items.len()).then_some(positions)
}

/// Merges or decides each item that both have changed, and leaves the rest to the merge of `skiff history`.
fn merge_by_name(lists: [&[Value]; 3], winner: Side) -> Option<Vec<Value>> {
    let positions = match lists.map(positions) {
        [Some(old), Some(new), Some(current)] => [old, new, current],
        _ => Default::default(),
    };
    let mut slots = lists.map(|list| Vec::from_iter(list.iter().cloned().map(Some)));
    let loser = if winner == Side::Mine { CURRENT } else { NEW };

    let names: BTreeSet<&str> = positions.iter().flat_map(BTreeMap::keys).copied().collect_btree();
    for name in names {
        let found = positions.each_ref().map(|positions| positions.get(name).copied());
        let [old, new, current] = [OLD, NEW, CURRENT].map(|list| found[list].map(|at| &lists[list][at]));
        let mut set = |list: usize, item: Option<Value>| {
            if let Some(at) = found[list] {
                slots[list][at] = item;
            }
        };

        if let (Some(old), Some(new), Some(current)) = (old, new, current) {
            let item = merge(old, new, current, winner);
            for list in [OLD, NEW, CURRENT] {
                set(list, Some(item.clone()));
            }
        } else if old != new && old != current && new != current {
            // Both have added it, or one has removed it. What the winner has then counts as an addition.
            set(OLD, None);
            set(loser, None);
        }
    }
    let [old, new, current] = slots.map(|slots| Value::from_iter(slots.into_iter().flatten()));

    // Making a change is undoing its opposite.
    match why::history::undo(&new, &old, &current).ok()? {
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
    fn an_item_that_one_has_removed_or_both_have_added_is_a_conflict_of_its_own() {
        let env = |variables: &[(&str, u8)]| {
            Value::from_iter(variables.iter().map(|(name, value)| json!({"name": name, "value": value})))
        };
        let [mine, theirs] = results(
            env(&[("a", 1), ("b", 1), ("c", 1), ("d", 1)]),
            env(&[("a", 2), ("b", 1), ("c", 2), ("e", 2)]),
            env(&[("b", 3), ("c", 1), ("d", 3), ("e", 3)]),
        );

        assert_eq!(mine, env(&[("a", 2), ("b", 3), ("c", 2), ("e", 2)]));
        assert_eq!(theirs, env(&[("b", 3), ("c", 2), ("d", 3), ("e", 3)]));
    }

    #[test]
    fn a_removed_probe_comes_back_whole_but_labels_do_not() {
        let probe = |seconds: u8| json!({"tcpSocket": {"port": 80}, "periodSeconds": seconds});
        let [mine, theirs] = results(
            json!({"probe": probe(1), "labels": {"a": "1"}}),
            json!({"probe": probe(2), "labels": {"a": "1", "b": "1"}}),
            json!({}),
        );

        assert_eq!(mine, json!({"probe": probe(2), "labels": {"b": "1"}}));
        assert_eq!(theirs, json!({"labels": {"b": "1"}}));
    }

    #[test]
    fn a_selector_that_both_have_emptied_stays() {
        let peer = |labels: Value| json!({"namespaceSelector": {"matchLabels": labels}});
        let merged =
            results(peer(json!({"a": "1", "b": "1"})), peer(json!({"a": "1"})), peer(json!({"b": "1"})));
        assert_eq!(merged, [peer(json!({})), peer(json!({}))]);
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
