//! The protobuf wire format: numbered fields that hold an integer or bytes.

use api_machinery::decode::DecodeError;

// The wire types, which are the low three bits of a field's key.
const VARINT: u64 = 0;
const FIXED64: u64 = 1;
const LENGTH_DELIMITED: u64 = 2;
const FIXED32: u64 = 5;

/// Invalid protobuf.
#[derive(Debug, thiserror::Error)]
pub enum ProtobufError {
    #[error("unexpected end")]
    Truncated,
    #[error("varint too long")]
    VarintTooLong,
    #[error("a field number is too large")]
    FieldNumberTooLarge,
    #[error("unknown wire type {0}")]
    UnknownWireType(u64),
    #[error("expected bytes, found a number")]
    ExpectedBytes,
    #[error("expected a number, found bytes")]
    ExpectedNumber,
    #[error("expected a floating-point number")]
    ExpectedDouble,
    #[error("{message} has no protobuf field numbers")]
    NoFieldNumbers { message: String },
    #[error("unnamed message type")]
    UnnamedMessage,
    #[error("nested lists are not supported")]
    NestedList,
    #[error("the definition of JSONSchemaProps is missing")]
    NoSchemaDefinition,
    #[error("a time is out of range")]
    TimeOutOfRange,
    #[error(transparent)]
    Utf8(#[from] std::str::Utf8Error),
    /// An exceeded limit, or invalid embedded JSON.
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

/// The value of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WireValue<'a> {
    /// A number of variable length.
    Varint(u64),
    Fixed64(u64),
    Fixed32(u32),
    /// A string, bytes or a message.
    Bytes(&'a [u8]),
}

impl<'a> WireValue<'a> {
    pub fn bytes(self) -> Result<&'a [u8], ProtobufError> {
        match self {
            WireValue::Bytes(bytes) => Ok(bytes),
            _ => Err(ProtobufError::ExpectedBytes),
        }
    }

    /// A whole number; negative ones are sent as their two's complement.
    pub fn integer(self) -> Result<i64, ProtobufError> {
        match self {
            WireValue::Varint(number) | WireValue::Fixed64(number) => Ok(number.cast_signed()),
            WireValue::Fixed32(number) => Ok(number.into()),
            WireValue::Bytes(_) => Err(ProtobufError::ExpectedNumber),
        }
    }

    pub fn double(self) -> Result<f64, ProtobufError> {
        match self {
            WireValue::Fixed64(bits) => Ok(f64::from_bits(bits)),
            _ => Err(ProtobufError::ExpectedDouble),
        }
    }

    /// Whether it is what an unset field holds.
    pub fn is_zero(self) -> bool {
        match self {
            WireValue::Varint(number) | WireValue::Fixed64(number) => number == 0,
            WireValue::Fixed32(number) => number == 0,
            WireValue::Bytes(bytes) => bytes.is_empty(),
        }
    }
}

pub fn text(bytes: &[u8]) -> Result<&str, ProtobufError> {
    std::str::from_utf8(bytes).map_err(ProtobufError::Utf8)
}

/// Iterates over the fields of a message.
#[derive(Clone, Debug)]
pub struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader(bytes)
    }

    pub fn next(&mut self) -> Result<Option<(u32, WireValue<'a>)>, ProtobufError> {
        if self.0.is_empty() {
            return Ok(None);
        }

        let key = self.varint()?;
        let number = u32::try_from(key >> 3).map_err(|_| ProtobufError::FieldNumberTooLarge)?;
        let wire = match key & 7 {
            VARINT => WireValue::Varint(self.varint()?),
            FIXED64 => WireValue::Fixed64(u64::from_le_bytes(self.array()?)),
            LENGTH_DELIMITED => {
                let length = usize::try_from(self.varint()?).map_err(|_| ProtobufError::Truncated)?;
                WireValue::Bytes(self.take(length)?)
            }
            FIXED32 => WireValue::Fixed32(u32::from_le_bytes(self.array()?)),
            other => return Err(ProtobufError::UnknownWireType(other)),
        };
        Ok(Some((number, wire)))
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], ProtobufError> {
        let (taken, rest) = self.0.split_at_checked(length).ok_or(ProtobufError::Truncated)?;
        self.0 = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], ProtobufError> {
        self.take(N)?.try_into().map_err(|_| ProtobufError::Truncated)
    }

    fn varint(&mut self) -> Result<u64, ProtobufError> {
        let mut number = 0u64;
        for at in 0..10 {
            let byte = self.take(1)?[0];
            number |= u64::from(byte & 0x7f) << (7 * at);
            if byte & 0x80 == 0 {
                return Ok(number);
            }
        }
        Err(ProtobufError::VarintTooLong)
    }
}

/// The bytes of a message that is being written.
#[derive(Debug, Default)]
pub struct Writer(pub Vec<u8>);

impl Writer {
    /// A number; negative ones as their two's complement.
    pub fn integer(&mut self, field: u32, value: i64) {
        self.key(field, VARINT);
        self.varint(value.cast_unsigned());
    }

    pub fn double(&mut self, field: u32, value: f64) {
        self.key(field, FIXED64);
        self.0.extend_from_slice(&value.to_bits().to_le_bytes());
    }

    pub fn bytes(&mut self, field: u32, value: &[u8]) {
        self.length(field, value.len());
        self.0.extend_from_slice(value);
    }

    /// The start of a field whose bytes follow.
    pub fn length(&mut self, field: u32, length: usize) {
        self.key(field, LENGTH_DELIMITED);
        self.varint(length as u64);
    }

    /// Starts a field whose length is not known yet. Returns where its bytes start.
    pub fn open(&mut self, field: u32) -> usize {
        self.length(field, 0);
        self.0.len()
    }

    /// Ends the field whose bytes start here.
    pub fn close(&mut self, start: usize) {
        let end = self.0.len();
        self.varint((end - start) as u64);

        // The first byte of the length replaces the placeholder, and any others move in behind it.
        self.0[start - 1] = self.0.remove(end);
        let more = self.0.len() - end;
        self.0[start..].rotate_right(more);
    }

    fn key(&mut self, field: u32, wire: u64) {
        self.varint(u64::from(field) << 3 | wire);
    }

    fn varint(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.0.push(number.to_le_bytes()[0] | 0x80);
            number >>= 7;
        }
        self.0.push(number.to_le_bytes()[0]);
    }
}

/// The prefix of every protobuf body.
pub const MAGIC: &[u8] = b"k8s\0";
