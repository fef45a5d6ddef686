//! The fields that a request sent empty, which its object loses in the normal form.
//!
//! Go tells an empty list or map from a nil one until it stores the object, and a few of upstream's rules depend on that.
//! The same holds for the fraction of a second in a time, so such times are recorded too.

use std::fmt::Display;

use serde_json::{Map, Value};

use crate::decode::null_is_absence;
use crate::schema::View;

/// A tree of the paths to such fields, with the values that were sent. List indices are decimal.
#[derive(Clone, Debug, Default)]
pub struct EmptyFields(Vec<(String, Entry)>);

#[derive(Clone, Debug)]
enum Entry {
    Sent(Value),
    Below(EmptyFields),
}

/// Selects a field by its path and by its parent in an object, which is null if the object lacks it.
pub type Predicate<'a> = &'a dyn Fn(&[&str], &Value) -> bool;

/// Changes a field of this parent, given its name and the value that was sent.
type Change = fn(&mut Map<String, Value>, &str, &Value);

impl EmptyFields {
    /// The nulls in a custom resource that pruning removes, except for those in its metadata.
    pub fn nulls(object: &Value, schema: View<'_>) -> EmptyFields {
        let mut found = EmptyFields::default();
        found.add_nulls(object, schema);
        found.0.retain(|(name, _)| name != "metadata");
        found
    }

    fn add_nulls(&mut self, value: &Value, schema: View<'_>) {
        for (name, value) in value.as_object().into_iter().flatten() {
            match schema.field(name) {
                Some(inner) if value.is_null() && null_is_absence(schema, inner) => {
                    self.push(name, Value::Null)
                }
                Some(inner) => {
                    let start = self.count();
                    self.add_nulls(value, inner);
                    self.nest(start, name);
                }
                None => {}
            }
        }

        if let (Some(items), Some(inner)) = (value.as_array(), schema.items()) {
            for (index, item) in items.iter().enumerate() {
                let start = self.count();
                self.add_nulls(item, inner);
                self.nest(start, index);
            }
        }
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of entries at the root.
    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn push(&mut self, name: &str, sent: Value) {
        self.0.push((name.to_owned(), Entry::Sent(sent)));
    }

    /// Moves the entries from `start` on below a field or an index.
    pub(crate) fn nest(&mut self, start: usize, name: impl Display) {
        if self.0.len() > start {
            let below = EmptyFields(self.0.drain(start..).collect());
            self.0.push((name.to_string(), Entry::Below(below)));
        }
    }

    /// The fields that `keep` selects.
    pub fn filter(&self, object: &Value, keep: Predicate<'_>) -> EmptyFields {
        self.filter_at(object, &mut Vec::new(), keep)
    }

    fn filter_at<'a>(&'a self, parent: &Value, path: &mut Vec<&'a str>, keep: Predicate<'_>) -> EmptyFields {
        let mut kept = Vec::new();
        for (name, entry) in &self.0 {
            path.push(name);
            match entry {
                Entry::Sent(_) => {
                    if keep(path.as_slice(), parent) {
                        kept.push((name.clone(), entry.clone()));
                    }
                }
                Entry::Below(below) => {
                    let child = match name.parse::<usize>() {
                        Ok(index) if parent.is_array() => &parent[index],
                        _ => &parent[name.as_str()],
                    };
                    let kept_below = below.filter_at(child, path, keep);
                    if !kept_below.is_empty() {
                        kept.push((name.clone(), Entry::Below(kept_below)));
                    }
                }
            }
            path.pop();
        }
        EmptyFields(kept)
    }

    /// Sets the fields to what was sent, where their parents exist.
    pub fn restore(&self, object: &mut Value) {
        self.visit(object, |parent, name, sent| {
            parent.insert(name.to_owned(), sent.clone());
        });
    }

    /// Removes the fields.
    pub fn remove(&self, object: &mut Value) {
        self.visit(object, |parent, name, _| {
            parent.remove(name);
        });
    }

    fn visit(&self, parent: &mut Value, change: Change) {
        for (name, entry) in &self.0 {
            match entry {
                Entry::Sent(sent) => {
                    if let Some(fields) = parent.as_object_mut() {
                        change(fields, name, sent);
                    }
                }
                Entry::Below(below) => {
                    let child = match name.parse::<usize>() {
                        Ok(index) if parent.is_array() => parent.get_mut(index),
                        _ => parent.get_mut(name.as_str()),
                    };
                    if let Some(child) = child {
                        below.visit(child, change);
                    }
                }
            }
        }
    }
}
