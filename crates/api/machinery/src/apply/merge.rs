//! Merges an apply configuration into the live object, and prunes the fields that its manager no longer sets.

use std::collections::BTreeMap;

use serde_json::{Map, Value};
use small_code::CollectBTree;

use super::set::{Element, FieldSet};
use super::typed::{Shape, child, element_of, elements, is_empty, shape};
use crate::schema::View;

/// The live object with everything that the applied one states.
pub(super) fn merge(live: &Value, applied: &Value, schema: Option<View<'_>>) -> Value {
    if applied.is_null() {
        // Nothing is stated about what is inside, only that the rest is none.
        return if is_empty(live) || matches!(shape(schema, live), Shape::Leaf) {
            Value::Null
        } else {
            live.clone()
        };
    }
    match (shape(schema, applied), live, applied) {
        (Shape::Fields, Value::Object(live), Value::Object(applied)) => {
            Value::Object(merge_fields(live, applied, schema))
        }
        (Shape::Items, Value::Array(_), Value::Array(_)) => {
            let lists = schema.and_then(|view| Some((elements(live, view)?, elements(applied, view)?, view)));
            match lists {
                Some((live, applied, view)) => Value::Array(merge_items(&live, &applied, view.items())),
                None => applied.clone(),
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
            Some((_, live)) => (name.clone(), merge(live, value, child(schema, name).0)),
            None => copy((name, value)),
        });
    }
    merged.extend(live.map(copy));
    merged.into_iter().collect_btree()
}

type Items<'a> = [(Element<'a>, &'a Value)];

/// Items of the applied list in its order; what only the live list has stays where it was between them.
fn merge_items(live: &Items<'_>, applied: &Items<'_>, schema: Option<View<'_>>) -> Vec<Value> {
    // An item that the live list has twice is replaced and not merged.
    let mut known: BTreeMap<&Element<'_>, Option<&Value>> = BTreeMap::new();
    for (element, item) in live {
        known.entry(element).and_modify(|item| *item = None).or_insert(Some(item));
    }
    let stated: BTreeMap<&Element<'_>, usize> =
        applied.iter().enumerate().map(|(at, (element, _))| (element, at)).collect_btree();
    let mut merged = Vec::with_capacity(live.len() + applied.len());
    let mut next = 0;
    let take = |at: usize| {
        let (element, item) = &applied[at];
        match known.get(element) {
            Some(Some(live)) => merge(live, item, schema),
            _ => (*item).clone(),
        }
    };
    for (element, item) in live {
        match stated.get(element) {
            None => merged.push((*item).clone()),
            // All that is stated up to here; an item that was moved forward has been taken already.
            Some(at) => {
                while next <= *at {
                    merged.push(take(next));
                    next += 1;
                }
            }
        }
    }
    merged.extend((next..applied.len()).map(take));
    merged
}

/// Removes the fields of the manager's last apply that no manager owns any more. `owned` includes the new apply.
pub(super) fn prune(value: &mut Value, last: &FieldSet<'_>, owned: &FieldSet<'_>, schema: Option<View<'_>>) {
    Pruner::default().walk(value, last, Some(owned), schema);
}

/// The state that pruning passes from a field to its children.
#[derive(Clone, Copy, Default)]
struct Pruner {
    /// The field or an ancestor was in the last apply.
    covered: bool,
    /// The field or an ancestor has lost its last manager.
    dropped: bool,
}

impl Pruner {
    fn walk(
        self,
        value: &mut Value,
        last: &FieldSet<'_>,
        owned: Option<&FieldSet<'_>>,
        schema: Option<View<'_>>,
    ) {
        match (shape(schema, value), value, schema) {
            (Shape::Fields, Value::Object(fields), _) => {
                let mut last = last.fields_in_order();
                let mut owned = owned.map(FieldSet::fields_in_order);
                fields.retain(|name, value| {
                    let Some(last) = last(name) else { return true };
                    let (inner, named) = child(schema, name);
                    self.keeps(value, last, owned.as_mut().and_then(|owned| owned(name)), named, inner)
                });
            }
            (Shape::Items, Value::Array(items), Some(view)) => {
                items.retain_mut(|item| {
                    let inner = view.items();
                    let place = element_of(item, view).ok().and_then(|element| {
                        Some((last.get(&element)?, owned.and_then(|owned| owned.get(&element))))
                    });
                    place.is_none_or(|(last, owned)| self.keeps(item, last, owned, false, inner))
                });
            }
            _ => {}
        }
    }

    /// Prunes a field's children and returns whether it stays. A struct field is owned through its children.
    fn keeps(
        self,
        value: &mut Value,
        last: &FieldSet<'_>,
        owned: Option<&FieldSet<'_>>,
        named: bool,
        schema: Option<View<'_>>,
    ) -> bool {
        let within = |set: &FieldSet<'_>| set.member || (named && !set.is_empty());
        let was_stated = within(last);
        let covered = self.covered || was_stated;
        let dropped = self.dropped || (covered && !owned.is_some_and(within));
        if dropped && was_stated {
            return false;
        }
        let had_some = !is_empty(value);
        Pruner { covered, dropped }.walk(value, last, owned, schema);
        // A field that pruning emptied is removed too.
        !(had_some && is_empty(value))
    }
}
