//! Decodes protobuf bodies, as kubectl and client-go send them, into the JSON value of the same object.

use std::cell::{OnceCell, RefCell};

use api_machinery::decode::{self, DecodeError, MAX_DEPTH, MemoryBudget};
use api_machinery::go_time::GoTime;
use api_machinery::resource::Resource;
use api_machinery::schema::{Format, Kind, Presence, View};
use api_machinery::status::ApiError;
use api_machinery::{timestamp, untrusted_json};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};

use crate::tags::{self, Entry, MESSAGES};
use crate::unions::{SCHEMA, Union};
use crate::wire::{self, MAGIC, ProtobufError, Reader, WireValue};

/// A decoded request body.
#[derive(Debug)]
pub struct DecodedRequest {
    /// The object, without the fields that this version does not know.
    pub object: Value,
    /// Describes the first such field that was set.
    pub unknown_field: Option<String>,
}

/// Decodes a stored object. An unknown field is an error, because the next write would lose it.
pub fn decode_object(bytes: &[u8], resource: &Resource) -> Result<Value, ApiError> {
    let envelope = Envelope::read(bytes)?;
    let DecodedRequest { object, unknown_field } =
        envelope.decode(&resource.definition, resource.schema.view(), Origin::Store)?;
    match unknown_field {
        Some(message) => Err(invalid_body(message)),
        None => Ok(object),
    }
}

/// Decodes a client's object. A client of a later version may set unknown fields, which upstream drops.
pub fn decode_request(bytes: &[u8], resource: &Resource) -> Result<DecodedRequest, ApiError> {
    let envelope = Envelope::read(bytes)?;
    envelope.decode(&resource.definition, resource.schema.view(), Origin::Request)
}

/// Decodes an object of the kind that its envelope names, such as `DeleteOptions`.
pub fn decode_any(bytes: &[u8]) -> Result<DecodedRequest, ApiError> {
    let envelope = Envelope::read(bytes)?;
    let name = tags::kind_definition(envelope.api_version, envelope.kind);
    let arena = api_catalog::catalog().arena();
    let id = arena.definition(&name).ok_or_else(|| {
        ApiError::bad_request(format!("no kind {:?} in version {:?}", envelope.kind, envelope.api_version))
    })?;
    envelope.decode(&name, arena.view(id), Origin::Request)
}

/// The version of the object in a body, if that is protobuf.
pub fn api_version(bytes: &[u8]) -> Option<&str> {
    Some(Envelope::read(bytes).ok()?.api_version)
}

/// `runtime.Unknown`: the envelope with the version and kind of an object.
#[derive(Debug, Default)]
struct Envelope<'a> {
    api_version: &'a str,
    kind: &'a str,
    raw: &'a [u8],
}

impl<'a> Envelope<'a> {
    fn read(bytes: &'a [u8]) -> Result<Envelope<'a>, ApiError> {
        let bytes = bytes
            .strip_prefix(MAGIC)
            .ok_or_else(|| ApiError::bad_request("the body does not have the Kubernetes protobuf prefix"))?;
        let mut envelope = Envelope::default();
        envelope.read_fields(bytes).map_err(invalid_body)?;
        Ok(envelope)
    }

    fn read_fields(&mut self, bytes: &'a [u8]) -> Result<(), ProtobufError> {
        let mut reader = Reader::new(bytes);
        while let Some((number, wire)) = reader.next()? {
            match (number, wire) {
                (1, WireValue::Bytes(type_meta)) => self.read_type_meta(type_meta)?,
                (2, WireValue::Bytes(raw)) => self.raw = raw,
                _ => {}
            }
        }
        Ok(())
    }

    fn read_type_meta(&mut self, bytes: &'a [u8]) -> Result<(), ProtobufError> {
        let mut reader = Reader::new(bytes);
        while let Some((number, wire)) = reader.next()? {
            match (number, wire) {
                (1, WireValue::Bytes(text)) => self.api_version = wire::text(text)?,
                (2, WireValue::Bytes(text)) => self.kind = wire::text(text)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn decode(&self, name: &str, schema: View<'_>, origin: Origin) -> Result<DecodedRequest, ApiError> {
        let mut fields = Map::new();
        for (key, text) in [("apiVersion", self.api_version), ("kind", self.kind)] {
            if !text.is_empty() {
                fields.insert(key.to_owned(), text.into());
            }
        }

        let memory = RefCell::default();
        let unknown_field = OnceCell::new();
        let state = DecodeState { origin, depth: 0, memory: &memory, unknown_field: &unknown_field };
        decode_message(schema, name, self.raw, &mut fields, state).map_err(invalid_body)?;
        Ok(DecodedRequest { object: Value::Object(fields), unknown_field: unknown_field.into_inner() })
    }
}

fn invalid_body(error: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("invalid protobuf body: {error}"))
}

/// Where an object comes from. Only a request is refused for [the reserved key](untrusted_json).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Request,
    Store,
}

/// The nesting depth, and the memory that the decoded value takes so far.
#[derive(Clone, Copy)]
struct DecodeState<'a> {
    origin: Origin,
    depth: usize,
    memory: &'a RefCell<MemoryBudget>,
    unknown_field: &'a OnceCell<String>,
}

impl DecodeState<'_> {
    fn deeper(self) -> Self {
        DecodeState { depth: self.depth + 1, ..self }
    }
}

fn decode_message(
    schema: View<'_>,
    name: &str,
    bytes: &[u8],
    out: &mut Map<String, Value>,
    state: DecodeState<'_>,
) -> Result<(), ProtobufError> {
    if state.depth > MAX_DEPTH {
        return Err(DecodeError::TooDeep.into());
    }

    // Searching by name compares long strings, and is only needed for inlined messages.
    let numbers = match tags::numbers(schema) {
        Some((own_name, numbers)) if own_name == name => Some(numbers),
        _ => MESSAGES.get(name),
    };
    let numbers = numbers.ok_or_else(|| ProtobufError::NoFieldNumbers { message: name.to_owned() })?;

    let mut reader = Reader::new(bytes);
    while let Some((number, wire)) = reader.next()? {
        match numbers.get(&number) {
            Some(Entry::Inline(inner)) => decode_message(schema, inner, wire.bytes()?, out, state.deeper())?,
            Some(Entry::Field(field)) => {
                let Some(inner) = schema.field(field) else { continue };
                decode_field(inner, field, wire, out, state)?;
            }
            None if wire.is_zero() => {}
            None => {
                state.unknown_field.get_or_init(|| format!("unknown field number {number} in {name}"));
            }
        }
    }
    Ok(())
}

/// Adds one occurrence of a field. Lists and maps are repeated fields, with an occurrence for each item.
fn decode_field(
    schema: View<'_>,
    field: &str,
    wire: WireValue<'_>,
    out: &mut Map<String, Value>,
    state: DecodeState<'_>,
) -> Result<(), ProtobufError> {
    if matches!(schema.kind(), Kind::Array(_) | Kind::Map(_)) && !out.contains_key(field) {
        state.memory.borrow_mut().charge_field(field, out.len())?;
    }

    match schema.kind() {
        Kind::Array(items) => {
            let item = decode_value(schema.arena.view(*items), wire, state)?.unwrap_or(Value::Null);
            if let Value::Array(list) = out.entry(field).or_insert_with(|| json!([])) {
                state.memory.borrow_mut().charge_item()?;
                list.push(item);
            }
        }
        Kind::Map(values) => {
            let (key, item) = decode_map_entry(schema.arena.view(*values), wire.bytes()?, state)?;
            if let Value::Object(map) = out.entry(field).or_insert_with(|| json!({})) {
                if state.origin == Origin::Request {
                    untrusted_json::check_key(&key).map_err(DecodeError::from)?;
                }
                state.memory.borrow_mut().charge_field(&key, map.len())?;
                map.insert(key, item);
            }
        }
        _ => {
            // Go sends non-pointer fields even when they are unset.
            if wire.is_zero() && schema.presence() == Presence::OmitEmpty {
                return Ok(());
            }
            if let Some(found) = decode_value(schema, wire, state)? {
                state.memory.borrow_mut().charge_field(field, out.len())?;
                out.insert(field.to_owned(), found);
            }
        }
    }
    Ok(())
}

/// One entry of a map: its key and value are fields 1 and 2.
fn decode_map_entry(
    values: View<'_>,
    bytes: &[u8],
    state: DecodeState<'_>,
) -> Result<(String, Value), ProtobufError> {
    let mut key = String::new();
    let mut item = None;
    let mut reader = Reader::new(bytes);
    while let Some((number, wire)) = reader.next()? {
        match (number, values.kind()) {
            (1, _) => key = wire::text(wire.bytes()?)?.to_owned(),
            // Lists in maps are wrapped in a message.
            (2, Kind::Array(_)) => {
                let mut list = Map::from_iter([("items".to_owned(), json!([]))]);
                let mut inner = Reader::new(wire.bytes()?);
                while let Some((_, wire)) = inner.next()? {
                    decode_field(values, "items", wire, &mut list, state.deeper())?;
                }
                item = list.remove("items");
            }
            (2, _) => item = decode_value(values, wire, state.deeper())?,
            _ => {}
        }
    }

    Ok((key, item.unwrap_or_else(|| absent_map_value(values))))
}

/// The zero value of a map entry that has only a key.
fn absent_map_value(values: View<'_>) -> Value {
    match values.kind() {
        Kind::Object(_) | Kind::Map(_) => json!({}),
        Kind::Array(_) => json!([]),
        Kind::Quantity => json!("0"),
        Kind::String if values.format() == Format::DateTime => json!(timestamp::ZERO),
        _ => json!(""),
    }
}

/// A single value; `None` is a time that was not set.
fn decode_value(
    schema: View<'_>,
    wire: WireValue<'_>,
    state: DecodeState<'_>,
) -> Result<Option<Value>, ProtobufError> {
    Ok(Some(match schema.kind() {
        Kind::String => match schema.format() {
            Format::Byte => STANDARD.encode(wire.bytes()?).into(),
            Format::DateTime => return decode_time(wire.bytes()?, GoTime::rfc3339),
            Format::MicroTime => return decode_time(wire.bytes()?, GoTime::rfc3339_micro),
            Format::Duration => {
                let nanos = first_field(wire.bytes()?)?.map_or(Ok(0), WireValue::integer)?;
                format!("{nanos}ns").into()
            }
            // Go's strings hold any bytes, such as a message that was cut within a character. Its JSON replaces them too.
            _ => String::from_utf8_lossy(wire.bytes()?).into(),
        },
        Kind::Integer => wire.integer()?.into(),
        Kind::Boolean => (wire.integer()? != 0).into(),
        Kind::Number => json!(wire.double()?),
        Kind::Quantity => match first_field(wire.bytes()?)? {
            Some(text) => wire::text(text.bytes()?)?.into(),
            None => "0".into(),
        },
        Kind::IntOrString => decode_int_or_string(wire.bytes()?)?,
        Kind::Any => match Union::of(schema) {
            Some(union) => read_union(union, wire.bytes()?, state.deeper())?,
            // A struct without fields.
            None if schema.decoded_as().is_some() => json!({}),
            // Free-form JSON travels as bytes in a message of its own.
            None => match first_field(wire.bytes()?)? {
                Some(raw) if state.origin == Origin::Store => decode::stored_json(raw.bytes()?)?,
                Some(raw) => decode::json(raw.bytes()?, None)?.value,
                None => return Ok(None),
            },
        },
        Kind::Object(_) => {
            let name = tags::definition(schema).ok_or(ProtobufError::UnnamedMessage)?;
            let mut fields = Map::new();
            decode_message(schema, name, wire.bytes()?, &mut fields, state.deeper())?;
            Value::Object(fields)
        }
        Kind::Array(_) | Kind::Map(_) | Kind::Ref(_) => {
            return Err(ProtobufError::NestedList);
        }
    }))
}

/// Field 1 of a message that has no other of interest.
fn first_field(bytes: &[u8]) -> Result<Option<WireValue<'_>>, ProtobufError> {
    let mut reader = Reader::new(bytes);
    while let Some((number, wire)) = reader.next()? {
        if number == 1 {
            return Ok(Some(wire));
        }
    }
    Ok(None)
}

fn decode_time(bytes: &[u8], write: fn(GoTime) -> String) -> Result<Option<Value>, ProtobufError> {
    if bytes.is_empty() {
        return Ok(None);
    }

    let mut seconds = 0;
    let mut nanos = 0;
    let mut reader = Reader::new(bytes);
    while let Some((number, wire)) = reader.next()? {
        match number {
            1 => seconds = wire.integer()?,
            2 => nanos = i32::try_from(wire.integer()?).map_err(|_| ProtobufError::TimeOutOfRange)?,
            _ => {}
        }
    }

    let time = GoTime::from_unix(seconds, nanos).ok_or(ProtobufError::TimeOutOfRange)?;
    Ok(Some(write(time).into()))
}

fn decode_int_or_string(bytes: &[u8]) -> Result<Value, ProtobufError> {
    let mut is_text = false;
    let mut number = 0;
    let mut text = "";
    let mut reader = Reader::new(bytes);
    while let Some((field, wire)) = reader.next()? {
        match field {
            1 => is_text = wire.integer()? == 1,
            2 => number = wire.integer()?,
            3 => text = wire::text(wire.bytes()?)?,
            _ => {}
        }
    }

    Ok(if is_text { text.into() } else { number.into() })
}

fn read_union(union: Union, bytes: &[u8], state: DecodeState<'_>) -> Result<Value, ProtobufError> {
    let mut schema = None;
    let mut allows = false;
    let mut list = Vec::new();
    let mut reader = Reader::new(bytes);
    while let Some((number, wire)) = reader.next()? {
        match (union, number) {
            (Union::Schemas | Union::Names, 1) | (Union::Allowed, 2) => {
                schema = Some(read_schema(wire.bytes()?, state)?);
            }
            (Union::Allowed, 1) => allows = wire.integer()? != 0,
            (Union::Schemas, 2) => {
                state.memory.borrow_mut().charge_item()?;
                list.push(read_schema(wire.bytes()?, state)?);
            }
            (Union::Names, 2) => {
                state.memory.borrow_mut().charge_item()?;
                list.push(wire::text(wire.bytes()?)?.into());
            }
            _ => {}
        }
    }

    Ok(match schema {
        Some(schema) => schema,
        None if union == Union::Allowed => allows.into(),
        None => list.into(),
    })
}

fn read_schema(bytes: &[u8], state: DecodeState<'_>) -> Result<Value, ProtobufError> {
    let arena = api_catalog::catalog().arena();
    let id = arena.definition(SCHEMA).ok_or(ProtobufError::NoSchemaDefinition)?;
    let mut fields = Map::new();
    decode_message(arena.view(id), SCHEMA, bytes, &mut fields, state.deeper())?;
    Ok(Value::Object(fields))
}
