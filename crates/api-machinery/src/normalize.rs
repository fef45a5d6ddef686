//! The normal form of an object: what a round trip through upstream's Go types and their storage makes of it.
//!
//! Go clients write back what they read in this form, so anything else would look like a change. Fields are dropped or filled
//! in as their [`Presence`] says, and quantities, times and bytes get their canonical text. A value of the wrong type is left
//! alone for [`crate::structural::validate`] to report.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use serde_json::{Map, Value};

use crate::quantity::Quantity;
use crate::resource::Resource;
use crate::schema::{Field, Format, Kind, NodeId, Presence, View, find_field};
use crate::zero_value::{absent_value, is_empty, is_null_when_empty, zero};
use crate::{structural, timestamp};

/// Go's decoder ignores the unused bits of the last character.
const LENIENT_BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// Normalizes an object and returns whether that changed it. Of a custom resource only the metadata has a Go type.
pub fn object(resource: &Resource, object: &mut Value) -> bool {
    run(resource, object, Stage::Stored)
}

/// Applies the defaults of the schema and of the kind, and normalizes the result.
pub fn with_defaults(resource: &Resource, value: &mut Value) {
    run_with_defaults(resource, value, Stage::Stored);
}

/// Like [`object`], but an empty list or map without `omitempty` does not become null yet. Upstream records field managers
/// in this form, so the sender of such a list owns it.
pub fn decoded(resource: &Resource, object: &mut Value) {
    run(resource, object, Stage::Decoded);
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

fn run(resource: &Resource, object: &mut Value, stage: Stage) -> bool {
    let schema = resource.schema.view();
    let mut normalizer = Normalizer { stage, changed: false };
    if resource.defined.is_none() {
        normalizer.value(object, schema);
    } else if let Some(metadata) = schema.field("metadata") {
        normalizer.metadata(object, schema, metadata.id);
    }
    normalizer.changed
}

fn run_with_defaults(resource: &Resource, value: &mut Value, stage: Stage) {
    let pass = |value: &mut Value| {
        structural::apply_defaults(value, resource.schema.view());
        (resource.rules.default)(value);
        run(resource, value, stage)
    };
    // A zero value that was dropped, or a struct that was filled in, may have defaults.
    if pass(value) {
        pass(value);
    }
}

struct Normalizer {
    stage: Stage,
    changed: bool,
}

impl Normalizer {
    fn value(&mut self, value: &mut Value, schema: View<'_>) {
        match (schema.kind(), &mut *value) {
            (Kind::Object(fields), Value::Object(object)) => self.fields(object, fields, schema),
            (Kind::Map(inner), Value::Object(entries)) => {
                entries.values_mut().for_each(|entry| self.element(entry, schema.arena.view(*inner)));
            }
            (Kind::Array(inner), Value::Array(items)) => {
                items.iter_mut().for_each(|item| self.element(item, schema.arena.view(*inner)));
            }
            (Kind::Any, _) => match (schema.decoded_as(), value) {
                (Some(inner), Value::Array(items)) => {
                    items.iter_mut().for_each(|item| self.value(item, inner))
                }
                (Some(inner), value) => self.value(value, inner),
                (None, _) => {}
            },
            _ => {
                if let Some(canonical) = canonical(value, schema).filter(|canonical| canonical != &*value) {
                    *value = canonical;
                    self.changed = true;
                }
            }
        }
    }

    /// An item of a list or an entry of a map, where null is the zero value.
    fn element(&mut self, value: &mut Value, schema: View<'_>) {
        if value.is_null() {
            *value = zero(schema);
            self.changed |= !value.is_null();
        }
        self.value(value, schema);
    }

    fn fields(&mut self, object: &mut Map<String, Value>, fields: &[Field], schema: View<'_>) {
        let (mut written, mut dropped) = (0, Vec::new());
        for (name, value) in object.iter_mut() {
            let keep = find_field(fields, name).is_some_and(|field| {
                let inner = schema.arena.view(field.node);
                written += u32::from(inner.presence().is_written());
                self.field(value, inner, field.required)
            });
            if !keep {
                dropped.push(name.clone());
            }
        }
        for name in dropped {
            object.remove(&name);
            self.changed = true;
        }
        if schema.written_count() == written {
            return;
        }
        for field in fields.iter().filter(|field| schema.arena.node(field.node).presence.is_written()) {
            let inner = schema.arena.view(field.node);
            if !object.contains_key(&field.name) {
                let mut value = absent_value(inner).unwrap_or_default();
                self.value(&mut value, inner);
                object.insert(field.name.clone(), value);
                self.changed = true;
            }
        }
    }

    /// Normalizes a field that is present and returns whether it stays.
    fn field(&mut self, value: &mut Value, schema: View<'_>, required: bool) -> bool {
        if value.is_null() {
            let Some(absent) = absent_value(schema) else { return false };
            self.changed |= !absent.is_null();
            *value = absent;
        }
        self.value(value, schema);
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
    fn metadata(&mut self, value: &mut Value, schema: View<'_>, metadata: NodeId) {
        match value {
            _ if schema.id == metadata => self.value(value, schema),
            Value::Object(fields) => {
                for (name, value) in
                    fields.iter_mut().filter(|(_, value)| value.is_object() || value.is_array())
                {
                    if let Some(inner) = schema.field(name) {
                        self.metadata(value, inner, metadata);
                    }
                }
            }
            Value::Array(items) => {
                if let Some(inner) = schema.items() {
                    items.iter_mut().for_each(|item| self.metadata(item, inner, metadata));
                }
            }
            _ => {}
        }
    }
}

fn is_time(schema: View<'_>) -> bool {
    matches!(schema.kind(), Kind::String) && matches!(schema.format(), Format::DateTime | Format::MicroTime)
}

/// How Go writes a scalar that it has decoded; `None` if that is how it is written already, or if it does not decode.
fn canonical(value: &Value, schema: View<'_>) -> Option<Value> {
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
