//! A document's tree as a serde deserializer. Errors carry the line and the key of the innermost node.

use std::borrow::Cow;

use serde::de::value::{MapAccessDeserializer, SeqDeserializer, StrDeserializer};
use serde::de::{self, DeserializeSeed, Deserializer, IntoDeserializer, MapAccess, Visitor};

use super::error::YamlError as Error;
use super::scalar::{Resolved, whole_float_as_integer};
use super::tree::{Content, Node};

impl<'a> Node<'a> {
    fn is_null(&self) -> bool {
        matches!(self.content, Content::Scalar(_, Resolved::Null))
    }

    fn with_line<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        result.map_err(|error| Error { line: error.line.or(Some(self.line)), ..error })
    }

    fn entries<'n>(&'n self, fields: &'static [&'static str]) -> Entries<'n, 'a> {
        let entries: &[_] = match &self.content {
            Content::Mapping(entries) => entries,
            _ => &[],
        };
        Entries { rest: entries.iter(), current: None, fields }
    }
}

/// The entries of a mapping, except the null ones among a struct's `fields`.
struct Entries<'n, 'a> {
    rest: std::slice::Iter<'n, (Cow<'a, str>, Node<'a>)>,
    current: Option<&'n (Cow<'a, str>, Node<'a>)>,
    fields: &'static [&'static str],
}

impl<'de> MapAccess<'de> for Entries<'_, '_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        let fields = self.fields;
        self.current =
            self.rest.find(|(key, node)| !(node.is_null() && fields.iter().any(|field| key == field)));
        let Some((key, node)) = self.current else { return Ok(None) };
        node.with_line(seed.deserialize(StrDeserializer::new(key))).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        let Some((key, node)) = self.current.take() else {
            return Err(de::Error::custom("a value has no key"));
        };
        let value = node.with_line(seed.deserialize(node));
        value.map_err(|error| Error { key: error.key.or_else(|| Some(key.to_string())), ..error })
    }
}

fn visit_scalar<'de, V: Visitor<'de>>(text: &str, resolved: Resolved, visitor: V) -> Result<V::Value, Error> {
    match resolved {
        Resolved::Null => visitor.visit_unit(),
        Resolved::Bool(value) => visitor.visit_bool(value),
        Resolved::Int(value) => visitor.visit_i64(value),
        Resolved::Uint(value) => visitor.visit_u64(value),
        Resolved::Float(value) if !value.is_finite() => Err(de::Error::custom("a number must be finite")),
        Resolved::Float(value) => match whole_float_as_integer(value) {
            Some(value) => visitor.visit_i64(value),
            None => visitor.visit_f64(value),
        },
        Resolved::String => visitor.visit_str(text),
    }
}

impl IntoDeserializer<'_, Error> for &Node<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Number and boolean fields also take their values in quotes.
macro_rules! unquoted {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            match &self.content {
                Content::Scalar(text, Resolved::String) => {
                    self.with_line(visit_scalar(text, Resolved::plain(text), visitor))
                }
                _ => self.deserialize_any(visitor),
            }
        }
    )*};
}

impl<'de> Deserializer<'de> for &Node<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.with_line(match &self.content {
            Content::Scalar(text, resolved) => visit_scalar(text, *resolved, visitor),
            Content::Sequence(items) => SeqDeserializer::new(items.iter()).deserialize_any(visitor),
            Content::Mapping(_) => visitor.visit_map(self.entries(&[])),
        })
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match &self.content {
            Content::Scalar(text, _) if !self.is_null() => self.with_line(visitor.visit_str(text)),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.with_line(if self.is_null() { visitor.visit_none() } else { visitor.visit_some(self) })
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.with_line(visitor.visit_newtype_struct(self))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_struct("", &[], visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if self.is_null() || matches!(self.content, Content::Mapping(_)) {
            return self.with_line(visitor.visit_map(self.entries(fields)));
        }
        self.deserialize_any(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.with_line(match &self.content {
            Content::Scalar(text, _) => visitor.visit_enum(StrDeserializer::new(text)),
            _ => visitor.visit_enum(MapAccessDeserializer::new(self.entries(&[]))),
        })
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    unquoted! {
        deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_f32 deserialize_f64
    }

    serde::forward_to_deserialize_any! {
        char bytes byte_buf unit unit_struct seq tuple tuple_struct identifier
    }
}
