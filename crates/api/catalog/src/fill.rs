//! Helpers for defaulting JSON objects.
//!
//! A field is unset when it is missing, null or an empty string. A value of the wrong type is left unchanged.

use api_machinery::quantity::Quantity;
use serde_json::{Map, Value};

/// The default of an unset field.
pub enum Fill {
    /// A string; also replaces an empty one.
    Text(&'static str),
    /// A string in a pointer field; set only if absent.
    TextIfAbsent(&'static str),
    /// An integer; set only if absent.
    Int(i64),
    /// An integer; replaces 0 too, as for fields where Go cannot tell 0 from absent.
    NonZero(i64),
    /// A boolean.
    Flag(bool),
    /// `{}`.
    Object,
}

/// Fills in the fields of one object.
pub fn fill(object: &mut Value, table: &[(&str, Fill)]) {
    let Some(map) = object.as_object_mut() else { return };
    for (field, value) in table {
        let current = map.get(*field).filter(|value| !value.is_null());
        let left_out = match (value, current) {
            (_, None) => true,
            (Fill::Text(_), Some(Value::String(s))) => s.is_empty(),
            (Fill::NonZero(_), Some(v)) => v.as_i64() == Some(0),
            _ => false,
        };
        if left_out {
            map.insert((*field).to_owned(), value.to_value());
        }
    }
}

impl Fill {
    fn to_value(&self) -> Value {
        match self {
            Fill::Text(text) | Fill::TextIfAbsent(text) => Value::from(*text),
            Fill::Int(number) | Fill::NonZero(number) => Value::from(*number),
            Fill::Flag(flag) => Value::from(*flag),
            Fill::Object => Value::Object(Map::new()),
        }
    }
}

/// The value of a field, if it is set.
pub fn get<'a>(object: &'a Value, field: &str) -> Option<&'a Value> {
    object.get(field).filter(|value| !value.is_null())
}

#[cfg(test)]
thread_local! {
    /// The fields that this thread has read, for tests of how that grows with an object.
    pub(crate) static READS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[cfg(test)]
pub(crate) fn count_read() {
    READS.set(READS.get() + 1);
}

/// A string field; empty if unset.
pub fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    #[cfg(test)]
    count_read();
    object.get(field).and_then(Value::as_str).unwrap_or("")
}

/// The value at a path, if it is set.
pub fn at<'a>(object: &'a Value, path: &[&str]) -> Option<&'a Value> {
    path.iter().try_fold(object, |value, field| get(value, field))
}

/// As [`at`], but mutable.
pub fn at_mut<'a>(object: &'a mut Value, path: &[&str]) -> Option<&'a mut Value> {
    path.iter().try_fold(object, |value, field| value.get_mut(field).filter(|value| !value.is_null()))
}

/// The object at a path, created if missing. `None` if the path holds another type.
pub fn object_at<'a>(object: &'a mut Value, path: &[&str]) -> Option<&'a mut Value> {
    let mut current = object;
    for field in path {
        let map = current.as_object_mut()?;
        let next = map.entry((*field).to_owned()).or_insert(Value::Null);
        if next.is_null() {
            *next = Value::Object(Map::new());
        }
        current = next;
    }
    current.is_object().then_some(current)
}

/// The elements of a list field.
pub fn items<'a>(object: &'a Value, field: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    object.get(field).and_then(Value::as_array).into_iter().flatten()
}

/// The elements of a list field, to change them.
pub fn each_mut<'a>(object: &'a mut Value, field: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    object.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Sets a field of an object.
pub fn set(object: &mut Value, field: &str, value: impl Into<Value>) {
    if let Some(map) = object.as_object_mut() {
        map.insert(field.to_owned(), value.into());
    }
}

/// Sets a field if it is unset.
pub fn set_if_absent(object: &mut Value, field: &str, value: impl Into<Value>) {
    if get(object, field).is_none() {
        set(object, field, value);
    }
}

/// Removes a field of an object.
pub fn remove(object: &mut Value, field: &str) -> Option<Value> {
    object.as_object_mut()?.remove(field)
}

/// Puts `old`'s field in place of `new`'s, or removes it.
pub fn keep_old(new: &mut Value, old: &Value, field: &str) {
    match old.get(field) {
        Some(value) => set(new, field, value.clone()),
        None => {
            remove(new, field);
        }
    }
}

/// Whether the status has a condition of this type that is true.
pub(crate) fn has_condition(object: &Value, kind: &str) -> bool {
    items(&object["status"], "conditions")
        .any(|condition| condition["type"] == kind && condition["status"] == "True")
}

/// Sets `lastTransitionTime` of the conditions that the server gives a new object.
pub fn set_condition_times_to_creation(object: &mut Value) {
    let created = object["metadata"]["creationTimestamp"].clone();
    let Some(status) = object.get_mut("status") else { return };
    for condition in each_mut(status, "conditions") {
        set(condition, "lastTransitionTime", created.clone());
    }
}

/// Rounds the quantities of these resource lists up to thousandths, as upstream's `SetDefaults_ResourceList` does.
pub fn round_resources(holder: &mut Value, lists: &[&str]) {
    for list in lists {
        let Some(amounts) = holder.get_mut(list).and_then(Value::as_object_mut) else { continue };
        for value in amounts.values_mut() {
            round_up_to_milli(value);
        }
    }
}

/// Negative amounts are rounded away from zero.
fn round_up_to_milli(value: &mut Value) {
    const NANOS_PER_MILLI: i128 = 1_000_000;

    let Some(amount) = Quantity::from_json(value) else { return };
    let remainder = amount.nanos() % NANOS_PER_MILLI;
    if remainder == 0 {
        return;
    }

    let missing_nanos = remainder.signum() * NANOS_PER_MILLI - remainder;
    if let Ok(missing) = Quantity::parse(&format!("{missing_nanos}n")) {
        *value = Value::from(amount.plus(missing).to_string());
    }
}
