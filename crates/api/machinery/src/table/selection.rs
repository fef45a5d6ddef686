//! Decodes selected fields of stored JSON over the value of the previous object. The objects of a list have nearly the same
//! shape, so its maps, keys and strings are used again. Allocating them would be the largest cost of a row.

use std::iter::Peekable;

use serde_json::map::IterMut;
use serde_json::{Map, Value};

use crate::json::literal_json;
use crate::json::scan::{self, Cursor};

/// Deeper values are left to the parser, which has a limit.
const MAX_DEPTH: usize = 64;

/// A tree of selected fields. The selection of a list applies to each of its items.
#[derive(Debug, Default)]
pub(super) struct FieldSelection {
    is_whole: bool,
    /// Whether the fields that are not selected are there, as null.
    has_all_keys: bool,
    /// In the order of [`FieldSelection::position`].
    fields: Vec<(String, FieldSelection)>,
}

impl FieldSelection {
    /// Selects all that is at this path.
    pub fn add<S: AsRef<str>>(&mut self, path: impl IntoIterator<Item = S>) {
        self.descend(path).is_whole = true;
    }

    /// Selects the keys of the map at this path, without their values.
    pub fn add_keys<S: AsRef<str>>(&mut self, path: impl IntoIterator<Item = S>) {
        self.descend(path).has_all_keys = true;
    }

    fn descend<S: AsRef<str>>(&mut self, path: impl IntoIterator<Item = S>) -> &mut FieldSelection {
        path.into_iter().fold(self, |part, name| part.add_field(name.as_ref()))
    }

    fn add_field(&mut self, name: &str) -> &mut FieldSelection {
        let position = self.position(name.as_bytes()).unwrap_or_else(|position| {
            self.fields.insert(position, (name.to_owned(), FieldSelection::default()));
            position
        });
        &mut self.fields[position].1
    }

    /// Lengths are compared first, which rules out most keys without reading them.
    fn position(&self, name: &[u8]) -> Result<usize, usize> {
        self.fields.binary_search_by(|(known, _)| {
            known.len().cmp(&name.len()).then_with(|| known.as_bytes().cmp(name))
        })
    }

    /// The selection below a field, if there is one.
    pub fn field(&self, name: &[u8]) -> Option<&FieldSelection> {
        if self.is_whole {
            return Some(self);
        }
        Some(&self.fields[self.position(name).ok()?].1)
    }

    /// Advances past a value, and makes `target` its selected part.
    pub fn read(&self, cursor: &mut Cursor<'_>, target: &mut Value, depth: usize) -> Option<()> {
        match cursor.peek()? {
            b'{' if depth < MAX_DEPTH => overwrite_object(target, &mut |slots| {
                cursor.members(|key, cursor| self.read_member(key, cursor, slots, depth + 1))
            }),
            b'[' if depth < MAX_DEPTH => self.read_list(cursor, target, depth + 1),
            first => {
                let json = cursor.skip()?;
                match target {
                    Value::String(text) if first == b'"' => {
                        text.clear();
                        text.push_str(&scan::decode_string(json)?);
                    }
                    _ => *target = literal_json::from_slice(json).ok()?,
                }
                Some(())
            }
        }
    }

    /// Advances past the value of `key`, which is given as it is written, and keeps it if it is selected.
    pub fn read_member(
        &self,
        key: &[u8],
        cursor: &mut Cursor<'_>,
        slots: &mut Slots<'_>,
        depth: usize,
    ) -> Option<()> {
        let decoded = if key.contains(&b'\\') { Some(scan::decode_string(key)?) } else { None };
        let name = decoded.as_deref().map_or(scan::unquoted(key), str::as_bytes);

        match self.field(name) {
            Some(part) => part.read(cursor, slots.slot(name)?, depth),
            None => {
                if self.has_all_keys {
                    *slots.slot(name)? = Value::Null;
                }
                cursor.skip().map(drop)
            }
        }
    }

    fn read_list(&self, cursor: &mut Cursor<'_>, target: &mut Value, depth: usize) -> Option<()> {
        let mut items = match target.take() {
            Value::Array(items) => items,
            _ => Vec::new(),
        };

        let mut count = 0;
        cursor.items(|cursor| {
            if count == items.len() {
                items.push(Value::Null);
            }
            count += 1;
            self.read(cursor, &mut items[count - 1], depth)
        })?;

        items.truncate(count);
        *target = Value::Array(items);
        Some(())
    }
}

/// The fields of an object that is being overwritten.
pub(super) struct Slots<'a> {
    /// The former fields that have not been passed yet, in the order of their names.
    former: Peekable<IterMut<'a>>,
    passed_over: Vec<String>,
    added: Vec<(String, Value)>,
}

impl Slots<'_> {
    /// Where a field's value goes; `None` unless its name is UTF-8. Only names in ascending order get their former values.
    pub fn slot(&mut self, name: &[u8]) -> Option<&mut Value> {
        while let Some((known, value)) = self.former.next_if(|(known, _)| known.as_bytes() <= name) {
            if known.as_bytes() == name {
                return Some(value);
            }
            self.passed_over.push(known.clone());
        }

        self.added.push((std::str::from_utf8(name).ok()?.to_owned(), Value::Null));
        self.added.last_mut().map(|(_, value)| value)
    }
}

/// Makes `target` an object with exactly the fields whose slots `fill` takes.
pub(super) fn overwrite_object(
    target: &mut Value,
    fill: &mut dyn FnMut(&mut Slots<'_>) -> Option<()>,
) -> Option<()> {
    let mut fields = match target.take() {
        Value::Object(fields) => fields,
        _ => Map::new(),
    };

    let mut slots =
        Slots { former: fields.iter_mut().peekable(), passed_over: Vec::new(), added: Vec::new() };
    fill(&mut slots)?;

    let Slots { former, mut passed_over, added } = slots;
    for (name, _) in former {
        passed_over.push(name.clone());
    }
    for name in passed_over {
        fields.remove(name.as_str());
    }
    for (name, value) in added {
        fields.insert(name, value);
    }
    *target = Value::Object(fields);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_left_of_the_previous_value() {
        let deep = format!("{}{}", "[".repeat(100), "]".repeat(100));
        let documents = [
            r#"{"a":"long","b":[1,{"c":"d"},"e"],"f":{"g":null}}"#,
            r#"{"a":"\n","b":["x",{"h":1}],"c":true}"#,
            r#"{"f":{},"a":[],"b":"out of order"}"#,
            r#"{"a":{"b":1},"a":{"c":2},"q\"":1.5}"#,
            "{}",
            &deep,
        ];
        let mut whole = FieldSelection::default();
        whole.add([""; 0]);

        for previous in documents {
            for json in documents {
                let mut value: Value = serde_json::from_str(previous).expect(previous);
                whole.read(&mut Cursor::new(json.as_bytes()), &mut value, 0).expect(json);
                assert_eq!(value, serde_json::from_str::<Value>(json).expect(json), "after {previous}");
            }
        }
    }
}
