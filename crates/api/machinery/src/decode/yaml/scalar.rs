//! The types of scalars, by the YAML 1.1 rules of go-yaml v2.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// What a scalar's text stands for.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Resolved {
    Null,
    Bool(bool),
    Int(i64),
    /// Above `i64::MAX`.
    Uint(u64),
    Float(f64),
    String,
}

/// A scalar that contradicts its tag, with go-yaml's message.
#[derive(Debug, thiserror::Error)]
pub(super) enum TagError {
    #[error("!!binary value contains invalid base64 data")]
    InvalidBase64,
    #[error("cannot decode !!{found} `{text}` as a !!{tag}")]
    WrongType { found: &'static str, text: String, tag: String },
}

impl Resolved {
    pub fn plain(text: &str) -> Self {
        match text {
            "" | "~" | "null" | "Null" | "NULL" => Self::Null,
            "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
                Self::Bool(true)
            }
            "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
                Self::Bool(false)
            }
            ".nan" | ".NaN" | ".NAN" => Self::Float(f64::NAN),
            ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => Self::Float(f64::INFINITY),
            "-.inf" | "-.Inf" | "-.INF" => Self::Float(f64::NEG_INFINITY),
            _ if text.starts_with('.') => parse_float(text).unwrap_or(Self::String),
            _ if text.starts_with(|first: char| first.is_ascii_digit() || matches!(first, '+' | '-')) => {
                let digits = text.replace('_', "");
                parse_integer(&digits).or_else(|| parse_float(&digits)).unwrap_or(Self::String)
            }
            _ => Self::String,
        }
    }

    /// Resolves a scalar with the tag `!!{tag}`. `!!binary` replaces the text.
    pub fn tagged(tag: &str, text: &mut Cow<'_, str>) -> Result<Self, TagError> {
        match (tag, Self::plain(text)) {
            ("binary", _) => {
                let bytes = STANDARD.decode(text.replace(['\r', '\n'], ""));
                let bytes = bytes.map_err(|_| TagError::InvalidBase64)?;
                *text = String::from_utf8_lossy(&bytes).into_owned().into();
                Ok(Self::String)
            }
            ("float", found @ Self::Int(_)) => Ok(found),
            ("null" | "bool" | "int" | "float", found) if found.tag() == tag => Ok(found),
            ("null" | "bool" | "int" | "float", found) => {
                Err(TagError::WrongType { found: found.tag(), text: text.to_string(), tag: tag.to_owned() })
            }
            _ => Ok(Self::String),
        }
    }

    fn tag(self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Bool(_) => "bool",
            Self::Int(_) | Self::Uint(_) => "int",
            Self::Float(_) => "float",
            Self::String => "str",
        }
    }

    /// The field name that a scalar gives as a key; null gives none.
    pub fn key(self, text: Cow<'_, str>) -> Option<Cow<'_, str>> {
        Some(match self {
            Self::Null => return None,
            Self::Bool(value) => value.to_string().into(),
            Self::Int(value) => value.to_string().into(),
            Self::Uint(value) => value.to_string().into(),
            Self::Float(value) => float_key(value).into(),
            Self::String => text,
        })
    }
}

/// An integer literal of Go: decimal, `0x`, `0b`, `0o`, or octal with a leading zero.
fn parse_integer(text: &str) -> Option<Resolved> {
    let value = crate::go::go_text::parse_integer_literal(text)?;
    match i64::try_from(value) {
        Ok(value) => Some(Resolved::Int(value)),
        Err(_) if text.starts_with('+') => None,
        Err(_) => u64::try_from(value).ok().map(Resolved::Uint),
    }
}

/// A decimal float. One that overflows, such as the commit id `12345e678`, is a string.
fn parse_float(text: &str) -> Option<Resolved> {
    text.parse().ok().filter(|value: &f64| value.is_finite()).map(Resolved::Float)
}

/// The integer that a float becomes when upstream converts YAML to JSON, where `1.0` is written `1`.
pub(super) fn whole_float_as_integer(value: f64) -> Option<i64> {
    if value.fract() != 0.0 {
        return None;
    }
    value.to_string().parse().ok()
}

/// Go's shortest `%g` of a 32-bit float.
fn float_key(value: f64) -> String {
    let value = value as f32;
    let scientific = format!("{value:e}");
    let parts =
        scientific.split_once('e').and_then(|(digits, power)| Some((digits, power.parse::<i32>().ok()?)));

    match parts {
        Some((_, -4..6)) => value.to_string(),
        Some((digits, power)) => format!("{digits}e{power:+03}"),
        None if value.is_nan() => ".nan".to_owned(),
        None if value < 0.0 => "-.inf".to_owned(),
        None => ".inf".to_owned(),
    }
}
