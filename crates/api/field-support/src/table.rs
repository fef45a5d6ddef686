//! Parses the field tables.
//!
//! ```text
//! [Type]
//! honoured field field:ChildType
//! warned field field=value,value | explanation for the user
//! ```
//!
//! A line starts with a [`Support`] class. Values after `=` describe what Skiff does anyway, and pass without a message;
//! `zero` stands for `false`, 0, `0s` and empty values. A field that is not honoured covers everything below it.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde_json::Value;

/// Fields of API objects.
pub static API: LazyLock<FieldTable> = LazyLock::new(|| FieldTable::parse(include_str!("api.txt")));
/// Fields of component configuration files.
pub static CONFIG: LazyLock<FieldTable> = LazyLock::new(|| FieldTable::parse(include_str!("config.txt")));

/// The child type of a scheduler plugin's `args`. The real type is the plugin's name followed by `Args`.
pub const PLUGIN_ARGS: &str = "PluginArgs";

/// What happens when a field is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Support {
    /// `honoured`: it takes effect.
    Honoured,
    /// `warned`: it has no effect, and the user gets a warning.
    Warned,
    /// `warned-if-zero`: a zero value gets a warning, and any other value is refused.
    WarnedIfZero,
    /// `refused`: the component does not start; or the API warns, and the pod does not start.
    Refused,
}

/// One field's entry in a table.
#[derive(Debug)]
pub struct FieldEntry {
    /// Its class.
    pub support: Support,
    /// The type of its value or of its items, if that has fields.
    pub child: Option<&'static str>,
    /// Values that pass without a message.
    pub accepted: Vec<&'static str>,
    /// What Skiff does instead.
    pub explanation: &'static str,
}

impl FieldEntry {
    pub(crate) fn accepts(&self, value: &Value) -> bool {
        self.accepted.iter().any(|accepted| match (*accepted, value) {
            ("zero", _) => is_zero(value),
            (_, Value::String(text)) => text == accepted,
            _ => serde_json::from_str::<Value>(accepted).is_ok_and(|accepted| accepted == *value),
        })
    }
}

/// Whether a value is how Go writes the zero value of some type.
pub(crate) fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => ["", "0", "0s", "0ms", "0m", "0m0s", "0h", "0h0m0s"].contains(&text.as_str()),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_zero),
    }
}

/// A parsed table.
#[derive(Debug)]
pub struct FieldTable {
    /// Entries by type name and field name.
    pub types: BTreeMap<&'static str, BTreeMap<&'static str, FieldEntry>>,
}

impl FieldTable {
    /// Panics on a malformed table: both are compiled in, and tests parse them.
    fn parse(text: &'static str) -> Self {
        let mut table = Self { types: BTreeMap::new() };
        let mut type_name = "";
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if line.starts_with('[') {
                type_name = line.trim_matches(['[', ']']);
                continue;
            }

            let (words, explanation) = line.split_once(" | ").unwrap_or((line, ""));
            let mut words = words.split_whitespace();
            let support = match words.next() {
                Some("honoured") => Support::Honoured,
                Some("warned") => Support::Warned,
                Some("warned-if-zero") => Support::WarnedIfZero,
                Some("refused") => Support::Refused,
                _ => panic!("unknown class: {line}"),
            };
            assert!(support == Support::Honoured || !explanation.is_empty(), "no explanation: {line}");

            for word in words {
                let (name, accepted) = word.split_once('=').unwrap_or((word, ""));
                let (name, child) = match name.split_once(':') {
                    Some((name, child)) => (name, Some(child)),
                    None => (name, None),
                };
                let entry = FieldEntry {
                    support,
                    child,
                    accepted: accepted.split_terminator(',').collect(),
                    explanation,
                };

                let previous = table.types.entry(type_name).or_default().insert(name, entry);
                assert!(previous.is_none(), "{type_name}.{name} is classed twice");
            }
        }
        table
    }
}
