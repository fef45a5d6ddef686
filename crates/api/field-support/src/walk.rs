//! Walks a value alongside a field table, and reports the fields that are set and not honoured.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::Value;

use crate::table::{FieldEntry, FieldTable, PLUGIN_ARGS, Support};

/// A field path that allocates nothing until it is printed: most objects have nothing to report.
pub(crate) enum FieldPath<'a> {
    Root(&'a str),
    Field(&'a FieldPath<'a>, &'a str),
    Index(&'a FieldPath<'a>, usize),
}

impl fmt::Display for FieldPath<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root(name) | Self::Field(Self::Root(""), name) => {
                write!(formatter, "{}", name.escape_debug())
            }
            Self::Field(parent, name) => write!(formatter, "{parent}.{}", name.escape_debug()),
            Self::Index(parent, index) => write!(formatter, "{parent}[{index}]"),
        }
    }
}

/// Why a field is reported.
pub(crate) enum Finding<'a> {
    Unsupported(&'a FieldEntry),
    /// The entries are those of the fields that its object can have.
    Unknown(&'a BTreeMap<&'static str, FieldEntry>),
    NotAnObject,
}

/// Calls `report` for each finding in a value of the given type, or in a list of such values.
pub(crate) fn walk(
    table: &FieldTable,
    type_name: &str,
    path: &FieldPath<'_>,
    value: &Value,
    report: &mut dyn FnMut(&FieldPath<'_>, &Value, Finding<'_>),
) {
    // Only plugins without arguments lack a type, and the scheduler refuses their `pluginConfig`.
    let Some(entries) = table.types.get(type_name) else { return };

    let fields = match value {
        Value::Object(fields) => fields,
        Value::Array(items) if !matches!(path, FieldPath::Index(..)) => {
            for (index, item) in items.iter().enumerate() {
                walk(table, type_name, &FieldPath::Index(path, index), item, report);
            }
            return;
        }
        _ => return report(path, value, Finding::NotAnObject),
    };

    for (name, inner) in fields.iter().filter(|(_, inner)| !inner.is_null()) {
        let path = FieldPath::Field(path, name);
        match entries.get(name.as_str()) {
            None => report(&path, inner, Finding::Unknown(entries)),
            Some(FieldEntry { child: Some(PLUGIN_ARGS), .. }) => {
                let plugin = value["name"].as_str().unwrap_or_default();
                walk(table, &format!("{plugin}Args"), &path, inner, report);
            }
            Some(FieldEntry { child: Some(child), .. }) => walk(table, child, &path, inner, report),
            Some(entry) if entry.support == Support::Honoured || entry.accepts(inner) => {}
            Some(entry) => report(&path, inner, Finding::Unsupported(entry)),
        }
    }
}
