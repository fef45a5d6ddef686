//! The field set of an object, and the difference between two objects.
//!
//! The schema decides the granularity: maps and structs are owned by field unless atomic, and lists by item if they are
//! sets or maps. Without a schema, objects are owned by field and lists as a whole.

use std::borrow::Cow;
use std::sync::LazyLock;

use serde_json::{Map, Value};
use small_code::StableSort;

use super::set::{FieldSet, PathElement, compare_values, sort_and_merge};
use crate::field::go_quote;
use crate::schema::{Kind, ListType, Presence, View};
use crate::value_ext::ValueExt;
use crate::zero_value;

/// The granularity at which a value is owned.
#[derive(Clone, Copy, Debug)]
pub(super) enum Granularity {
    Leaf,
    Fields,
    Items,
}

pub(super) fn granularity_of(schema: Option<View<'_>>, value: &Value) -> Granularity {
    let Some(view) = schema else {
        return if value.is_object() { Granularity::Fields } else { Granularity::Leaf };
    };
    match (view.kind(), value) {
        (Kind::Object(_) | Kind::Map(_), Value::Object(_)) if !view.map_atomic() => Granularity::Fields,
        (Kind::Any, Value::Object(_)) if view.preserve_unknown() => Granularity::Fields,
        (Kind::Array(_), Value::Array(_)) if view.list_type() != ListType::Atomic => Granularity::Items,
        _ => Granularity::Leaf,
    }
}

pub(super) struct FieldSchema<'s> {
    pub schema: Option<View<'s>>,
    /// Whether it is a declared field of a struct, and not an entry of a map.
    pub is_struct_field: bool,
}

pub(super) fn field_schema<'s>(schema: Option<View<'s>>, name: &str) -> FieldSchema<'s> {
    let field = schema.and_then(|view| view.field(name));
    let is_struct_field =
        field.is_some() && schema.is_some_and(|view| matches!(view.kind(), Kind::Object(_)));
    FieldSchema { schema: field, is_struct_field }
}

pub(super) fn collect_atomic_paths(
    value: &Value,
    schema: View<'_>,
    path: &mut String,
    found: &mut Vec<String>,
) {
    let parent_len = path.len();
    let is_atomic = match (schema.kind(), value) {
        (Kind::Object(_) | Kind::Map(_), Value::Object(_)) => schema.map_atomic(),
        (Kind::Array(_), Value::Array(_)) => schema.list_type() == ListType::Atomic,
        _ => false,
    };
    if is_atomic {
        found.push(path.clone());
    }

    match (schema.kind(), value) {
        (Kind::Object(_), Value::Object(fields)) => {
            for (name, value) in fields {
                if let Some(inner) = schema.field(name) {
                    path.push('.');
                    path.push_str(name);
                    collect_atomic_paths(value, inner, path, found);
                    path.truncate(parent_len);
                }
            }
        }
        (Kind::Array(_), Value::Array(items)) => {
            for (index, item) in items.iter().enumerate() {
                if let Some(inner) = schema.items() {
                    path.push_str(&format!("[{index}]"));
                    collect_atomic_paths(item, inner, path, found);
                    path.truncate(parent_len);
                }
            }
        }
        _ => {}
    }
}

/// Why an item of a `set` or `map` list has no path element, with upstream's message.
#[derive(Debug, thiserror::Error)]
pub(super) enum ListItemError {
    #[error("associative list without keys has an element that's a map type")]
    ObjectInSet,
    #[error("not supported: associative list with lists as elements")]
    ListInSet,
    #[error("associative list without keys has an element that's an explicit null")]
    NullInSet,
    #[error("associative list with keys may not have a null element")]
    NullInMap,
    #[error("associative list with keys may not have non-map elements")]
    NonObjectInMap,
    #[error(
        "associative list with keys has an element that omits all key fields [{quoted_keys}] (and doesn't have default values for any key fields)"
    )]
    MissingKeys { quoted_keys: String },
}

/// The path element of a list item.
pub(super) fn element_of<'a>(item: &'a Value, list: View<'a>) -> Result<PathElement<'a>, ListItemError> {
    if list.list_type() == ListType::Set {
        return match item {
            Value::Object(_) => Err(ListItemError::ObjectInSet),
            Value::Array(_) => Err(ListItemError::ListInSet),
            Value::Null => Err(ListItemError::NullInSet),
            scalar => Ok(PathElement::Value(Cow::Borrowed(scalar))),
        };
    }

    let fields = match item {
        Value::Object(fields) => fields,
        Value::Null => return Err(ListItemError::NullInMap),
        _ => return Err(ListItemError::NonObjectInMap),
    };

    let items = list.items();
    let mut key = Vec::with_capacity(list.map_keys().len());
    for name in list.map_keys() {
        // One of several keys may be left out: that is a key of its own.
        if let Some(value) = fields.get(name).or_else(|| default_key(items?, name)) {
            key.push((Cow::Borrowed(name.as_str()), Cow::Borrowed(value)));
        }
    }
    if key.is_empty() {
        let names: Vec<String> = list.map_keys().iter().map(|name| go_quote(name)).collect();
        return Err(ListItemError::MissingKeys { quoted_keys: names.join(" ") });
    }

    key.stable_sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(PathElement::Key(key))
}

/// The value of a key field that a list item omits.
fn default_key<'a>(item: View<'a>, name: &str) -> Option<&'a Value> {
    let field = item.field(name)?;
    if let Some(default) = field.default() {
        return Some(default);
    }

    // A key that Go always writes defaults to its zero value, and validation then reports it as missing.
    if let Some(zero) = implicit_zero_value(Some(item), Some(field), name)
        && (zero.is_string() || zero.is_number())
    {
        return Some(zero);
    }

    // The only field of a LocalObjectReference has `omitempty`, and the empty string as its default.
    let is_reference = item.fields().len() == 1 && field.presence() == Presence::OmitEmpty;
    is_reference.then_some(&NO_TEXT)
}

type KeyedItem<'a> = (PathElement<'a>, &'a Value);

/// The items of a list with their path elements, in list order; `None` if an item has none.
pub(super) fn keyed_items<'a>(list: &'a Value, schema: View<'a>) -> Option<Vec<KeyedItem<'a>>> {
    let items = list.array_or_empty();
    items.iter().map(|item| element_of(item, schema).ok().map(|element| (element, item))).collect()
}

/// The fields that an apply configuration sets.
pub(super) fn applied_field_set<'a>(value: &'a Value, schema: Option<View<'a>>) -> FieldSet<'a> {
    let mut set = FieldSet::default();
    match (granularity_of(schema, value), value, schema) {
        (Granularity::Fields, Value::Object(fields), _) => {
            for (name, value) in fields {
                let FieldSchema { schema: inner, is_struct_field } = field_schema(schema, name);
                let mut below = applied_field_set(value, inner);
                // A struct field is a member only through its children.
                below.is_member |=
                    !is_struct_field || value.is_null() || value.as_object().is_some_and(Map::is_empty);
                set.push(PathElement::Field(Cow::Borrowed(name)), below);
            }
        }
        (Granularity::Items, _, Some(view)) => match keyed_items(value, view) {
            Some(items) => {
                let children = items.into_iter().map(|(element, item)| {
                    let below = applied_field_set(item, view.items());
                    (element, FieldSet { is_member: true, ..below })
                });
                set.children = sort_and_merge(children.collect());
            }
            None => set.is_member = true,
        },
        _ => set.is_member = true,
    }
    set
}

/// The fields added, modified and removed between two objects.
#[derive(Debug, Default)]
pub(super) struct Difference<'a> {
    pub added: FieldSet<'a>,
    pub modified: FieldSet<'a>,
    pub removed: FieldSet<'a>,
}

static NO_FIELDS: LazyLock<Value> = LazyLock::new(|| Value::Object(Map::new()));
static NO_TEXT: Value = Value::String(String::new());
static NO_ITEMS: Value = Value::Array(Vec::new());

/// The difference between two objects; `None` is an empty object.
pub(super) fn difference<'a>(
    before: Option<&'a Value>,
    after: Option<&'a Value>,
    schema: View<'a>,
) -> Difference<'a> {
    Difference::between(before.or(Some(&NO_FIELDS)), after.or(Some(&NO_FIELDS)), Some(schema))
}

impl<'a> Difference<'a> {
    fn between(old: Option<&'a Value>, new: Option<&'a Value>, schema: Option<View<'a>>) -> Difference<'a> {
        let mut difference = Difference::default();
        let before = null_as_empty(old, new, schema);
        let after = null_as_empty(new, old, schema);
        let Some(value) = after.or(before) else { return difference };

        match (granularity_of(schema, value), before, after) {
            (_, Some(before), Some(after)) if before == after => return difference,
            (Granularity::Fields, Some(Value::Object(_)) | None, Some(Value::Object(_)) | None) => {
                difference.compare_fields(
                    before.and_then(Value::as_object),
                    after.and_then(Value::as_object),
                    schema,
                );
            }
            (Granularity::Items, Some(Value::Array(_)) | None, Some(Value::Array(_)) | None) => {
                let items = |list: Option<&'a Value>| match (list, schema) {
                    (Some(list), Some(view)) => keyed_items(list, view),
                    _ => Some(Vec::new()),
                };
                match (items(before), items(after)) {
                    (Some(before), Some(after)) => {
                        difference.compare_items(before, after, schema.and_then(View::items))
                    }
                    _ => return Difference::leaf(before.is_some(), after.is_some()),
                }
            }
            (_, Some(before), Some(after)) if compare_values(before, after).is_eq() => return difference,
            (_, before, after) => return Difference::leaf(before.is_some(), after.is_some()),
        }

        difference.added.is_member = before.is_none();
        difference.removed.is_member = after.is_none();
        difference
    }

    fn leaf(in_before: bool, in_after: bool) -> Difference<'a> {
        let mut difference = Difference::default();
        difference.added.is_member = !in_before;
        difference.removed.is_member = !in_after;
        difference.modified.is_member = in_before && in_after;
        difference
    }

    fn push(&mut self, element: PathElement<'a>, below: Difference<'a>) {
        if !below.added.is_empty() {
            self.added.push(element.clone(), below.added);
        }
        if !below.modified.is_empty() {
            self.modified.push(element.clone(), below.modified);
        }
        self.removed.push(element, below.removed);
    }

    fn compare_fields(
        &mut self,
        before: Option<&'a Map<String, Value>>,
        after: Option<&'a Map<String, Value>>,
        schema: Option<View<'a>>,
    ) {
        let both_exist = before.is_some() && after.is_some();
        let mut left = before.into_iter().flatten().peekable();
        let mut right = after.into_iter().flatten().peekable();
        loop {
            let name = match (left.peek(), right.peek()) {
                (Some((a, _)), Some((b, _))) => (*a).min(*b),
                (Some((name, _)), None) | (None, Some((name, _))) => *name,
                (None, None) => return,
            };
            let mut before = left.next_if(|(known, _)| *known == name).map(|(_, value)| value);
            let mut after = right.next_if(|(known, _)| *known == name).map(|(_, value)| value);

            let inner = field_schema(schema, name).schema;
            if both_exist && (before.is_none() || after.is_none()) {
                // A field that Go always writes is not added when it gains children.
                let zero = implicit_zero_value(schema, inner, name);
                before = before.or(zero);
                after = after.or(zero);
            }

            self.push(PathElement::Field(Cow::Borrowed(name)), Difference::between(before, after, inner));
        }
    }

    fn compare_items(
        &mut self,
        mut before: Vec<KeyedItem<'a>>,
        mut after: Vec<KeyedItem<'a>>,
        schema: Option<View<'a>>,
    ) {
        before.stable_sort_by(|(a, _), (b, _)| a.cmp(b));
        after.stable_sort_by(|(a, _), (b, _)| a.cmp(b));

        let mut left = &before[..];
        let mut right = &after[..];
        loop {
            let element = match (left.first(), right.first()) {
                (Some((a, _)), Some((b, _))) => a.min(b),
                (Some((element, _)), None) | (None, Some((element, _))) => element,
                (None, None) => return,
            };

            let lefts = take_items_with_key(&mut left, element);
            let rights = take_items_with_key(&mut right, element);
            self.push(element.clone(), Difference::between_items(lefts, rights, schema));
        }
    }

    /// Compares the items of two lists that have the same key. A list normally has at most one.
    fn between_items(
        lefts: &[KeyedItem<'a>],
        rights: &[KeyedItem<'a>],
        schema: Option<View<'a>>,
    ) -> Difference<'a> {
        match (lefts, rights) {
            ([] | [_], [] | [_]) => {
                let before = lefts.first().map(|(_, item)| *item);
                let after = rights.first().map(|(_, item)| *item);
                Difference::between(before, after, schema)
            }
            // Items with equal keys count as one atomic value.
            _ if lefts.iter().map(|(_, item)| item).eq(rights.iter().map(|(_, item)| item)) => {
                Difference::default()
            }
            // A single item and its duplicates have no fields in common.
            ([(_, single)], _) => {
                let mut below = Difference::between(Some(*single), None, schema);
                below.added.is_member = true;
                below
            }
            (_, [(_, single)]) => {
                let mut below = Difference::between(None, Some(*single), schema);
                below.removed.is_member = true;
                below
            }
            _ => Difference::leaf(!lefts.is_empty(), !rights.is_empty()),
        }
    }
}

fn take_items_with_key<'l, 'a>(
    sorted: &mut &'l [KeyedItem<'a>],
    key: &PathElement<'a>,
) -> &'l [KeyedItem<'a>] {
    let count = sorted.iter().take_while(|(element, _)| element == key).count();
    let (taken, rest) = sorted.split_at(count);
    *sorted = rest;
    taken
}

/// A null counts as empty when it is compared with a non-empty list or map. Compared with an empty one, it is a change.
fn null_as_empty<'a>(
    value: Option<&'a Value>,
    other: Option<&Value>,
    schema: Option<View<'_>>,
) -> Option<&'a Value> {
    match (value, other) {
        (Some(Value::Null), Some(other)) if !is_empty(other) => match granularity_of(schema, other) {
            Granularity::Fields => Some(&NO_FIELDS),
            Granularity::Items => Some(&NO_ITEMS),
            Granularity::Leaf => value,
        },
        _ => value,
    }
}

pub(super) fn is_empty(value: &Value) -> bool {
    value.as_object().is_some_and(Map::is_empty) || value.as_array().is_some_and(Vec::is_empty)
}

/// The zero value of a field that always exists: one that Go always writes, or a required list.
fn implicit_zero_value<'a>(
    schema: Option<View<'_>>,
    field: Option<View<'_>>,
    name: &str,
) -> Option<&'a Value> {
    static ZEROS: LazyLock<[Value; 6]> =
        LazyLock::new(|| [Value::Null, NO_FIELDS.clone(), "".into(), "0".into(), 0.into(), false.into()]);

    let schema = schema?;
    let field = field?;
    let known = schema.fields().iter().find(|known| known.name == name)?;
    match zero_value::absent_value(field) {
        Some(absent) => ZEROS.iter().find(|zero| **zero == absent),
        None if field.presence() == Presence::OmitEmpty => None,
        None => (known.required && matches!(field.kind(), Kind::Array(_))).then_some(&NO_ITEMS),
    }
}
