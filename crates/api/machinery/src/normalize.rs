//! The normal form of an object: what a round trip through upstream's Go types and their storage makes of it.
//!
//! Go clients write back what they read in this form, so anything else would look like a change. Fields are dropped or filled
//! in as their [`Presence`] says, and quantities, times and bytes get their canonical text. A value of the wrong type is left
//! alone for [`crate::structural::validate`] to report.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use serde_json::{Map, Value};

use crate::empty_fields::EmptyFields;
use crate::quantity::Quantity;
use crate::resource::Resource;
use crate::schema::{Field, Format, Kind, NodeId, Presence, View, find_field};
use crate::zero_value::{absent_value, is_empty, is_null_when_empty, zero};
use crate::{clock, structural, timestamp};

/// Go's decoder ignores the unused bits of the last character.
const LENIENT_BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// Normalizes an object and returns whether that changed it. Of a custom resource only the metadata has a Go type.
pub fn object(resource: &Resource, object: &mut Value) -> bool {
    normalize_to_stage(resource, object, Stage::Stored)
}

/// Applies the defaults of the schema and of the kind, and normalizes the result.
pub fn with_defaults(resource: &Resource, value: &mut Value) {
    run_with_defaults(resource, value, Stage::Stored);
}

/// Like [`object`], but an empty list or map without `omitempty` does not become null yet. Upstream records field managers
/// in this form, so the sender of such a list owns it. Returns the fields of a built-in object that were empty.
pub fn decoded(resource: &Resource, object: &mut Value) -> EmptyFields {
    let mut normalizer =
        Normalizer { records_empty_fields: resource.defined.is_none(), ..Normalizer::new(Stage::Decoded) };
    normalizer.normalize_object(resource, object);
    normalizer.empty
}

/// Like [`with_defaults`], for the form of [`decoded`].
pub fn decoded_with_defaults(resource: &Resource, value: &mut Value) {
    run_with_defaults(resource, value, Stage::Decoded);
}

/// How far an object is in its round trip.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Decoded,
    Stored,
}

fn normalize_to_stage(resource: &Resource, object: &mut Value, stage: Stage) -> bool {
    let mut normalizer = Normalizer::new(stage);
    normalizer.normalize_object(resource, object);
    normalizer.changed
}

fn run_with_defaults(resource: &Resource, value: &mut Value, stage: Stage) {
    // A zero value that was dropped, or a struct that was filled in, may have defaults: that takes a second pass.
    for _ in 0..2 {
        structural::apply_defaults(value, resource.schema.view());
        (resource.rules.default)(value);
        let changed = normalize_to_stage(resource, value, stage);
        if !changed {
            break;
        }
    }
}

struct Normalizer {
    stage: Stage,
    changed: bool,
    /// Whether `empty` is filled in.
    records_empty_fields: bool,
    empty: EmptyFields,
}

impl Normalizer {
    fn new(stage: Stage) -> Normalizer {
        Normalizer { stage, changed: false, records_empty_fields: false, empty: EmptyFields::default() }
    }

    fn normalize_object(&mut self, resource: &Resource, object: &mut Value) {
        let schema = resource.schema.view();
        if resource.defined.is_none() {
            self.normalize_value(object, schema);
        } else if let Some(metadata) = schema.field("metadata") {
            self.normalize_metadata(object, schema, metadata.id);
        }
    }

    fn normalize_value(&mut self, value: &mut Value, schema: View<'_>) {
        match (schema.kind(), &mut *value) {
            (Kind::Object(fields), Value::Object(object)) => self.normalize_struct(object, fields, schema),
            (Kind::Map(inner), Value::Object(entries)) => {
                let entry_schema = schema.arena.view(*inner);
                for (key, entry) in entries {
                    if self.records_empty_fields && entry.is_null() && entry_schema.format() == Format::Byte {
                        self.empty.push(key, Value::Null);
                    }

                    let start = self.empty.count();
                    self.normalize_element(entry, entry_schema);
                    self.empty.nest(start, key);
                }
            }
            (Kind::Array(inner), Value::Array(items)) => {
                for (index, item) in items.iter_mut().enumerate() {
                    let start = self.empty.count();
                    self.normalize_element(item, schema.arena.view(*inner));
                    self.empty.nest(start, index);
                }
            }
            (Kind::Any, _) => match (schema.decoded_as(), value) {
                (Some(inner), Value::Array(items)) => {
                    for (index, item) in items.iter_mut().enumerate() {
                        let start = self.empty.count();
                        self.normalize_value(item, inner);
                        self.empty.nest(start, index);
                    }
                }
                (Some(inner), value) => self.normalize_value(value, inner),
                (None, _) => {}
            },
            _ => {
                if let Some(canonical) = canonical_scalar(value, schema)
                    && canonical != *value
                {
                    *value = canonical;
                    self.changed = true;
                }
            }
        }
    }

    /// An item of a list or an entry of a map, where null is the zero value. That of a list is null itself.
    fn normalize_element(&mut self, value: &mut Value, schema: View<'_>) {
        if value.is_null() && !matches!(schema.kind(), Kind::Array(_)) {
            *value = zero(schema);
            self.changed |= !value.is_null();
        }
        self.normalize_value(value, schema);
    }

    fn normalize_struct(&mut self, object: &mut Map<String, Value>, fields: &[Field], schema: View<'_>) {
        let mut written = 0;
        let mut dropped = Vec::new();
        for (name, value) in object.iter_mut() {
            let Some(field) = find_field(fields, name) else {
                dropped.push(name.clone());
                continue;
            };

            let inner = schema.arena.view(field.node);
            written += u32::from(inner.presence().is_written());
            if self.records_empty_fields && (is_empty_collection(value, inner) || has_fraction(value, inner))
            {
                self.empty.push(name, value.clone());
            }

            let start = self.empty.count();
            let keep = self.normalize_field(value, inner, field.required);
            self.empty.nest(start, name);
            if !keep {
                dropped.push(name.clone());
            }
        }

        for name in dropped {
            object.remove(&name);
            self.changed = true;
        }

        if schema.written_count() != written {
            self.fill_absent_fields(object, fields, schema);
        }
    }

    /// Adds the fields that Go writes even when they are not set.
    fn fill_absent_fields(&mut self, object: &mut Map<String, Value>, fields: &[Field], schema: View<'_>) {
        for field in fields.iter().filter(|field| schema.arena.node(field.node).presence.is_written()) {
            let inner = schema.arena.view(field.node);
            if !object.contains_key(&field.name) {
                let mut value = absent_value(inner).unwrap_or_default();
                self.normalize_value(&mut value, inner);
                object.insert(field.name.clone(), value);
                self.changed = true;
            }
        }
    }

    /// Normalizes a field that is present and returns whether it stays.
    fn normalize_field(&mut self, value: &mut Value, schema: View<'_>, required: bool) -> bool {
        if value.is_null() {
            let Some(absent) = absent_value(schema) else { return false };
            self.changed |= !absent.is_null();
            *value = absent;
        }
        self.normalize_value(value, schema);

        match schema.presence() {
            Presence::Optional => !is_time(schema) || !is_empty(value, schema),
            Presence::OmitEmpty => !is_empty(value, schema),
            Presence::Nullable => true,
            Presence::Always if self.stage == Stage::Decoded && (value.is_array() || value.is_object()) => {
                true
            }
            Presence::Always => {
                // Typed Rust clients fail on a required time that is null: see `timestamp::fill_required`.
                let becomes_null = is_null_when_empty(schema) && !(required && is_time(schema));
                if becomes_null && !value.is_null() && is_empty(value, schema) {
                    *value = Value::Null;
                    self.changed = true;
                }
                true
            }
        }
    }

    /// Normalizes the metadata of a custom resource and of the resources embedded in it, which share one schema node.
    fn normalize_metadata(&mut self, value: &mut Value, schema: View<'_>, metadata: NodeId) {
        match value {
            _ if schema.id == metadata => self.normalize_value(value, schema),
            Value::Object(fields) => {
                for (name, value) in fields {
                    if (value.is_object() || value.is_array())
                        && let Some(inner) = schema.field(name)
                    {
                        self.normalize_metadata(value, inner, metadata);
                    }
                }
            }
            Value::Array(items) => {
                if let Some(inner) = schema.items() {
                    for item in items.iter_mut() {
                        self.normalize_metadata(item, inner, metadata);
                    }
                }
            }
            _ => {}
        }
    }
}

/// Whether Go decodes the value as a slice or map that is empty and not nil.
fn is_empty_collection(value: &Value, schema: View<'_>) -> bool {
    match value {
        Value::Array(items) => items.is_empty() && matches!(schema.kind(), Kind::Array(_)),
        Value::Object(entries) => entries.is_empty() && matches!(schema.kind(), Kind::Map(_)),
        Value::String(text) => text.is_empty() && schema.format() == Format::Byte,
        _ => false,
    }
}

/// Whether the value is a time with a fraction of a second, which Go keeps until it stores the object.
fn has_fraction(value: &Value, schema: View<'_>) -> bool {
    value.as_str().is_some_and(|text| {
        text.as_bytes().get(19) == Some(&b'.')
            && schema.format() == Format::DateTime
            && clock::parse(text).is_some_and(|time| time.subsec_nanosecond() != 0)
    })
}

/// Whether two values in their normal form are equal apart from the notation of quantities, such as `1Ki` and `1024`.
pub fn is_equivalent(one: &Value, other: &Value, schema: Option<View<'_>>) -> bool {
    let Some(schema) = schema else { return one == other };
    match (one, other) {
        (Value::Object(one), Value::Object(other)) => {
            let is_same = |((name, one), (other_name, other)): ((&String, &Value), (&String, &Value))| {
                name == other_name && (one == other || is_equivalent(one, other, schema.field(name)))
            };
            one.len() == other.len() && one.iter().zip(other).all(is_same)
        }
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len()
                && one.iter().zip(other).all(|(a, b)| is_equivalent(a, b, schema.items()))
        }
        _ if one == other => true,
        _ => {
            *schema.kind() == Kind::Quantity
                && Quantity::from_json(one).is_some_and(|one| Some(one) == Quantity::from_json(other))
        }
    }
}

fn is_time(schema: View<'_>) -> bool {
    matches!(schema.kind(), Kind::String) && matches!(schema.format(), Format::DateTime | Format::MicroTime)
}

/// How Go writes a scalar that it has decoded; `None` if that is how it is written already, or if it does not decode.
fn canonical_scalar(value: &Value, schema: View<'_>) -> Option<Value> {
    match (schema.kind(), value) {
        (Kind::Quantity, Value::String(text)) => Some(Quantity::parse(text.trim()).ok()?.to_string().into()),
        (Kind::Quantity, _) => Some(Quantity::from_json(value)?.to_string().into()),
        (Kind::String, Value::String(text)) => match schema.format() {
            Format::Byte => canonical_base64(text).map(Value::from),
            format => timestamp::canonical(text, format).map(Value::from),
        },
        // Go also decodes a list of numbers as bytes.
        (Kind::String, Value::Array(items)) if schema.format() == Format::Byte => {
            let bytes: Option<Vec<u8>> = items.iter().map(|item| item.as_u64()?.try_into().ok()).collect();
            Some(STANDARD.encode(bytes?).into())
        }
        // A whole float is written without a fraction.
        (Kind::Number, Value::Number(number)) if number.is_f64() => {
            number.as_f64()?.to_string().parse::<i64>().ok().map(Value::from)
        }
        _ => None,
    }
}

/// Base64 without line breaks and without stray bits in its last character.
fn canonical_base64(text: &str) -> Option<String> {
    let bytes = text.as_bytes();
    let is_wrapped = bytes.contains(&b'\n') || bytes.contains(&b'\r');
    if !is_wrapped && STANDARD.decode(&bytes[bytes.len().saturating_sub(4)..]).is_ok() {
        return None;
    }

    Some(STANDARD.encode(LENIENT_BASE64.decode(text.replace(['\r', '\n'], "")).ok()?))
}
