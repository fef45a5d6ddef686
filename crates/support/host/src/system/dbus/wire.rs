//! The D-Bus wire format, for the few types that Skiff uses. Pure and bounded.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;

use rustix::fd::OwnedFd;

const MAX_MESSAGE_BYTES: usize = 64 << 10;
/// Bytes before the list of header fields.
const FIXED_HEADER_BYTES: usize = 16;
/// Type codes that can be decoded.
const DECODABLE_TYPES: &str = "sogbiuhtv";

pub(super) const PATH: u8 = 1;
pub(super) const INTERFACE: u8 = 2;
pub(super) const MEMBER: u8 = 3;
pub(super) const ERROR: u8 = 4;
pub(super) const REPLY: u8 = 5;
pub(super) const DESTINATION: u8 = 6;
const SIGNATURE: u8 = 8;
const DESCRIPTORS: u8 = 9;

/// One value in a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// `STRING`.
    Text(String),
    /// `OBJECT_PATH`.
    Path(String),
    /// `SIGNATURE`.
    Signature(String),
    /// `BOOLEAN`.
    Bool(bool),
    /// `INT32`.
    I32(i32),
    /// `UINT32`.
    U32(u32),
    /// `UINT64`.
    U64(u64),
    /// `UNIX_FD`: an index into the message's file descriptors.
    Descriptor(u32),
    /// `VARIANT`.
    Variant(Box<Value>),
    /// An array of structs with this signature. Encoded only: no reply that Skiff reads contains one.
    Structures(&'static str, Vec<Vec<Value>>),
    /// An array of `BYTE`. Encoded only.
    Bytes(Vec<u8>),
    /// An array of `UINT32`. Encoded only.
    Numbers(Vec<u32>),
}

impl Value {
    fn code(&self) -> Cow<'static, str> {
        let code = match self {
            Self::Text(_) => "s",
            Self::Path(_) => "o",
            Self::Signature(_) => "g",
            Self::Bool(_) => "b",
            Self::I32(_) => "i",
            Self::U32(_) => "u",
            Self::U64(_) => "t",
            Self::Descriptor(_) => "h",
            Self::Variant(_) => "v",
            Self::Bytes(_) => "ay",
            Self::Numbers(_) => "au",
            Self::Structures(types, _) => return format!("a({types})").into(),
        };
        code.into()
    }
}

/// The message type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A method call.
    Call = 1,
    /// A method's reply.
    Return = 2,
    /// An error reply.
    Error = 3,
    /// A signal.
    Signal = 4,
}

/// One message.
#[derive(Debug)]
pub struct Message {
    /// Message type.
    pub kind: Kind,
    /// Serial number, to which replies refer.
    pub serial: u32,
    /// Header fields by code.
    pub fields: BTreeMap<u8, Value>,
    /// Arguments.
    pub body: Vec<Value>,
    /// Attached file descriptors.
    pub descriptors: Vec<OwnedFd>,
}

impl Message {
    /// Decodes the first message and returns it with its length; `None` until it is complete.
    pub fn decode_first(bytes: &[u8]) -> io::Result<Option<(Self, usize)>> {
        let Some(size) = first_message_size(bytes)? else { return Ok(None) };
        let Some(encoded) = bytes.get(..size) else { return Ok(None) };
        Ok(Some((Self::decode(encoded)?, size)))
    }

    /// A string-like header field; empty if absent.
    pub(super) fn text(&self, field: u8) -> &str {
        match self.fields.get(&field) {
            Some(Value::Text(text) | Value::Path(text)) => text,
            _ => "",
        }
    }

    pub(super) fn number(&self, field: u8) -> u32 {
        if let Some(Value::U32(number)) = self.fields.get(&field) { *number } else { 0 }
    }

    /// Encodes the message.
    pub fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        for value in &self.body {
            put_value(&mut body, value);
        }

        let mut fields = self.fields.clone();
        if !self.body.is_empty() {
            fields.insert(SIGNATURE, Value::Signature(self.body.iter().map(Value::code).collect()));
        }
        if !self.descriptors.is_empty() {
            fields.insert(DESCRIPTORS, Value::U32(length_as_u32(self.descriptors.len())));
        }

        let mut bytes = vec![b'l', self.kind as u8, 0, 1];
        bytes.extend(length_as_u32(body.len()).to_le_bytes());
        bytes.extend(self.serial.to_le_bytes());
        bytes.extend([0; 4]);
        for (field, value) in fields {
            align(&mut bytes, 8);
            bytes.push(field);
            put_value(&mut bytes, &Value::Variant(Box::new(value)));
        }
        let fields_length = length_as_u32(bytes.len() - FIXED_HEADER_BYTES).to_le_bytes();
        bytes[FIXED_HEADER_BYTES - 4..FIXED_HEADER_BYTES].copy_from_slice(&fields_length);

        align(&mut bytes, 8);
        bytes.extend(body);
        bytes
    }

    fn decode(bytes: &[u8]) -> io::Result<Self> {
        let kind = match bytes.get(1) {
            Some(1) => Kind::Call,
            Some(2) => Kind::Return,
            Some(3) => Kind::Error,
            Some(4) => Kind::Signal,
            _ => return Err(invalid_message("unknown message type")),
        };

        let mut reader = Reader { bytes, at: 4 };
        let body_length = reader.read_u32()? as usize;
        let serial = reader.read_u32()?;
        let fields_end = FIXED_HEADER_BYTES + reader.read_u32()? as usize;

        let mut fields = BTreeMap::new();
        while reader.at < fields_end {
            reader.align(8)?;
            let field = reader.take(1)?[0];
            fields.insert(field, reader.variant()?);
        }

        reader.align(8)?;
        let encoded_body = reader.take(body_length)?;
        let body = match fields.get(&SIGNATURE) {
            Some(Value::Signature(signature)) => decode_body(encoded_body, signature, kind)?,
            _ => Vec::new(),
        };
        Ok(Self { kind, serial, fields, body, descriptors: Vec::new() })
    }

    pub(super) fn promised_descriptors(&self) -> usize {
        self.number(DESCRIPTORS) as usize
    }
}

fn decode_body(bytes: &[u8], signature: &str, kind: Kind) -> io::Result<Vec<Value>> {
    // Unsolicited signals may have arguments of unsupported types.
    if kind == Kind::Signal && !signature.chars().all(|code| DECODABLE_TYPES.contains(code)) {
        return Ok(Vec::new());
    }

    let mut reader = Reader { bytes, at: 0 };
    signature.chars().map(|code| reader.value(code)).collect()
}

/// The length of the first message, once its header is complete.
fn first_message_size(bytes: &[u8]) -> io::Result<Option<usize>> {
    if bytes.len() < FIXED_HEADER_BYTES {
        return Ok(None);
    }
    if bytes[0] != b'l' || bytes[3] != 1 {
        return Err(invalid_message("unsupported byte order or version"));
    }

    let mut reader = Reader { bytes, at: 4 };
    let body = reader.read_u32()? as usize;
    reader.at = FIXED_HEADER_BYTES - 4;
    let fields = reader.read_u32()? as usize;
    let size = body.saturating_add(FIXED_HEADER_BYTES + fields.saturating_add(7) / 8 * 8);
    if size > MAX_MESSAGE_BYTES { Err(invalid_message("too long")) } else { Ok(Some(size)) }
}

fn length_as_u32(length: usize) -> u32 {
    u32::try_from(length).expect("messages of ours are short")
}

fn invalid_message(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid D-Bus message: {reason}"))
}

fn truncated_message() -> io::Error {
    invalid_message("truncated")
}

fn align(bytes: &mut Vec<u8>, to: usize) {
    bytes.resize(bytes.len().next_multiple_of(to), 0);
}

fn put_u32(bytes: &mut Vec<u8>, number: u32) {
    align(bytes, 4);
    bytes.extend(number.to_le_bytes());
}

fn put_value(bytes: &mut Vec<u8>, value: &Value) {
    match value {
        Value::Text(text) | Value::Path(text) => {
            put_u32(bytes, length_as_u32(text.len()));
            bytes.extend(text.bytes().chain([0]));
        }
        Value::Signature(text) => {
            bytes.push(u8::try_from(text.len()).expect("signatures of ours are short"));
            bytes.extend(text.bytes().chain([0]));
        }
        Value::Bool(value) => put_u32(bytes, u32::from(*value)),
        Value::I32(value) => put_u32(bytes, value.cast_unsigned()),
        Value::U32(value) | Value::Descriptor(value) => put_u32(bytes, *value),
        Value::U64(value) => {
            align(bytes, 8);
            bytes.extend(value.to_le_bytes());
        }
        Value::Variant(value) => {
            put_value(bytes, &Value::Signature(value.code().into_owned()));
            put_value(bytes, value);
        }
        Value::Bytes(items) => {
            put_u32(bytes, items.len() as u32);
            bytes.extend(items);
        }
        Value::Numbers(items) => {
            put_u32(bytes, size_of_val(items.as_slice()) as u32);
            for item in items {
                put_u32(bytes, *item);
            }
        }
        Value::Structures(_, structures) => put_structures(bytes, structures),
    }
}

fn put_structures(bytes: &mut Vec<u8>, structures: &[Vec<Value>]) {
    put_u32(bytes, 0);
    let length_field = bytes.len() - 4..bytes.len();

    // An array's length does not count the padding before its first element.
    align(bytes, 8);
    let start = bytes.len();
    for structure in structures {
        align(bytes, 8);
        for value in structure {
            put_value(bytes, value);
        }
    }

    let length = length_as_u32(bytes.len() - start);
    bytes[length_field].copy_from_slice(&length.to_le_bytes());
}

struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> io::Result<&'a [u8]> {
        let end = self.at.checked_add(count).ok_or_else(truncated_message)?;
        let taken = self.bytes.get(self.at..end).ok_or_else(truncated_message)?;
        self.at = end;
        Ok(taken)
    }

    fn align(&mut self, to: usize) -> io::Result<()> {
        self.take(self.at.next_multiple_of(to) - self.at).map(drop)
    }

    fn read_u32(&mut self) -> io::Result<u32> {
        self.align(4)?;
        self.take(4)?.try_into().map(u32::from_le_bytes).map_err(|_| truncated_message())
    }

    fn read_string(&mut self, length: usize) -> io::Result<String> {
        let text =
            std::str::from_utf8(self.take(length)?).map_err(|_| invalid_message("malformed string"))?;
        self.take(1)?;
        Ok(text.to_owned())
    }

    fn signature(&mut self) -> io::Result<String> {
        let length = self.take(1)?[0];
        self.read_string(usize::from(length))
    }

    fn variant(&mut self) -> io::Result<Value> {
        let signature = self.signature()?;
        let mut codes = signature.chars();
        match (codes.next(), codes.next()) {
            // Nested variants are never sent here, and would allow unbounded recursion.
            (Some(code), None) if code != 'v' => self.value(code),
            _ => Err(invalid_message("unsupported value type")),
        }
    }

    fn value(&mut self, code: char) -> io::Result<Value> {
        Ok(match code {
            's' | 'o' => {
                let length = self.read_u32()? as usize;
                let text = self.read_string(length)?;
                if code == 's' { Value::Text(text) } else { Value::Path(text) }
            }
            'g' => Value::Signature(self.signature()?),
            'b' => Value::Bool(self.read_u32()? != 0),
            'i' => Value::I32(self.read_u32()?.cast_signed()),
            'u' => Value::U32(self.read_u32()?),
            'h' => Value::Descriptor(self.read_u32()?),
            't' => {
                self.align(8)?;
                Value::U64(self.take(8)?.try_into().map(u64::from_le_bytes).map_err(|_| truncated_message())?)
            }
            'v' => Value::Variant(Box::new(self.variant()?)),
            _ => return Err(invalid_message("unsupported value type")),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message() -> Message {
        let text = |text: &str| Value::Text(text.to_owned());
        let body = vec![
            text("shut"),
            Value::Bool(true),
            Value::I32(-1),
            Value::Path("/a".to_owned()),
            Value::Variant(Box::new(Value::U64(1 << 40))),
            Value::Signature("s".to_owned()),
            Value::Descriptor(0),
        ];
        let fields =
            [(PATH, Value::Path("/a/b".to_owned())), (MEMBER, text("Go")), (REPLY, Value::U32(7))].into();
        Message { kind: Kind::Signal, serial: 9, fields, body, descriptors: Vec::new() }
    }

    #[test]
    fn a_message_is_read_as_it_was_written() {
        let bytes = message().encode();
        assert_eq!(first_message_size(&bytes).expect("sound"), Some(bytes.len()));
        assert_eq!(first_message_size(&bytes[..15]).expect("sound"), None);
        let read = Message::decode(&bytes).expect("sound");
        assert_eq!((read.kind, read.serial, read.body), (Kind::Signal, 9, message().body));
        let same = Message::decode(&bytes).expect("sound");
        assert_eq!((same.text(PATH), same.text(MEMBER), same.number(REPLY)), ("/a/b", "Go", 7));
    }

    #[test]
    fn lists_are_written_and_signals_of_other_types_have_no_values() {
        let list = |items| Value::Structures("sv", items);
        let one = vec![Value::Text("a".to_owned()), Value::Variant(Box::new(Value::Bool(true)))];
        let mut bytes = Vec::new();
        put_value(&mut bytes, &list(vec![one.clone(), one]));
        // The length leaves out the gap before the first.
        let structure = [1, 0, 0, 0, b'a', 0, 1, b'b', 0, 0, 0, 0, 1, 0, 0, 0];
        let expected = [&[32, 0, 0, 0, 0, 0, 0, 0][..], &structure, &structure].concat();
        assert_eq!(bytes, expected);
        let mut message = Message { body: vec![list(Vec::new())], ..message() };
        let read = Message::decode(&message.encode()).expect("a signal");
        assert_eq!((read.text(MEMBER), read.body.len()), ("Go", 0));
        message.kind = Kind::Return;
        assert!(Message::decode(&message.encode()).is_err(), "a reply must not be misread");
    }

    #[test]
    fn malformed_messages_are_errors() {
        let bytes = message().encode();
        for length in 0..bytes.len() {
            assert!(Message::decode(&bytes[..length]).is_err(), "{length}");
        }
        for at in 0..bytes.len() {
            for byte in [0, 1, 0x7f, 0xff] {
                let mut strange = bytes.clone();
                strange[at] = byte;
                // Either result is fine, as long as it neither hangs nor panics.
                if first_message_size(&strange).is_ok() && Message::decode(&strange).is_ok() {
                    continue;
                }
            }
        }
        let mut long = bytes;
        long[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
        assert!(first_message_size(&long).is_err());
    }
}
