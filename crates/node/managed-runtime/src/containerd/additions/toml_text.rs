//! TOML as a flat map from full keys to the text of their values, in which merging is insertion.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use anyhow::anyhow;
use small_code::StableSort;
use toml::de::{DeTable, DeValue};
use toml_writer::{ToTomlKey as _, ToTomlValue as _, TomlKeyBuilder, TomlStringBuilder};

/// The CRI plugin's name in version 2 of containerd's configuration, which containerd 1.6 to 2 all read.
pub(super) const CRI: &str = "io.containerd.grpc.v1.cri";

/// The names of the enclosing tables, then the setting's own name.
pub(super) type Key = Vec<String>;
pub(super) type Document = BTreeMap<Key, String>;

/// A value other than a table.
pub(super) struct Setting {
    pub key: Key,
    pub value: String,
    pub line: usize,
}

/// The settings of a file. An error begins with its line.
pub(super) fn parse(text: &str) -> anyhow::Result<Vec<Setting>> {
    let newlines: Vec<usize> = text.match_indices('\n').map(|(offset, _)| offset).collect();
    let line = |offset: usize| newlines.partition_point(|newline| *newline < offset) + 1;
    let root = DeTable::parse(text).map_err(|error| {
        anyhow!("line {}: {}", error.span().map_or(1, |span| line(span.start)), error.message())
    })?;

    let mut settings = Vec::new();
    let mut tables = vec![(Key::new(), root.get_ref())];
    while let Some((parent, table)) = tables.pop() {
        for (name, value) in table.iter() {
            let mut key = parent.clone();
            key.push(name.get_ref().to_string());
            match value.get_ref() {
                DeValue::Table(table) => tables.push((key, table)),
                value => settings.push(Setting {
                    key,
                    value: format_inline_value(value),
                    line: line(name.span().start),
                }),
            }
        }
    }

    settings.stable_sort_by_key(|setting| setting.line);
    Ok(settings)
}

fn format_inline_value(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => quote(text),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(value) => value.to_string(),
        DeValue::Datetime(time) => time.to_string(),
        DeValue::Array(items) => {
            let items: Vec<_> = items.iter().map(|item| format_inline_value(item.get_ref())).collect();
            format!("[{}]", items.join(", "))
        }
        DeValue::Table(table) => {
            let mut entries = Vec::new();
            for (key, value) in table.iter() {
                let key = format_key_part(key.get_ref());
                entries.push(format!("{key} = {}", format_inline_value(value.get_ref())));
            }
            format!("{{{}}}", entries.join(", "))
        }
    }
}

/// The text of a document, with each table before its subtables.
pub(super) fn render(document: &Document) -> String {
    let mut tables: BTreeMap<&[String], String> = BTreeMap::new();
    for (key, value) in document {
        let Some((last, table)) = key.split_last() else { continue };
        writeln!(tables.entry(table).or_default(), "{} = {value}", format_key_part(last))
            .expect("writing to a string");
    }

    let mut text = String::new();
    for (table, lines) in tables {
        if !table.is_empty() {
            text += &format!("[{}]\n", dotted_key(table));
        }
        text += &lines;
    }
    text
}

/// A key as it is written in a table header.
pub(super) fn dotted_key(key: &[String]) -> String {
    key.iter().map(|part| format_key_part(part)).collect::<Vec<_>>().join(".")
}

fn format_key_part(text: &str) -> String {
    TomlKeyBuilder::new(text).as_default().to_toml_key()
}

/// A TOML basic string.
pub(crate) fn quote(text: &str) -> String {
    TomlStringBuilder::new(text).as_basic().to_toml_value()
}
