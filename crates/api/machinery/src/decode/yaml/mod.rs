//! The YAML reader for requests, static pods, kubeconfigs and configuration files.
//!
//! It gives the values that upstream's `sigs.k8s.io/yaml` gives: YAML 1.1 booleans and numbers, merge keys, scalars of any
//! type as keys, UTF-8 or UTF-16, and only the first document. `granit_parser` parses the syntax; `tree` applies the limits.

mod deserializer;
mod dialect;
mod documents;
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

use super::{DecodeError, Decoded, Findings, MAX_BYTES, ValueSeed, classify_error, json, with_findings};
use crate::field::Path;
use crate::schema::View;

pub use documents::{ManifestDocument, documents};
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

    decode_tree(&text, schema)
}

fn decode_tree(text: &str, schema: Option<View<'_>>) -> Result<Decoded, DecodeError> {
    tree::with_document(text, |document| {
        let findings = RefCell::new(Findings::new(schema));
        let seed = ValueSeed { path: Path::root(), schema, findings: &findings, depth: 0 };
        let value = seed.deserialize(&document.root).map_err(|error| classify_error(&error, false));
        let mut decoded = with_findings(value, findings)?;

        decoded.findings.splice(..0, document.duplicates.into_iter().map(|duplicate| duplicate.message));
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
    read_single_document(text).map_err(|error| match error {
        DecodeError::Malformed(message) => {
            DecodeError::Malformed(message + &invisible_character_remark(text, 1))
        }
        other => other,
    })
}

fn read_single_document<T: DeserializeOwned>(text: &str) -> Result<T, DecodeError> {
    if text.len() > MAX_BYTES {
        return Err(DecodeError::TooLarge);
    }

    tree::with_document(text, |document| {
        if let Some(duplicate) = document.duplicates.iter().find(|duplicate| !duplicate.by_merge) {
            return Err(DecodeError::Malformed(format!("yaml: {}", duplicate.message)));
        }
        if document.has_more {
            return Err(DecodeError::Malformed("yaml: the file has more than one document".to_owned()));
        }
        T::deserialize(&document.root).map_err(|error| DecodeError::Malformed(error.to_string()))
    })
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

fn decode_text(bytes: &[u8]) -> Result<Cow<'_, str>, DecodeError> {
    match bytes {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => std::str::from_utf8(rest)
            .map(Cow::Borrowed)
            .map_err(|error| DecodeError::Malformed(format!("yaml: invalid UTF-8: {error}"))),
    }
}

fn decode_utf16(bytes: &[u8], read_unit: fn([u8; 2]) -> u16) -> Result<Cow<'_, str>, DecodeError> {
    let (pairs, odd_byte) = bytes.as_chunks::<2>();
    let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(read_unit)).collect();
    match text {
        Ok(text) if odd_byte.is_empty() => Ok(Cow::Owned(text)),
        _ => Err(DecodeError::Malformed("yaml: invalid UTF-16".to_owned())),
    }
}

/// Findings as upstream's strict decoder lists them: duplicate YAML keys form one error of several lines.
pub fn strict_message(findings: &[String]) -> String {
    let (duplicates, mut messages): (Vec<&str>, Vec<&str>) =
        findings.iter().map(String::as_str).partition(|finding| finding.starts_with("line "));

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
