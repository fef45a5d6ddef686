//! Correlates the items of a list with their old values, for validation ratcheting. Only `map` lists are correlatable.

use std::collections::BTreeMap;

use serde_json::Value;
use small_code::CollectBTree;

/// Above this many comparisons, lookups use an index.
const MAX_UNINDEXED_COMPARISONS: usize = 256;

/// The part of a schema that says where its `map` lists are.
pub trait MapLists {
    /// The schema of a property or of a map's entry.
    fn field(&self, name: &str) -> Option<&Self>;
    /// The schema of a list's items.
    fn item(&self) -> Option<&Self>;
    /// The keys of a `map` list; empty for any other value.
    fn map_keys(&self) -> &[Box<str>];
}

/// Whether two values are equal apart from the order of their `map` lists, like upstream's `CachedDeepEqual`.
pub fn is_unchanged<S: MapLists>(schema: Option<&S>, new: &Value, old: Option<&Value>) -> bool {
    match (schema, new, old) {
        (Some(schema), Value::Object(fields), Some(Value::Object(old_fields))) => {
            fields.len() == old_fields.len()
                && fields
                    .iter()
                    .all(|(name, value)| is_unchanged(schema.field(name), value, old_fields.get(name)))
        }
        (Some(schema), Value::Array(items), Some(Value::Array(old_items))) if items != old_items => {
            let by_key = OldItems::new(schema.map_keys(), old, items.len());
            items.len() == old_items.len()
                && items.iter().all(|item| is_unchanged(schema.item(), item, by_key.old_value_of(item)))
        }
        _ => old == Some(new),
    }
}

/// The items of the old list, by their map keys.
pub struct OldItems<'a> {
    keys: Vec<&'a str>,
    items: &'a [Value],
    index: Option<BTreeMap<String, &'a Value>>,
}

impl<'a> OldItems<'a> {
    /// Indexes `old` for `times` lookups. Without keys no item is correlated.
    pub fn new<K: AsRef<str>>(keys: &'a [K], old: Option<&'a Value>, times: usize) -> OldItems<'a> {
        let items: &[Value] = match old {
            Some(Value::Array(items)) if !keys.is_empty() => items,
            _ => &[],
        };
        let mut old_items = OldItems { keys: keys.iter().map(AsRef::as_ref).collect(), items, index: None };

        if items.len().saturating_mul(times) > MAX_UNINDEXED_COMPARISONS {
            // Among items with equal keys the first wins, as without an index.
            let keyed = items.iter().rev().map(|item| (old_items.index_key(item), item));
            old_items.index = Some(keyed.collect_btree());
        }
        old_items
    }

    fn index_key(&self, item: &Value) -> String {
        let values = self.keys.iter().map(|key| item.get(key).map(Value::to_string).unwrap_or_default());
        values.collect::<Vec<String>>().join("\n")
    }

    /// The old value of an item.
    pub fn old_value_of(&self, item: &Value) -> Option<&'a Value> {
        if self.items.is_empty() {
            return None;
        }

        match &self.index {
            Some(index) => index.get(&self.index_key(item)).copied(),
            None => {
                let same = |before: &&Value| self.keys.iter().all(|key| before.get(key) == item.get(key));
                self.items.iter().find(same)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn with_and_without_an_index() {
        let keys = ["a".to_owned(), "b".to_owned()];
        let old = json!([{"a": 1, "v": 1}, {"a": 1, "b": "x", "v": 2}, {"a": 1, "b": "x", "v": 3}, null]);
        for times in [1, 1000] {
            let earlier = OldItems::new(&keys, Some(&old), times);
            let found = |item: Value| earlier.old_value_of(&item).map(|old| old["v"].clone());
            assert_eq!(found(json!({"a": 1, "b": "x"})), Some(json!(2)), "{times}");
            assert_eq!(found(json!({"a": 1, "c": 1})), Some(json!(1)), "{times}");
            assert_eq!(found(json!({"a": "1"})), None, "{times}");
        }
        assert_eq!(OldItems::new::<&str>(&[], Some(&old), 1).old_value_of(&json!({"a": 1})), None);
        assert_eq!(OldItems::new(&keys, None, 1).old_value_of(&json!({"a": 1})), None);
    }
}
