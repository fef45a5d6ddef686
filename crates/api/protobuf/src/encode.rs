//! Encodes responses as protobuf.
//!
//! A field without a published number is an error: if it were omitted, a client that writes the object back would
//! delete it.

use std::collections::BTreeSet;

use api_machinery::go_time::GoTime;
use api_machinery::literal_json;
use api_machinery::schema::{Format, Kind, View};
use api_machinery::status::{ApiError, Reason};
use api_machinery::value_ext::ValueExt;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Map, Value};

use crate::tags::{self, Entry, MESSAGES};
use crate::unions::{SCHEMA, Union};
use crate::wire::{MAGIC, Writer};

/// What follows the message in an envelope: the empty `contentEncoding` and `contentType`.
pub const ENVELOPE_END: &[u8] = b"\x1a\x00\x22\x00";

/// Encodes an object, a `Status` or a review.
pub fn encode_response(object: &Value) -> Result<Bytes, ApiError> {
    let raw = encode_by_kind(object)?;
    Ok(envelope(object, &raw.0))
}

/// Encodes watch events from JSON lines, each prefixed with its length in four bytes.
pub fn encode_watch_events(lines: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(lines.len());
    for line in lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
        let event = encode_event_line(line).or_else(|error| encode_watch_event("ERROR", &error.to_value()));
        let event = event.expect("every field of a Status has a number").0;
        out.extend_from_slice(&u32::try_from(event.len()).unwrap_or(u32::MAX).to_be_bytes());
        out.extend_from_slice(&event);
    }
    out.into()
}

fn encode_event_line(line: &[u8]) -> Result<Writer, ApiError> {
    let event: Value = literal_json::from_slice(line)
        .map_err(|error| ApiError::internal(format!("an event is not JSON: {error}")))?;
    encode_watch_event(event["type"].as_str().unwrap_or_default(), &event["object"])
}

/// A `WatchEvent`, whose object is a complete envelope inside a `RawExtension`.
fn encode_watch_event(kind: &str, object: &Value) -> Result<Writer, ApiError> {
    let mut event = Writer::default();
    let mut extension = Writer::default();
    extension.bytes(1, &encode_response(object)?);
    event.bytes(1, kind.as_bytes());
    event.bytes(2, &extension.0);
    Ok(event)
}

/// `runtime.Unknown` around a message, which has all of the object but its version and kind.
fn envelope(object: &Value, raw: &[u8]) -> Bytes {
    let mut whole = envelope_of(object);
    whole.0.reserve_exact(raw.len() + 16);
    whole.bytes(2, raw);
    whole.0.extend_from_slice(ENVELOPE_END);
    whole.0.into()
}

/// The envelope of an object up to its message.
pub(crate) fn envelope_of(object: &Value) -> Writer {
    envelope_start(object.str_field("apiVersion"), object.str_field("kind"))
}

pub(crate) fn envelope_start(api_version: &str, kind: &str) -> Writer {
    let mut start = Writer(MAGIC.to_vec());
    let mut type_meta = Writer::default();
    type_meta.bytes(1, api_version.as_bytes());
    type_meta.bytes(2, kind.as_bytes());
    start.bytes(1, &type_meta.0);
    start
}

/// The message of an object, chosen by its `apiVersion` and `kind`.
pub(crate) fn encode_by_kind(object: &Value) -> Result<Writer, ApiError> {
    let kind = object.str_field("kind");
    let name = tags::kind_definition(object.str_field("apiVersion"), kind);
    let schema = schema_of(&name)?;

    // A custom resource in an adopted etcd may have metadata that Kubernetes has removed since, such as `clusterName`.
    if kind == "PartialObjectMetadata" {
        let mut known = object.clone();
        drop(api_machinery::structural::prune(&mut known, schema));
        return encode_message(schema, &name, &known);
    }
    encode_message(schema, &name, object)
}

fn schema_of(name: &str) -> Result<View<'static>, ApiError> {
    let arena = api_catalog::catalog().arena();
    let id =
        arena.definition(name).ok_or_else(|| not_encodable(format!("{name} has no protobuf definition")))?;
    Ok(arena.view(id))
}

fn not_encodable(why: String) -> ApiError {
    ApiError::new(Reason::NotAcceptable, format!("the response cannot be encoded as protobuf: {why}"))
}

fn encode_message(schema: View<'_>, name: &str, object: &Value) -> Result<Writer, ApiError> {
    let none = Map::new();
    let object = object.as_object().unwrap_or(&none);
    let mut out = Writer::default();
    let mut written = BTreeSet::new();
    encode_fields(schema, name, object, &mut out, &mut written)?;

    // The version and kind of a whole object are in its envelope.
    for field in object.keys() {
        if !written.contains(field.as_str()) && field != "apiVersion" && field != "kind" {
            return Err(not_encodable(format!("{name} has no number for {field}")));
        }
    }
    Ok(out)
}

fn encode_fields(
    schema: View<'_>,
    name: &str,
    object: &Map<String, Value>,
    out: &mut Writer,
    written: &mut BTreeSet<&'static str>,
) -> Result<(), ApiError> {
    let numbers =
        MESSAGES.get(name).ok_or_else(|| not_encodable(format!("{name} has no protobuf field numbers")))?;

    for (number, entry) in numbers {
        match entry {
            Entry::Inline(inner) => {
                let mut part = Writer::default();
                encode_fields(schema, inner, object, &mut part, written)?;
                out.bytes(*number, &part.0);
            }
            Entry::Field(field) => {
                let Some((value, inner)) = object.get(*field).zip(schema.field(field)) else { continue };
                written.insert(field);
                encode_field(inner, *number, value, out)?;
            }
        }
    }
    Ok(())
}

/// Encodes a field. Lists and maps are repeated fields.
fn encode_field(schema: View<'_>, number: u32, value: &Value, out: &mut Writer) -> Result<(), ApiError> {
    match (schema.kind(), value) {
        (_, Value::Null) => {}
        (Kind::Array(items), Value::Array(list)) => {
            for item in list {
                encode_value(schema.arena.view(*items), number, item, out)?;
            }
        }
        (Kind::Map(values), Value::Object(map)) => {
            for (key, item) in map {
                let entry = encode_map_entry(schema.arena.view(*values), key, item)?;
                out.bytes(number, &entry.0);
            }
        }
        _ => encode_value(schema, number, value, out)?,
    }
    Ok(())
}

fn encode_map_entry(values: View<'_>, key: &str, item: &Value) -> Result<Writer, ApiError> {
    let mut entry = Writer::default();
    entry.bytes(1, key.as_bytes());

    if matches!(values.kind(), Kind::Array(_)) {
        // Lists in maps are wrapped in a message.
        let mut list = Writer::default();
        encode_field(values, 1, item, &mut list)?;
        entry.bytes(2, &list.0);
    } else {
        encode_field(values, 2, item, &mut entry)?;
    }
    Ok(entry)
}

fn encode_value(schema: View<'_>, number: u32, value: &Value, out: &mut Writer) -> Result<(), ApiError> {
    let text = value.as_str().unwrap_or_default();
    match schema.kind() {
        Kind::String => match schema.format() {
            Format::Byte => {
                let bytes = STANDARD.decode(text).map_err(|error| not_encodable(error.to_string()))?;
                out.bytes(number, &bytes);
            }
            Format::DateTime | Format::MicroTime => out.bytes(number, &encode_time(text)?.0),
            Format::Duration => out.bytes(number, &encode_duration(text)?.0),
            _ => out.bytes(number, text.as_bytes()),
        },
        Kind::Integer => out.integer(number, value.as_i64().unwrap_or_default()),
        Kind::Boolean => out.integer(number, value.as_bool().unwrap_or_default().into()),
        Kind::Number => out.double(number, value.as_f64().unwrap_or_default()),
        Kind::Quantity => {
            let mut quantity = Writer::default();
            let shown = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            quantity.bytes(1, shown.as_bytes());
            out.bytes(number, &quantity.0);
        }
        Kind::IntOrString => {
            let mut either = Writer::default();
            either.integer(1, value.is_string().into());
            either.integer(2, value.as_i64().unwrap_or_default());
            either.bytes(3, text.as_bytes());
            out.bytes(number, &either.0);
        }
        Kind::Any => {
            let mut free = Writer::default();
            match Union::of(schema) {
                Some(union) => write_union(union, value, &mut free)?,
                // A struct without fields.
                None if schema.decoded_as().is_some() => {}
                None => free.bytes(1, value.to_string().as_bytes()),
            }
            out.bytes(number, &free.0);
        }
        Kind::Object(_) => {
            let name =
                tags::definition(schema).ok_or_else(|| not_encodable("unnamed message type".to_owned()))?;
            out.bytes(number, &encode_message(schema, name, value)?.0);
        }
        Kind::Array(_) | Kind::Map(_) | Kind::Ref(_) => {
            return Err(not_encodable("nested lists are not supported".to_owned()));
        }
    }
    Ok(())
}

pub(crate) fn encode_named_message(name: &str, value: &Value) -> Result<Vec<u8>, ApiError> {
    Ok(encode_message(schema_of(name)?, name, value)?.0)
}

fn encode_time(text: &str) -> Result<Writer, ApiError> {
    let time = GoTime::parse(text).ok_or_else(|| not_encodable(format!("{text:?} is not a time")))?;
    let (seconds, nanos) = time.to_unix();

    let mut out = Writer::default();
    out.integer(1, seconds);
    out.integer(2, nanos.into());
    Ok(out)
}

fn encode_duration(text: &str) -> Result<Writer, ApiError> {
    let nanos = api_machinery::duration::parse_nanoseconds(text);
    let mut out = Writer::default();
    out.integer(1, nanos.ok_or_else(|| not_encodable(format!("{text:?} is not a duration")))?);
    Ok(out)
}

fn write_union(union: Union, value: &Value, out: &mut Writer) -> Result<(), ApiError> {
    match (union, value) {
        (Union::Schemas | Union::Names, Value::Object(_)) => {
            out.bytes(1, &encode_named_message(SCHEMA, value)?)
        }
        (Union::Allowed, Value::Object(_)) => {
            out.integer(1, 1);
            out.bytes(2, &encode_named_message(SCHEMA, value)?);
        }
        (Union::Allowed, _) => out.integer(1, value.as_bool().unwrap_or_default().into()),
        (_, Value::Array(list)) => {
            for item in list {
                match item.as_str() {
                    Some(name) => out.bytes(2, name.as_bytes()),
                    None => out.bytes(2, &encode_named_message(SCHEMA, item)?),
                }
            }
        }
        _ => {}
    }
    Ok(())
}
