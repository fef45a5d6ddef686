//! Strategic merge patch: lists are merged by the schema's merge keys.
//!
//! The directives `$patch` (`replace`, `delete`), `$retainKeys`, `$deleteFromPrimitiveList/…` and `$setElementOrder/…`
//! work as upstream's. New items come before the live ones unless an order is given.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};
use small_code::{CollectBTree, StableSort};

use crate::schema::View;
use crate::status::ApiError;
use crate::value_ext::ValueExt;

const DIRECTIVE: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const DELETE_FROM: &str = "$deleteFromPrimitiveList/";
const ORDER_OF: &str = "$setElementOrder/";

/// A strategic merge patch that cannot be applied, with upstream's message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The patch or its target is not a JSON object.
    #[error("invalid JSON document")]
    BadDocument,
    /// An unknown `$patch` directive.
    #[error("unknown patch type {0} in map")]
    BadDirective(String),
    /// `$retainKeys` is not a list, or the patch sets keys that are not in it.
    #[error("invalid patch format of retainKeys")]
    BadRetainKeys,
    /// `$deleteFromPrimitiveList` is not a list.
    #[error("invalid patch format of primitive list")]
    BadPrimitiveList,
    /// `$setElementOrder` is not a list.
    #[error("invalid patch format of setElementOrder list")]
    BadElementOrder,
    /// The order of the patch's items contradicts `$setElementOrder`.
    #[error("The order in patch list:\n{patch}\n doesn't match $setElementOrder list:\n{order}\n")]
    OrderMismatch {
        /// The items of the patch.
        patch: String,
        /// The `$setElementOrder` list.
        order: String,
    },
    /// An item lacks its merge key.
    #[error("map: {item} does not contain declared merge key: {key}")]
    NoMergeKey {
        /// The item.
        item: String,
        /// The key.
        key: String,
    },
    /// A list of objects that the schema has no key for.
    #[error("cannot merge lists without merge key for {0}")]
    NoKeyDeclared(String),
    /// A list that is to be merged holds lists.
    #[error("lists of lists are not supported")]
    ListOfLists,
    /// A list holds objects and scalars.
    #[error("list element types are not identical")]
    MixedList,
    /// A list item says `$patch: merge`.
    #[error("merging lists cannot yet be specified in the patch")]
    MergeDirectiveInList,
}

impl From<PatchError> for ApiError {
    fn from(error: PatchError) -> ApiError {
        ApiError::bad_request(error.to_string())
    }
}

/// The value after the patch. Never nested deeper than the deeper of the two.
pub fn apply(value: &Value, patch: &Value, schema: View<'_>) -> Result<Value, ApiError> {
    try_apply(value, patch, schema).map_err(ApiError::from)
}

/// Like [`apply`], with a typed error.
pub fn try_apply(value: &Value, patch: &Value, schema: View<'_>) -> Result<Value, PatchError> {
    let (Value::Object(fields), Value::Object(changes)) = (value, patch) else {
        return Err(PatchError::BadDocument);
    };
    merge_object(fields.clone(), changes, Some(schema)).map(Value::Object)
}

/// Whether a patch, which may also be a JSON merge patch, can change the value that these field names lead to.
pub fn touches(patch: &Value, path: &[&str]) -> bool {
    let (Some(fields), [first, rest @ ..]) = (patch.as_object(), path) else { return true };
    let has_directive = fields.keys().any(|key| is_directive_for(key, first));
    has_directive || fields.get(*first).is_some_and(|inner| touches(inner, rest))
}

/// Whether `key` is a directive about this field, or about the whole object.
fn is_directive_for(key: &str, field: &str) -> bool {
    match key.strip_prefix(DELETE_FROM).or_else(|| key.strip_prefix(ORDER_OF)) {
        Some(name) => name == field,
        None => is_directive(key),
    }
}

type Fields = Map<String, Value>;

fn merge_object(mut fields: Fields, patch: &Fields, schema: Option<View<'_>>) -> Result<Fields, PatchError> {
    match patch.get(DIRECTIVE).map(|directive| directive.str_or_empty()) {
        Some("replace") => return Ok(without_directives(patch, Nulls::Keep)),
        Some("delete") => return Ok(Fields::new()),
        Some("merge") | None => {}
        Some(_) => return Err(PatchError::BadDirective(patch[DIRECTIVE].to_string())),
    }
    retain_keys(&mut fields, patch)?;

    // As in upstream's `mergeMap`, lists with `$setElementOrder` are merged before the other fields.
    let mut ordered = BTreeSet::new();
    for (key, order) in patch {
        if let Some(name) = key.strip_prefix(ORDER_OF) {
            set_element_order(&mut fields, patch, name, order, schema)?;
            ordered.insert(name);
        }
    }

    for (key, change) in patch {
        if let Some(name) = key.strip_prefix(DELETE_FROM) {
            delete_from_primitive_list(&mut fields, name, change)?;
        } else if !is_directive(key) && !ordered.contains(key.as_str()) {
            merge_field(&mut fields, key, change, schema)?;
        }
    }
    Ok(fields)
}

fn is_directive(key: &str) -> bool {
    key == DIRECTIVE || key == RETAIN_KEYS || key.starts_with(DELETE_FROM) || key.starts_with(ORDER_OF)
}

fn merge_field(
    fields: &mut Fields,
    key: &str,
    change: &Value,
    schema: Option<View<'_>>,
) -> Result<(), PatchError> {
    if change.is_null() {
        fields.remove(key);
        return Ok(());
    }

    let inner = schema.and_then(|schema| schema.field(key));
    let merged = match (fields.remove(key), change) {
        (Some(Value::Object(old)), Value::Object(new)) if !has_replace_strategy(inner) => {
            Value::Object(merge_object(old, new, inner)?)
        }
        // As upstream, a null in the replacement deletes nothing: it is decoded as a zero value.
        (Some(Value::Object(_)), Value::Object(_)) => change.clone(),
        (Some(Value::Array(old)), Value::Array(new)) if has_merge_strategy(inner) => {
            Value::Array(merge_list(old, new, key, inner)?)
        }
        (Some(Value::Array(_)), Value::Array(_)) => strip_directives(change, Nulls::Keep),
        (_, new) => strip_directives(new, Nulls::Drop),
    };
    fields.insert(key.to_owned(), merged);
    Ok(())
}

fn has_merge_strategy(schema: Option<View<'_>>) -> bool {
    schema.and_then(View::patch).is_some_and(|patch| patch.merge)
}

fn has_replace_strategy(schema: Option<View<'_>>) -> bool {
    schema.and_then(View::patch).is_some_and(|patch| !patch.merge && !patch.retain_keys)
}

/// The merge key of a list; empty for scalars and lists that are not merged.
fn merge_key<'a>(schema: Option<View<'a>>) -> &'a str {
    schema.and_then(View::patch).map_or("", |patch| patch.merge_key.as_str())
}

/// Applies `$retainKeys`, which removes every field that it does not list.
fn retain_keys(fields: &mut Fields, patch: &Fields) -> Result<(), PatchError> {
    let Some(directive) = patch.get(RETAIN_KEYS) else { return Ok(()) };
    let keys = directive.as_array().ok_or(PatchError::BadRetainKeys)?;
    let keep: BTreeSet<&str> = keys.iter().filter_map(Value::as_str).collect_btree();

    let sets_unretained_key = patch
        .iter()
        .any(|(key, value)| !is_directive(key) && !value.is_null() && !keep.contains(key.as_str()));
    if sets_unretained_key {
        return Err(PatchError::BadRetainKeys);
    }

    fields.retain(|key, _| keep.contains(key.as_str()));
    Ok(())
}

/// Applies `$deleteFromPrimitiveList/NAME`, which removes scalars from a list.
fn delete_from_primitive_list(fields: &mut Fields, name: &str, deleted: &Value) -> Result<(), PatchError> {
    let deleted = deleted.as_array().ok_or(PatchError::BadPrimitiveList)?;
    let deleted: BTreeSet<String> = deleted.iter().map(Value::to_string).collect_btree();
    if let Some(Value::Array(items)) = fields.get_mut(name) {
        items.retain(|item| !deleted.contains(&item.to_string()));
    }
    Ok(())
}

/// `$setElementOrder/NAME`: merges the list of that name and puts it in order.
fn set_element_order(
    fields: &mut Fields,
    patch: &Fields,
    name: &str,
    order: &Value,
    schema: Option<View<'_>>,
) -> Result<(), PatchError> {
    let order = order.as_array().ok_or(PatchError::BadElementOrder)?;
    let inner = schema.and_then(|schema| schema.field(name));
    let key = merge_key(inner);

    let old = list_to_order(fields.get(name))?;
    let new = list_to_order(patch.get(name))?;
    if let Some(new) = &new {
        check_order(new, order, key)?;
    }

    let merged = match (&old, &new) {
        // A null in the patch deletes the list.
        (_, None) if patch.get(name).is_some_and(Value::is_null) => {
            fields.remove(name);
            return Ok(());
        }
        (None, None) => return Ok(()),
        (Some(old), None) => old.clone(),
        (Some(old), Some(new)) if has_merge_strategy(inner) => merge_list(old.clone(), new, name, inner)?,
        (_, Some(new)) => strip_list_directives(new, Nulls::Keep),
    };

    let wanted = positions(order, key)?;
    let server = positions(old.iter().flatten(), key)?;
    fields.insert(name.to_owned(), Value::Array(order_merged_list(merged, &wanted, &server, key)?));
    Ok(())
}

fn list_to_order(value: Option<&Value>) -> Result<Option<Vec<Value>>, PatchError> {
    match value {
        None | Some(Value::Null) => Ok(None),
        Some(Value::Array(items)) => Ok(Some(items.clone())),
        Some(_) => Err(PatchError::BadElementOrder),
    }
}

/// The patch's items must be a subsequence of `$setElementOrder`, as in upstream's `validatePatchWithSetOrderList`.
fn check_order(patch: &[Value], order: &[Value], key: &str) -> Result<(), PatchError> {
    if patch.is_empty() || order.is_empty() {
        return Ok(());
    }

    let mut rest = order.iter();
    for item in patch.iter().filter(|item| item.get(DIRECTIVE).is_none()) {
        let wanted = item_identity(item, key)?;
        loop {
            match rest.next() {
                Some(next) if item_identity(next, key)? == wanted => break,
                Some(_) => {}
                None => {
                    let patch = Value::from(patch).to_string();
                    let order = Value::from(order).to_string();
                    return Err(PatchError::OrderMismatch { patch, order });
                }
            }
        }
    }
    Ok(())
}

/// The identity of an item: its merge key, or the scalar itself.
fn item_identity(item: &Value, key: &str) -> Result<String, PatchError> {
    if key.is_empty() {
        return Ok(item.to_string());
    }
    let found = item.as_object().and_then(|fields| fields.get(key));
    let missing = || PatchError::NoMergeKey { item: item.to_string(), key: key.to_owned() };
    found.map(Value::to_string).ok_or_else(missing)
}

/// The first position of each identity in a list.
type Positions = BTreeMap<String, usize>;

fn positions<'a>(list: impl IntoIterator<Item = &'a Value>, key: &str) -> Result<Positions, PatchError> {
    let mut positions = BTreeMap::new();
    for (position, item) in list.into_iter().enumerate() {
        positions.entry(item_identity(item, key)?).or_insert(position);
    }
    Ok(positions)
}

fn merge_list(
    old: Vec<Value>,
    patch: &[Value],
    name: &str,
    schema: Option<View<'_>>,
) -> Result<Vec<Value>, PatchError> {
    let Some(first) = old.first().or(patch.first()) else { return Ok(old) };
    let has_objects = first.is_object();
    if old.iter().chain(patch).any(|item| item.is_object() != has_objects) {
        return Err(PatchError::MixedList);
    }
    if first.is_array() {
        return Err(PatchError::ListOfLists);
    }

    if !has_objects {
        let server = positions(&old, "")?;
        let mut seen = BTreeSet::new();
        let merged = old.into_iter().chain(patch.iter().cloned());
        let merged = merged.filter(|item| seen.insert(item.to_string())).collect();
        return order_merged_list(merged, &positions(patch, "")?, &server, "");
    }

    let key = merge_key(schema);
    if key.is_empty() {
        return Err(PatchError::NoKeyDeclared(name.to_owned()));
    }
    merge_list_by_key(old, patch, key, schema)
}

fn merge_list_by_key(
    old: Vec<Value>,
    patch: &[Value],
    key: &str,
    schema: Option<View<'_>>,
) -> Result<Vec<Value>, PatchError> {
    let mut replace = false;
    let mut deleted = BTreeSet::new();
    let mut changes = Vec::new();
    for item in patch {
        match item.get(DIRECTIVE).map(|directive| directive.str_or_empty()) {
            None => changes.push(item),
            Some("delete") => {
                deleted.insert(item_identity(item, key)?);
            }
            Some("replace") => replace = true,
            Some("merge") => return Err(PatchError::MergeDirectiveInList),
            Some(_) => return Err(PatchError::BadDirective(item[DIRECTIVE].to_string())),
        }
    }

    if replace {
        return Ok(changes.into_iter().map(|item| strip_directives(item, Nulls::Keep)).collect());
    }

    let mut merged = Vec::with_capacity(old.len());
    for item in old {
        if !deleted.contains(&item_identity(&item, key)?) {
            merged.push(item);
        }
    }
    let server = positions(&merged, key)?;

    let mut known = server.clone();
    let items = schema.and_then(View::items);
    for change in &changes {
        let id = item_identity(change, key)?;
        match (known.get(&id), change) {
            (Some(position), Value::Object(change)) => {
                let old = merged[*position].as_object_mut().map(std::mem::take).unwrap_or_default();
                merged[*position] = Value::Object(merge_object(old, change, items)?);
            }
            _ => {
                known.insert(id, merged.len());
                merged.push(strip_directives(change, Nulls::Keep));
            }
        }
    }

    order_merged_list(merged, &positions(changes, key)?, &server, key)
}

/// Orders a merged list like upstream's `normalizeElementOrder`. Items that `order` names take that order, and the others
/// keep the server's. A server-only item precedes an ordered one only if it did so on the server.
fn order_merged_list(
    merged: Vec<Value>,
    order: &Positions,
    server: &Positions,
    key: &str,
) -> Result<Vec<Value>, PatchError> {
    struct RankedItem {
        rank: usize,
        server_position: Option<usize>,
        item: Value,
    }

    let mut ordered = Vec::new();
    let mut server_only = Vec::new();
    for item in merged {
        let id = item_identity(&item, key)?;
        let server_position = server.get(&id).copied();
        match order.get(&id) {
            Some(&rank) => ordered.push(RankedItem { rank, server_position, item }),
            None => {
                let rank = server_position.unwrap_or(usize::MAX);
                server_only.push(RankedItem { rank, server_position, item });
            }
        }
    }
    ordered.stable_sort_by_key(|ranked| ranked.rank);
    server_only.stable_sort_by_key(|ranked| ranked.rank);

    let mut result = Vec::with_capacity(ordered.len() + server_only.len());
    let mut ordered = ordered.into_iter().peekable();
    let mut server_only = server_only.into_iter().peekable();
    loop {
        let server_only_first = match (ordered.peek(), server_only.peek()) {
            (Some(next_ordered), Some(next_server_only)) => {
                let positions = next_server_only.server_position.zip(next_ordered.server_position);
                positions.is_some_and(|(server_only, ordered)| server_only < ordered)
            }
            (Some(_), None) => false,
            (None, Some(_)) => true,
            (None, None) => return Ok(result),
        };
        let next = if server_only_first { server_only.next() } else { ordered.next() };
        result.extend(next.map(|ranked| ranked.item));
    }
}

/// The handling of nulls in a value that is not merged. Upstream drops them only from a field that the object lacks.
/// Elsewhere they are decoded as zero values.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Nulls {
    Keep,
    Drop,
}

/// A value that is new to the object, without directives.
fn strip_directives(value: &Value, nulls: Nulls) -> Value {
    match value {
        Value::Object(fields) => Value::Object(without_directives(fields, nulls)),
        Value::Array(items) => Value::Array(strip_list_directives(items, nulls)),
        scalar => scalar.clone(),
    }
}

fn strip_list_directives(items: &[Value], nulls: Nulls) -> Vec<Value> {
    let kept = items
        .iter()
        .filter(|item| !matches!(item.get(DIRECTIVE).and_then(Value::as_str), Some("delete" | "replace")));
    kept.map(|item| strip_directives(item, nulls)).collect()
}

fn without_directives(fields: &Fields, nulls: Nulls) -> Fields {
    let kept =
        fields.iter().filter(|(key, value)| !is_directive(key) && (nulls == Nulls::Keep || !value.is_null()));
    kept.map(|(key, value)| (key.clone(), strip_directives(value, nulls))).collect_btree()
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod three_way;
