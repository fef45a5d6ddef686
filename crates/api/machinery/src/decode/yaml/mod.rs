//! The YAML reader for requests, static pods, kubeconfigs and configuration files.
//!
//! It gives the values that upstream's `sigs.k8s.io/yaml` gives: YAML 1.1 booleans and numbers, merge keys, scalars of any
//! type as keys, UTF-8 or UTF-16, and only the first document. `granit_parser` parses the syntax; `tree` applies the limits.

mod deserializer;
mod dialect;
mod documents;
mod error;
mod invisible;
mod scalar;
mod settings;
#[cfg(test)]
mod tests;
mod tree;

use std::borrow::Cow;
use std::cell::RefCell;

use serde::de::{DeserializeOwned, DeserializeSeed};
use serde_json::Value;

use self::error::{invalid, invalid_line};
use super::{DecodeError, Decoded, Findings, MAX_BYTES, ValueSeed, json, with_findings};
use crate::field::Path;
use crate::schema::View;

pub use documents::{ManifestDocument, documents};
pub use error::YamlError;
pub use invisible::invisible_character_remark;
pub use settings::{Setting, SettingValue, line_of, settings};

/// The finding for input with content after its first document, which upstream drops silently.
const FURTHER_DOCUMENTS: &str = "only the first YAML document is read";

/// Reads an API object. The findings are duplicate keys, then unknown fields in alphabetical order.
pub(super) fn decode(bytes: &[u8], schema: Option<View<'_>>) -> Result<Decoded, DecodeError> {
    let text = text(bytes)?;

    // Most server-side apply requests are JSON, whose parser is much faster. It does not know the lines of duplicates.
    if text.trim_ascii_start().starts_with('{')
        && let Ok(mut decoded) = json(text.as_bytes(), schema)
    {
        convert_whole_floats(&mut decoded.value);
        if decoded.findings.is_empty() {
            return Ok(decoded);
        }
        return Ok(decode_tree(&text, schema).unwrap_or(decoded));
    }

    decode_tree(&text, schema).map_err(|error| with_invisible_character(error, &text))
}

fn decode_tree(text: &str, schema: Option<View<'_>>) -> Result<Decoded, DecodeError> {
    tree::with_document(text, |document| {
        let findings = RefCell::new(Findings::new(schema));
        let seed = ValueSeed { path: Path::root(), schema, findings: &findings, depth: 0 };
        let value = seed.deserialize(&document.root).map_err(DecodeError::Yaml);
        let mut decoded = with_findings(value, findings)?;

        let duplicates =
            document.duplicates.iter().map(|found| format!("line {}: {}", found.line, found.message));
        decoded.findings.splice(..0, duplicates);
        decoded.duplicate_keys = document.duplicates.len();
        if document.has_more {
            decoded.findings.push(FURTHER_DOCUMENTS.to_owned());
        }
        Ok(decoded)
    })
}

/// Reads a configuration file. A string field takes any scalar as it is written, and a null field counts as absent.
///
/// # Errors
/// Invalid YAML, a duplicate key, a second document, or a value that does not fit `T`; each with its line.
pub fn from_str<T: DeserializeOwned>(text: &str) -> Result<T, DecodeError> {
    read_single_document(text).map_err(|error| with_invisible_character(error, text))
}

/// Reads a file that may repeat keys, as go-yaml v2 reads it into a struct: the last value counts, but a repeated field gets the entries
/// of both its maps. `struct_depths` are the levels whose keys are fields, from 1. Also returns the line of each repetition.
///
/// # Errors
/// Those of [`from_str`], but for duplicate keys.
pub fn from_str_with_repetitions<T: DeserializeOwned>(
    text: &str,
    struct_depths: &'static [usize],
) -> Result<(T, Vec<usize>), DecodeError> {
    check_size(text)?;
    let read = tree::with_joined_maps(text, struct_depths, |document| {
        let repeated = document.duplicates.iter().filter(|duplicate| !duplicate.by_merge);
        Ok((deserialize_single(&document)?, repeated.map(|duplicate| duplicate.line).collect()))
    });
    read.map_err(|error| with_invisible_character(error, text))
}

fn with_invisible_character(error: DecodeError, text: &str) -> DecodeError {
    match error {
        DecodeError::Yaml(mut error) => {
            error.message += &invisible_character_remark(text, 1);
            error.into()
        }
        other => other,
    }
}

fn read_single_document<T: DeserializeOwned>(text: &str) -> Result<T, DecodeError> {
    check_size(text)?;
    tree::with_document(text, |document| {
        if let Some(duplicate) = document.duplicates.iter().find(|duplicate| !duplicate.by_merge) {
            return Err(invalid_line(duplicate.line, &duplicate.message));
        }
        deserialize_single(&document)
    })
}

fn check_size(text: &str) -> Result<(), DecodeError> {
    if text.len() > MAX_BYTES { Err(DecodeError::TooLarge) } else { Ok(()) }
}

fn deserialize_single<T: DeserializeOwned>(document: &tree::Document<'_>) -> Result<T, DecodeError> {
    if document.has_more {
        return Err(invalid("the file has more than one document"));
    }
    T::deserialize(&document.root).map_err(DecodeError::Yaml)
}

/// The text of a file, without its byte order mark: UTF-16 if the mark says so, otherwise UTF-8.
///
/// # Errors
/// The bytes are too many, or not valid in that encoding.
pub fn text(bytes: &[u8]) -> Result<Cow<'_, str>, DecodeError> {
    if bytes.len() > MAX_BYTES {
        return Err(DecodeError::TooLarge);
    }
    decode_text(bytes)
}

/// Like [`text`], for a file whose size the caller has limited.
///
/// # Errors
/// The bytes are not valid in that encoding.
pub fn decode_text(bytes: &[u8]) -> Result<Cow<'_, str>, DecodeError> {
    let not_utf16 = |_| invalid("invalid UTF-16");
    match bytes {
        [0xff, 0xfe, rest @ ..] => String::from_utf16le(rest).map(Cow::Owned).map_err(not_utf16),
        [0xfe, 0xff, rest @ ..] => String::from_utf16be(rest).map(Cow::Owned).map_err(not_utf16),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => std::str::from_utf8(rest)
            .map(Cow::Borrowed)
            .map_err(|error| invalid(format_args!("invalid UTF-8: {error}"))),
    }
}

/// Findings as upstream's strict decoder lists them: duplicate YAML keys form one error of several lines.
pub fn strict_message(findings: &[String], duplicate_keys: usize) -> String {
    let (duplicates, others) = findings.split_at(duplicate_keys);
    let mut messages: Vec<&str> = others.iter().map(String::as_str).collect();

    let block = format!("yaml: unmarshal errors:\n  {}", duplicates.join("\n  "));
    if !duplicates.is_empty() {
        messages.insert(0, &block);
    }
    messages.join(", ")
}

/// Turns `1.0` into `1`, as the YAML parser does.
fn convert_whole_floats(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for field in fields.values_mut() {
                convert_whole_floats(field);
            }
        }
        Value::Array(items) => {
            for item in items {
                convert_whole_floats(item);
            }
        }
        Value::Number(number) if number.is_f64() => {
            if let Some(whole) = number.as_f64().and_then(scalar::whole_float_as_integer) {
                *value = whole.into();
            }
        }
        _ => {}
    }
}
