//! JSON inside a string, such as an annotation or a Secret's data, with the errors of Go's `encoding/json`.

use api_machinery::unmarshal::json_type_name;
use api_machinery::untrusted_json;
use serde_json::{Map, Value};

/// The nesting limit of `serde_json`.
const MAX_DEPTH: usize = 128;
const DIGITS: &[u8] = b"0123456789";

/// JSON that Go cannot decode, with its message.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JsonError {
    #[error("unexpected end of JSON input")]
    UnexpectedEnd,
    #[error("invalid character '{character}' {context}")]
    InvalidCharacter { character: String, context: String },
    #[error("invalid JSON")]
    InvalidValue,
    #[error("json: cannot unmarshal {found} into Go value of type {go_type}")]
    WrongType { found: &'static str, go_type: String },
    #[error("json: cannot unmarshal {found} into Go struct field {field} of type {go_type}")]
    WrongFieldType { found: &'static str, field: String, go_type: String },
}

/// Decodes a document that must be an object or null. An error quotes at most one character of it.
pub(crate) fn decode_object(bytes: &[u8], go_type: &str) -> Result<Value, JsonError> {
    match parse(bytes)? {
        value @ (Value::Object(_) | Value::Null) => Ok(value),
        other => Err(wrong_type(&other, go_type)),
    }
}

/// Decodes a list of the internal struct `name`. `fields` has the Go name and type of each string or integer field.
/// The result has upstream's JSON names, and no empty strings.
pub(crate) fn decode_struct_list(
    text: &str,
    name: &str,
    fields: &[(&str, &str)],
) -> Result<Value, JsonError> {
    let items = match parse(text.as_bytes())? {
        Value::Array(items) => items,
        Value::Null => Vec::new(),
        other => return Err(wrong_type(&other, &format!("[]core.{name}"))),
    };
    items.iter().map(|item| decode_struct(item, name, fields)).collect()
}

fn decode_struct(item: &Value, name: &str, fields: &[(&str, &str)]) -> Result<Value, JsonError> {
    if !item.is_object() && !item.is_null() {
        return Err(wrong_type(item, &format!("core.{name}")));
    }

    let mut decoded = Map::new();
    for (key, value) in item.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null()) {
        let Some((field, go_type)) = fields.iter().find(|(field, _)| field.eq_ignore_ascii_case(key)) else {
            continue;
        };

        let has_right_type = if *go_type == "int64" { value.is_i64() } else { value.is_string() };
        if !has_right_type {
            return Err(JsonError::WrongFieldType {
                found: json_type_name(value),
                field: format!("{name}.{field}"),
                go_type: (*go_type).to_owned(),
            });
        }

        if value.as_str() != Some("") {
            decoded.insert(field[..1].to_lowercase() + &field[1..], value.clone());
        }
    }
    Ok(Value::Object(decoded))
}

fn wrong_type(value: &Value, go_type: &str) -> JsonError {
    JsonError::WrongType { found: json_type_name(value), go_type: go_type.to_owned() }
}

fn parse(bytes: &[u8]) -> Result<Value, JsonError> {
    untrusted_json::from_slice(bytes).map_err(|_| {
        // Go's scanner appends a space to its input, and names that space in the error for an unfinished number or literal.
        let padded = [bytes, b" ".as_slice()].concat();
        // Well-formed JSON can still have invalid Unicode or a number out of range.
        Scanner { rest: &padded }.document().err().unwrap_or(JsonError::InvalidValue)
    })
}

/// Finds the first syntax error of a document.
struct Scanner<'a> {
    rest: &'a [u8],
}

impl Scanner<'_> {
    fn unexpected(&self, context: &str) -> JsonError {
        let character = match self.rest.first().copied() {
            None => return JsonError::UnexpectedEnd,
            Some(b'"') => "\"".to_owned(),
            Some(byte @ 0xa1..) => char::from(byte).to_string(),
            Some(byte) => byte.escape_ascii().to_string(),
        };
        JsonError::InvalidCharacter { character, context: context.to_owned() }
    }

    /// Consumes the next byte if it is one of these.
    fn accept(&mut self, bytes: &[u8]) -> bool {
        let found = self.rest.first().is_some_and(|next| bytes.contains(next));
        if found {
            self.rest = &self.rest[1..];
        }
        found
    }

    fn require(&mut self, bytes: &[u8], context: &str) -> Result<(), JsonError> {
        if self.accept(bytes) { Ok(()) } else { Err(self.unexpected(context)) }
    }

    fn skip(&mut self, bytes: &[u8]) {
        while self.accept(bytes) {}
    }

    fn skip_space(&mut self) {
        self.skip(b" \t\r\n");
    }

    fn document(&mut self) -> Result<(), JsonError> {
        self.value(0)?;
        if self.rest.is_empty() { Ok(()) } else { Err(self.unexpected("after top-level value")) }
    }

    /// A value and the space around it.
    fn value(&mut self, depth: usize) -> Result<(), JsonError> {
        self.skip_space();
        match self.rest.first().copied() {
            Some(b'{' | b'[') if depth >= MAX_DEPTH => Err(self.unexpected("exceeded max depth")),
            Some(b'{') => self.members(b'}', "after object key:value pair", depth),
            Some(b'[') => self.members(b']', "after array element", depth),
            Some(b't') => self.literal("true"),
            Some(b'f') => self.literal("false"),
            Some(b'n') => self.literal("null"),
            Some(b'-' | b'0'..=b'9') => self.number(),
            _ => self.string("looking for beginning of value"),
        }?;
        self.skip_space();
        Ok(())
    }

    /// An object or an array, from its opening bracket to `close`.
    fn members(&mut self, close: u8, after_member: &str, depth: usize) -> Result<(), JsonError> {
        self.accept(b"{[");
        self.skip_space();
        if self.accept(&[close]) {
            return Ok(());
        }

        loop {
            if close == b'}' {
                self.skip_space();
                self.string("looking for beginning of object key string")?;
                self.skip_space();
                self.require(b":", "after object key")?;
            }
            self.value(depth + 1)?;
            if !self.accept(b",") {
                return self.require(&[close], after_member);
            }
        }
    }

    fn literal(&mut self, word: &str) -> Result<(), JsonError> {
        for byte in word.bytes() {
            self.require(&[byte], &format!("in literal {word} (expecting '{}')", char::from(byte)))?;
        }
        Ok(())
    }

    fn number(&mut self) -> Result<(), JsonError> {
        self.accept(b"-");
        if !self.accept(b"0") {
            self.digits("in numeric literal")?;
        }
        if self.accept(b".") {
            self.digits("after decimal point in numeric literal")?;
        }
        if self.accept(b"eE") {
            self.accept(b"+-");
            self.digits("in exponent of numeric literal")?;
        }
        Ok(())
    }

    fn digits(&mut self, context: &str) -> Result<(), JsonError> {
        self.require(DIGITS, context)?;
        self.skip(DIGITS);
        Ok(())
    }

    fn string(&mut self, context: &str) -> Result<(), JsonError> {
        self.require(b"\"", context)?;
        while !self.accept(b"\"") {
            if self.accept(b"\\") {
                self.escape()?;
            } else if self.rest.first().is_some_and(|next| *next >= b' ') {
                self.rest = &self.rest[1..];
            } else {
                return Err(self.unexpected("in string literal"));
            }
        }
        Ok(())
    }

    fn escape(&mut self) -> Result<(), JsonError> {
        if !self.accept(b"u") {
            return self.require(b"bfnrt\\/\"", "in string escape code");
        }

        for _ in 0..4 {
            self.require(b"0123456789abcdefABCDEF", "in \\u hexadecimal character escape")?;
        }
        Ok(())
    }
}
