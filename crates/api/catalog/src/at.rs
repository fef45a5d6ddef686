//! A cursor into an object: the value at a field path, if any, and that path.
//!
//! Validation walks objects with it. Cursors live on the stack and point to their parents, so a path is formatted only
//! for an error. A value of the wrong type reads as absent, since types are checked during decoding.

use api_machinery::field::{ErrorKind, Errors, FieldError, Path};
use api_machinery::meta;
use serde_json::{Map, Value};
use small_code::CollectBTree;

pub(crate) const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

#[derive(Clone, Copy)]
enum Step<'p> {
    Root,
    Field(&'p str),
    Index(usize),
    Key(&'p str),
}

/// A field of an object, with its path.
#[derive(Clone, Copy)]
pub struct At<'p, 'v> {
    parent: Option<&'p At<'p, 'v>>,
    step: Step<'p>,
    value: Option<&'v Value>,
}

impl<'p, 'v> At<'p, 'v> {
    /// The root of an object.
    pub fn root(value: &'v Value) -> At<'p, 'v> {
        At { parent: None, step: Step::Root, value: Some(value) }
    }

    /// A value that errors report at the path `name`. JSON null counts as absent.
    pub fn named(name: &'p str, value: &'v Value) -> At<'p, 'v> {
        At { parent: None, step: Step::Field(name), value: Some(value).filter(|value| !value.is_null()) }
    }

    /// Whether the object at which the path begins is made from a template or a static pod's manifest. That may have been stored
    /// before a rule existed, and must still yield its objects.
    pub fn is_in_derived_object(&self) -> bool {
        if let Some(parent) = self.parent {
            return parent.is_in_derived_object();
        }

        self.value.is_some_and(|object| {
            meta::controller(object).is_some()
                || object["metadata"]["annotations"].get(MIRROR_ANNOTATION).is_some()
        })
    }

    /// A field of this object; JSON null counts as absent.
    pub fn get<'b>(&'b self, field: &'b str) -> At<'b, 'v> {
        #[cfg(test)]
        crate::fill::count_read();
        let value = self.value.and_then(|value| value.get(field)).filter(|value| !value.is_null());
        At { parent: Some(self), step: Step::Field(field), value }
    }

    /// The positions of this list's items by their `name`. Of several with one name, the first counts.
    pub fn positions_by_name(&self) -> std::collections::BTreeMap<&'v str, usize> {
        let items = self.array().iter().enumerate().rev();
        items.map(|(index, item)| (crate::fill::text(item, "name"), index)).collect_btree()
    }

    /// A value that errors report as the child `name` of this field.
    pub fn child_with_value<'b>(&'b self, name: &'b str, value: Option<&'v Value>) -> At<'b, 'v> {
        At { parent: Some(self), step: Step::Field(name), value }
    }

    /// An entry of this map, spelled `path[key]`.
    pub fn key<'b>(&'b self, key: &'b str) -> At<'b, 'v> {
        let value = self.value.and_then(|value| value.get(key)).filter(|value| !value.is_null());
        At { parent: Some(self), step: Step::Key(key), value }
    }

    /// An item of this list, present or not.
    pub fn index<'b>(&'b self, index: usize) -> At<'b, 'v> {
        let value = self.value.and_then(|value| value.get(index)).filter(|value| !value.is_null());
        At { parent: Some(self), step: Step::Index(index), value }
    }

    /// The elements of this list; none if it is not one.
    pub fn items<'b>(&'b self) -> impl Iterator<Item = At<'b, 'v>> {
        (0..self.len()).map(move |index| self.index(index))
    }

    /// The entries of this map with their keys; none if it is not one.
    pub fn entries<'b>(&'b self) -> impl Iterator<Item = (&'v str, At<'b, 'v>)> {
        self.object().into_iter().flatten().map(move |(key, value)| {
            let value = Some(value).filter(|value| !value.is_null());
            (key.as_str(), At { parent: Some(self), step: Step::Key(key), value })
        })
    }

    /// The value, if set.
    pub fn value(&self) -> Option<&'v Value> {
        self.value
    }

    /// Whether the field is set.
    pub fn is_set(&self) -> bool {
        self.value.is_some()
    }

    /// The string; empty if unset.
    pub fn text(&self) -> &'v str {
        self.value.and_then(Value::as_str).unwrap_or("")
    }

    /// The integer, if set.
    pub fn int(&self) -> Option<i64> {
        self.value.and_then(Value::as_i64)
    }

    /// The boolean; false if unset.
    pub fn flag(&self) -> bool {
        self.value.and_then(Value::as_bool).unwrap_or(false)
    }

    /// The map, if set.
    pub fn object(&self) -> Option<&'v Map<String, Value>> {
        self.value.and_then(Value::as_object)
    }

    /// The list; empty if unset.
    pub fn array(&self) -> &'v [Value] {
        self.value.and_then(Value::as_array).map(Vec::as_slice).unwrap_or(&[])
    }

    /// The strings of a list.
    pub fn texts(&self) -> impl Iterator<Item = &'v str> + use<'v> {
        self.array().iter().filter_map(Value::as_str)
    }

    /// The length of a list.
    pub fn len(&self) -> usize {
        self.array().len()
    }

    /// Whether a map has this key, even if its value is null.
    pub fn has_key(&self, key: &str) -> bool {
        self.object().is_some_and(|map| map.contains_key(key))
    }

    /// The size of a map.
    pub fn len_of_map(&self) -> usize {
        self.object().map_or(0, Map::len)
    }

    /// Whether the field is unset, or an empty string, list or map.
    pub fn is_empty(&self) -> bool {
        match self.value {
            None | Some(Value::Null) => true,
            Some(Value::String(s)) => s.is_empty(),
            Some(Value::Array(a)) => a.is_empty(),
            Some(Value::Object(o)) => o.is_empty(),
            Some(_) => false,
        }
    }

    /// The field path, as errors print it.
    pub fn path(&self) -> String {
        let mut text = String::new();
        self.write_path(&mut text);
        // Upstream's spelling of the root path.
        if text.is_empty() { "[]".to_owned() } else { text }
    }

    // Recursion is bounded by the depth of the schemas.
    fn write_path(&self, text: &mut String) {
        if let Some(parent) = self.parent {
            parent.write_path(text);
        }

        match self.step {
            Step::Root => {}
            Step::Field(name) => {
                if !text.is_empty() {
                    text.push('.');
                }
                text.push_str(name);
            }
            Step::Index(index) => text.push_str(&format!("[{index}]")),
            Step::Key(key) => text.push_str(&format!("[{key}]")),
        }
    }

    fn value_or_null(&self) -> Value {
        self.value.cloned().unwrap_or(Value::Null)
    }

    /// Reports a `Required` error.
    pub fn required(&self, errors: &mut Errors, detail: &str) {
        errors.required(&Path::new(&self.path()), detail);
    }

    /// Reports a `Required` error if the field is empty. Returns whether it is not.
    pub fn must_be_set(&self, errors: &mut Errors) -> bool {
        if self.is_empty() {
            self.required(errors, "");
        }
        !self.is_empty()
    }

    /// Reports an `Invalid` error.
    pub fn invalid(&self, errors: &mut Errors, detail: impl Into<String>) {
        self.invalid_as(errors, self.value_or_null(), detail);
    }

    /// Reports an `Invalid` error with `shown` as the value.
    pub fn invalid_as(&self, errors: &mut Errors, shown: impl Into<Value>, detail: impl Into<String>) {
        errors.invalid(&Path::new(&self.path()), shown, detail);
    }

    /// Reports an `Invalid` error without the value.
    pub fn invalid_without_value(&self, errors: &mut Errors, detail: &str) {
        errors.push(FieldError::new(ErrorKind::Invalid, &Path::new(&self.path()), None, detail));
    }

    /// Reports an `Invalid` error for a string; an unset one is shown as empty.
    pub fn invalid_text(&self, errors: &mut Errors, detail: impl Into<String>) {
        self.invalid_as(errors, self.text(), detail);
    }

    /// Reports an `Invalid` error with the value as a string, as quantities are shown.
    pub fn invalid_text_or_value(&self, errors: &mut Errors, detail: &str) {
        let shown = match self.value {
            Some(Value::Number(number)) => Value::from(number.to_string()),
            _ => self.value_or_null(),
        };
        self.invalid_as(errors, shown, detail);
    }

    /// Reports one `Invalid` error per message.
    pub fn all_invalid(&self, errors: &mut Errors, messages: Vec<String>) {
        for message in messages {
            self.invalid_text(errors, message);
        }
    }

    /// Reports a `Forbidden` error.
    pub fn forbidden(&self, errors: &mut Errors, detail: &str) {
        errors.forbidden(&Path::new(&self.path()), detail);
    }

    /// Reports a `Duplicate` error.
    pub fn duplicate(&self, errors: &mut Errors) {
        self.duplicate_as(errors, self.value_or_null());
    }

    /// As [`At::duplicate`], shown as `shown`.
    pub fn duplicate_as(&self, errors: &mut Errors, shown: impl Into<Value>) {
        errors.duplicate(&Path::new(&self.path()), shown);
    }

    /// Reports a `NotFound` error.
    pub fn not_found(&self, errors: &mut Errors) {
        errors.not_found(&Path::new(&self.path()), self.text());
    }

    /// Reports a `NotSupported` error.
    pub fn not_supported(&self, errors: &mut Errors, supported: &[&str]) {
        errors.not_supported(&Path::new(&self.path()), self.text(), supported);
    }

    /// As [`At::not_supported`], shown as `shown`.
    pub fn not_supported_as(&self, errors: &mut Errors, shown: impl Into<Value>, supported: &[&str]) {
        errors.not_supported(&Path::new(&self.path()), shown, supported);
    }

    /// Reports a `Required` error that lists the valid values.
    pub fn required_value(&self, errors: &mut Errors, valid: &[&str]) {
        let quoted: Vec<String> = valid.iter().map(|value| format!("\"{value}\"")).collect();
        self.required(errors, &format!("valid values: {}", quoted.join(", ")));
    }

    /// Reports a `TooLong` error; `max` is in bytes.
    pub fn too_long(&self, errors: &mut Errors, max: usize) {
        errors.too_long(&Path::new(&self.path()), max);
    }

    /// Reports a `TooMany` error.
    pub fn too_many(&self, errors: &mut Errors, count: usize, max: usize) {
        errors.too_many(&Path::new(&self.path()), count, max);
    }
}
