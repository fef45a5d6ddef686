//! Merges an apply configuration into the live object, and prunes the fields that its manager no longer sets.

use std::collections::BTreeMap;

use serde_json::{Map, Value};
use small_code::CollectBTree;

use super::set::{FieldSet, PathElement};
use super::typed::{Granularity, element_of, field_schema, granularity_of, is_empty, keyed_items};
use crate::schema::View;

/// The live object with all fields of the apply configuration set.
pub(super) fn merge(live: &Value, applied: &Value, schema: Option<View<'_>>) -> Value {
    if applied.is_null() {
        // A null clears only an atomic or empty value. The children of any other are left to pruning.
        let clears = is_empty(live) || matches!(granularity_of(schema, live), Granularity::Leaf);
        return if clears { Value::Null } else { live.clone() };
    }

    match (granularity_of(schema, applied), live, applied) {
        (Granularity::Fields, Value::Object(live), Value::Object(applied)) => {
            Value::Object(merge_fields(live, applied, schema))
        }
        (Granularity::Items, Value::Array(_), Value::Array(_)) => {
            if let Some(list) = schema
                && let Some(live_items) = keyed_items(live, list)
                && let Some(applied_items) = keyed_items(applied, list)
            {
                Value::Array(merge_items(&live_items, &applied_items, list.items()))
            } else {
                applied.clone()
            }
        }
        _ => applied.clone(),
    }
}

/// Walks both objects in the order of their names.
fn merge_fields(
    live: &Map<String, Value>,
    applied: &Map<String, Value>,
    schema: Option<View<'_>>,
) -> Map<String, Value> {
    let copy = |(name, value): (&String, &Value)| (name.clone(), value.clone());
    let mut merged = Vec::with_capacity(live.len().max(applied.len()));
    let mut live = live.iter().peekable();

    for (name, value) in applied {
        while let Some(kept) = live.next_if(|(other, _)| *other < name) {
            merged.push(copy(kept));
        }
        merged.push(match live.next_if(|(other, _)| *other == name) {
            Some((_, live)) => (name.clone(), merge(live, value, field_schema(schema, name).schema)),
            None => copy((name, value)),
        });
    }

    merged.extend(live.map(copy));
    merged.into_iter().collect_btree()
}

type Items<'a> = [(PathElement<'a>, &'a Value)];

/// Applied items take the order of the configuration. Items that only the live list has keep their positions between them.
fn merge_items(live: &Items<'_>, applied: &Items<'_>, schema: Option<View<'_>>) -> Vec<Value> {
    // An item that the live list has twice is replaced and not merged.
    let mut live_items: BTreeMap<&PathElement<'_>, Option<&Value>> = BTreeMap::new();
    for (element, item) in live {
        live_items.entry(element).and_modify(|item| *item = None).or_insert(Some(item));
    }
    let applied_positions: BTreeMap<&PathElement<'_>, usize> =
        applied.iter().enumerate().map(|(at, (element, _))| (element, at)).collect_btree();

    let mut merged = Vec::with_capacity(live.len() + applied.len());
    let mut next = 0;
    let merged_item_at = |at: usize| {
        let (element, item) = &applied[at];
        match live_items.get(element) {
            Some(Some(live)) => merge(live, item, schema),
            _ => (*item).clone(),
        }
    };

    for (element, item) in live {
        match applied_positions.get(element) {
            None => merged.push((*item).clone()),
            // Emits the applied items up to this one, unless it moved forward and was emitted already.
            Some(at) => {
                while next <= *at {
                    merged.push(merged_item_at(next));
                    next += 1;
                }
            }
        }
    }

    merged.extend((next..applied.len()).map(merged_item_at));
    merged
}

/// Removes the fields of the manager's last apply that no manager owns any more. `owned` includes the new apply.
pub(super) fn prune(value: &mut Value, last: &FieldSet<'_>, owned: &FieldSet<'_>, schema: Option<View<'_>>) {
    Pruner::default().prune_children(value, last, Some(owned), schema);
}

/// The state that pruning passes from a field to its children.
#[derive(Clone, Copy, Default)]
struct Pruner {
    /// The field or an ancestor was in the last apply.
    in_last_apply: bool,
    /// The field or an ancestor has lost its last manager.
    is_unowned: bool,
}

impl Pruner {
    fn prune_children(
        self,
        value: &mut Value,
        last: &FieldSet<'_>,
        owned: Option<&FieldSet<'_>>,
        schema: Option<View<'_>>,
    ) {
        match (granularity_of(schema, value), value, schema) {
            (Granularity::Fields, Value::Object(fields), _) => {
                let mut find_last = last.fields_in_order();
                let mut find_owned = owned.map(FieldSet::fields_in_order);
                fields.retain(|name, value| {
                    let Some(last) = find_last(name) else { return true };
                    let owned = find_owned.as_mut().and_then(|find| find(name));
                    let field = field_schema(schema, name);
                    self.prune_field(value, last, owned, field.is_struct_field, field.schema)
                });
            }
            (Granularity::Items, Value::Array(items), Some(view)) => {
                items.retain_mut(|item| {
                    let Ok(element) = element_of(item, view) else { return true };
                    let Some(last) = last.get(&element) else { return true };
                    let owned = owned.and_then(|owned| owned.get(&element));
                    self.prune_field(item, last, owned, false, view.items())
                });
            }
            _ => {}
        }
    }

    /// Prunes a field's children and returns whether it stays. A struct field is owned through its children.
    fn prune_field(
        self,
        value: &mut Value,
        last: &FieldSet<'_>,
        owned: Option<&FieldSet<'_>>,
        is_struct_field: bool,
        schema: Option<View<'_>>,
    ) -> bool {
        let has_field = |set: &FieldSet<'_>| set.is_member || (is_struct_field && !set.is_empty());
        let was_applied = has_field(last);
        let in_last_apply = self.in_last_apply || was_applied;
        let is_unowned = self.is_unowned || (in_last_apply && !owned.is_some_and(has_field));
        if is_unowned && was_applied {
            return false;
        }

        let had_children = !is_empty(value);
        Pruner { in_last_apply, is_unowned }.prune_children(value, last, owned, schema);
        // A field that pruning emptied is removed too.
        !(had_children && is_empty(value))
    }
}
