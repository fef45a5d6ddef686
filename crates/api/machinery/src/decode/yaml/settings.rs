//! Flat files of `key: value` and `key: [values]`, whose keys are known only at run time.

use super::error::invalid_line;
use super::scalar::Resolved;
use super::tree::{self, Content, Document, Node};
use crate::decode::{DecodeError, MAX_FINDINGS};

/// A key and its values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The key.
    pub key: String,
    /// The line of the key.
    pub line: usize,
    /// One value for a scalar, and none for null.
    pub values: Vec<SettingValue>,
    /// Whether the values are written as a list. That tells `[]` from a key without a value.
    pub is_list: bool,
}

/// A scalar.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingValue {
    /// The scalar as it is written, so that `0644` stays `0644`.
    pub text: String,
    /// Its line.
    pub line: usize,
    /// Its meaning as a YAML boolean, quoted or not.
    pub boolean: Option<bool>,
}

/// Reads a flat file, in the order of its keys' names. A repeated key has one setting for each of its blocks, in the file's order.
///
/// # Errors
/// As [`super::from_str`], and for nested mappings and lists.
pub fn settings(bytes: &[u8]) -> Result<Vec<Setting>, DecodeError> {
    let text = super::text(bytes)?;
    let only_repeats_keys =
        |document: Document<'_>| Ok(!document.duplicates.is_empty() && !document.has_more);
    if !tree::with_document(&text, only_repeats_keys).unwrap_or(false) {
        super::from_str::<serde::de::IgnoredAny>(&text)?;
    }

    tree::with_document(&text, |document| match &document.root.content {
        Content::Scalar(_, Resolved::Null) => Ok(Vec::new()),
        Content::Mapping(entries) => {
            // The tree remembers no further ones.
            if let Some(last) = document.duplicates.get(MAX_FINDINGS - 1) {
                return Err(invalid_line(
                    last.line,
                    format!("at most {} keys may be repeated", MAX_FINDINGS - 1),
                ));
            }

            let mut settings = Vec::new();
            for (key, node) in entries.iter() {
                for earlier in
                    document.duplicates.iter().filter(|earlier| earlier.key == *key && !earlier.by_merge)
                {
                    settings.push(read_setting(&text, key, &earlier.replaced)?);
                }
                settings.push(read_setting(&text, key, node)?);
            }
            Ok(settings)
        }
        _ => Err(invalid_line(document.root.line, "expected lines of the form `key: value`")),
    })
}

fn read_setting(text: &str, key: &str, node: &Node<'_>) -> Result<Setting, DecodeError> {
    let (items, line) = match &node.content {
        Content::Sequence(items) => (&items[..], key_line(text, key, node.line)),
        Content::Mapping(_) => (std::slice::from_ref(node), key_line(text, key, node.line)),
        Content::Scalar(..) => (std::slice::from_ref(node), node.line),
    };

    let mut values = Vec::new();
    for item in items {
        match &item.content {
            Content::Scalar(_, Resolved::Null) => {}
            Content::Scalar(text, _) => {
                let boolean =
                    if let Resolved::Bool(value) = Resolved::plain(text) { Some(value) } else { None };
                values.push(SettingValue { text: text.to_string(), line: item.line, boolean });
            }
            _ => {
                let message = format!("{key}: expected a value or a list of values, such as [\"key=value\"]");
                return Err(invalid_line(item.line, message));
            }
        }
    }

    let is_list = matches!(node.content, Content::Sequence(_));
    Ok(Setting { key: key.to_owned(), line, values, is_list })
}

/// The line of a field such as `profiles[0].plugins`, if the document has it.
pub fn line_of(text: &str, path: &str) -> Option<usize> {
    tree::with_document(text, |document| Ok(find_line(text, &document.root, path))).ok().flatten()
}

fn find_line(text: &str, root: &Node<'_>, path: &str) -> Option<usize> {
    let mut node = root;
    let mut line = root.line;
    for step in path.split(['.', '[']) {
        node = match &node.content {
            Content::Mapping(entries) => &entries.iter().find(|(key, _)| key == step)?.1,
            Content::Sequence(items) => items.get(step.strip_suffix(']')?.parse::<usize>().ok()?)?,
            Content::Scalar(..) => return None,
        };
        line = match node.content {
            Content::Scalar(..) => node.line,
            _ => key_line(text, step, node.line),
        };
    }
    Some(line)
}

/// The tree has only the lines of values, and a block starts below its key. Only the nearest lines are searched.
fn key_line(text: &str, key: &str, value_line: usize) -> usize {
    let nearest = text.lines().zip(1..=value_line).skip(value_line.saturating_sub(20));
    let found = nearest.filter(|(line, _)| line.trim_start_matches([' ', '"', '\'']).starts_with(key));
    found.last().map_or(value_line, |(_, number)| number)
}
