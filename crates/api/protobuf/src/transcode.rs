//! Encodes compact JSON as protobuf in one pass, without decoding it.
//!
//! The bytes are those of `encode`, which defines the format and takes over for anything unusual.

use std::borrow::Cow;
use std::ops::Range;

use api_machinery::encode::parse_nested;
use api_machinery::go_time::GoTime;
use api_machinery::reprint;
use api_machinery::scan::{self, Cursor};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::encode::{ENVELOPE_END, encode_by_kind, envelope_start};
use crate::plan::{Plan, Type};
use crate::tags;
use crate::wire::Writer;

/// Encodes the objects of one kind.
#[derive(Debug)]
pub struct Transcoder {
    api_version: String,
    kind: String,
    plan: Option<&'static Plan>,
    envelope: Vec<u8>,
}

impl Transcoder {
    /// For objects with this `apiVersion` and `kind`.
    pub fn new(api_version: &str, kind: &str) -> Transcoder {
        let id = api_catalog::catalog().arena().definition(&tags::kind_definition(api_version, kind));
        let plan = id.and_then(Plan::of);
        let envelope = envelope_start(api_version, kind).0;
        Transcoder { api_version: api_version.to_owned(), kind: kind.to_owned(), plan, envelope }
    }

    /// The message of an object, without an envelope. `None` if it is of another kind, or if [`crate::encode_response`]
    /// fails for it.
    pub fn message(&self, json: &[u8]) -> Option<Vec<u8>> {
        if let Some(message) = self.in_one_pass(json) {
            return Some(message);
        }

        let object = parse_nested(json).ok()?;
        if object["apiVersion"] != self.api_version || object["kind"] != self.kind {
            return None;
        }
        Some(encode_by_kind(&object).ok()?.0)
    }

    pub(crate) fn in_one_pass(&self, json: &[u8]) -> Option<Vec<u8>> {
        let out = Writer(Vec::with_capacity(json.len()));
        let mut pass = Pass { json, out, parts: Vec::with_capacity(64), scratch: Vec::new() };
        let mut type_meta = TypeMeta::default();
        pass.write_fields(self.plan?, &mut Cursor::new(json), &mut type_meta)?;

        let is_this_kind = type_meta.api_version == Some(self.api_version.as_bytes())
            && type_meta.kind == Some(self.kind.as_bytes());
        is_this_kind.then_some(pass.out.0)
    }

    /// What precedes a message of this length in a response. [`ENVELOPE_END`] follows it.
    pub fn response_head(&self, message_bytes: usize) -> Vec<u8> {
        let mut head = Writer(self.envelope.clone());
        head.length(2, message_bytes);
        head.0
    }

    /// The same in a watch event of this type.
    pub fn event_head(&self, kind: &str, message_bytes: usize) -> Vec<u8> {
        let response = self.response_head(message_bytes);
        let mut extension = Writer::default();
        let response_bytes = response.len() + message_bytes + ENVELOPE_END.len();
        extension.length(1, response_bytes);

        // The frame starts with its length, which is filled in below.
        let mut head = Writer(Vec::with_capacity(response.len() + 32));
        head.0.extend_from_slice(&[0; 4]);
        head.bytes(1, kind.as_bytes());
        head.length(2, extension.0.len() + response_bytes);
        head.0.extend_from_slice(&extension.0);

        let frame_bytes = u32::try_from(head.0.len() - 4 + response_bytes).unwrap_or(u32::MAX);
        head.0[..4].copy_from_slice(&frame_bytes.to_be_bytes());
        head.0.extend_from_slice(&response);
        head.0
    }
}

#[derive(Default)]
struct TypeMeta<'a> {
    api_version: Option<&'a [u8]>,
    kind: Option<&'a [u8]>,
}

/// A field that has been written, in the order of the JSON.
struct Part {
    rank: usize,
    /// Relative to the start of its message.
    bytes: Range<usize>,
}

fn has_ascending_ranks(parts: &[Part]) -> bool {
    parts.is_sorted_by(|a, b| a.rank < b.rank)
}

fn copy_parts(parts: &[Part], message: &[u8], out: &mut Writer) {
    for part in parts {
        out.0.extend_from_slice(&message[part.bytes.clone()]);
    }
}

struct Pass<'a> {
    json: &'a [u8],
    out: Writer,
    /// The fields of the messages that are open.
    parts: Vec<Part>,
    scratch: Vec<u8>,
}

impl<'a> Pass<'a> {
    /// The fields of a message. An `apiVersion` and a `kind` that have no number go to `type_meta`.
    fn write_fields(
        &mut self,
        plan: &Plan,
        cursor: &mut Cursor<'a>,
        type_meta: &mut TypeMeta<'a>,
    ) -> Option<()> {
        let start = self.out.0.len();
        let first_part = self.parts.len();
        let mut next = 0;
        cursor.members(|key, cursor| {
            let name = scan::unquoted(key);
            let is_named = |at: &usize| plan.fields[*at].name.as_bytes() == name;
            // Stored keys are mostly in the plan's order, so the search starts after the last match.
            let Some(at) = (next..plan.fields.len()).chain(0..next).find(is_named) else {
                match name {
                    b"apiVersion" => type_meta.api_version = Some(scan::unquoted(cursor.skip()?)),
                    b"kind" => type_meta.kind = Some(scan::unquoted(cursor.skip()?)),
                    _ => return None,
                }
                return Some(());
            };

            let field = &plan.fields[at];
            let from = self.out.0.len() - start;
            next = at + 1;
            self.write_field(&field.kind, field.number, cursor)?;
            self.parts.push(Part { rank: field.rank, bytes: from..self.out.0.len() - start });
            Some(())
        })?;

        if !plan.inlined.is_empty() || !has_ascending_ranks(&self.parts[first_part..]) {
            self.reorder(plan, start, first_part)?;
        }
        self.parts.truncate(first_part);
        Some(())
    }

    /// Puts the fields after `start` in the order of their numbers, and wraps those of inlined messages.
    fn reorder(&mut self, plan: &Plan, start: usize, first_part: usize) -> Option<()> {
        let Pass { out, parts, scratch, .. } = self;
        parts[first_part..].sort_unstable_by_key(|part| part.rank);
        let mut rest = &parts[first_part..];
        // Equal ranks mean that the JSON has a field twice.
        if !has_ascending_ranks(rest) {
            return None;
        }

        scratch.clear();
        scratch.extend_from_slice(&out.0[start..]);
        out.0.truncate(start);

        for (number, ranks) in &plan.inlined {
            let first = rest.partition_point(|part| part.rank < ranks.start);
            let end = rest.partition_point(|part| part.rank < ranks.end);
            copy_parts(&rest[..first], scratch, out);

            let inlined = &rest[first..end];
            out.length(*number, inlined.iter().map(|part| part.bytes.len()).sum());
            copy_parts(inlined, scratch, out);
            rest = &rest[end..];
        }
        copy_parts(rest, scratch, out);

        Some(())
    }

    /// A field that holds what `write` appends.
    fn write_nested(&mut self, number: u32, write: impl FnOnce(&mut Self) -> Option<()>) -> Option<()> {
        let start = self.out.open(number);
        write(self)?;
        self.out.close(start);
        Some(())
    }

    /// A field. Lists and maps are repeated fields.
    fn write_field(&mut self, kind: &Type, number: u32, cursor: &mut Cursor<'a>) -> Option<()> {
        if self.json.get(cursor.position()) == Some(&b'n') {
            return (cursor.skip()? == b"null").then_some(());
        }

        match kind {
            Type::List(items) => cursor.items(|cursor| self.write_value(items, number, cursor)),
            Type::Map(values) => self.write_map(values, number, cursor),
            _ => self.write_value(kind, number, cursor),
        }
    }

    /// `None` unless the keys are sorted, which is how `encode` writes them.
    fn write_map(&mut self, values: &Type, number: u32, cursor: &mut Cursor<'a>) -> Option<()> {
        let mut previous = None;
        cursor.members(|key, cursor| {
            if previous.is_some_and(|previous| !reprint::is_ascending(previous, key)) {
                return None;
            }
            previous = Some(key);

            self.write_nested(number, |pass| {
                pass.out.bytes(1, &string_bytes(key)?);
                match values {
                    // Lists in maps are wrapped in a message.
                    Type::List(_) => pass.write_nested(2, |pass| pass.write_field(values, 1, cursor)),
                    _ => pass.write_field(values, 2, cursor),
                }
            })
        })
    }

    fn write_value(&mut self, kind: &Type, number: u32, cursor: &mut Cursor<'a>) -> Option<()> {
        if let Type::Message(id) = kind {
            return self.write_nested(number, |pass| {
                pass.write_fields(Plan::of(*id)?, cursor, &mut TypeMeta::default())
            });
        }
        write_scalar(kind, number, cursor.skip()?, &mut self.out)
    }
}

/// A value that is not encoded member by member.
fn write_scalar(kind: &Type, number: u32, json: &[u8], out: &mut Writer) -> Option<()> {
    match kind {
        Type::Text => out.bytes(number, &string_bytes(json)?),
        Type::Base64 => out.bytes(number, &STANDARD.decode(string_bytes(json)?).ok()?),
        Type::Integer => out.integer(number, parse_integer(json)?),
        Type::Boolean => out.integer(number, (json == b"true").into()),
        Type::Number => out.double(number, serde_json::from_slice(json).ok()?),
        _ => {
            let start = out.open(number);
            write_wrapper_fields(kind, json, out)?;
            out.close(start);
        }
    }
    Some(())
}

/// The fields of a message that is a single value in JSON.
fn write_wrapper_fields(kind: &Type, json: &[u8], out: &mut Writer) -> Option<()> {
    match kind {
        Type::Time => {
            let (seconds, nanos) = GoTime::parse(&scan::decode_string(json)?)?.to_unix();
            out.integer(1, seconds);
            out.integer(2, nanos.into());
        }
        Type::Quantity => out.bytes(1, &string_bytes(json)?),
        Type::IntOrString => {
            let name = string_bytes(json);
            out.integer(1, name.is_some().into());
            out.integer(2, if name.is_some() { 0 } else { parse_integer(json)? });
            out.bytes(3, &name.unwrap_or_default());
        }
        Type::Json => {
            let start = out.open(1);
            reprint::write(json, &mut out.0)?;
            out.close(start);
        }
        Type::Empty => {}
        _ => return None,
    }
    Some(())
}

/// The bytes of a string; `None` for another value.
fn string_bytes(json: &[u8]) -> Option<Cow<'_, [u8]>> {
    match json {
        [b'"', text @ .., b'"'] if !text.contains(&b'\\') => Some(Cow::Borrowed(text)),
        [b'"', ..] => Some(Cow::Owned(scan::decode_string(json)?.into_owned().into_bytes())),
        _ => None,
    }
}

fn parse_integer(json: &[u8]) -> Option<i64> {
    std::str::from_utf8(json).ok()?.parse().ok()
}
