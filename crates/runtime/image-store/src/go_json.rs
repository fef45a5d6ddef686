//! Decodes JSON as Go's `encoding/json` does, because that decides what an image means to every other runtime: a field's name
//! matches in any case, the last one wins, `null` is empty, and invalid Unicode is replaced.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Error, Result};

/// The length of `\ud83d`.
const ESCAPE_BYTES: usize = 6;

pub fn from_slice<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let mut text = String::from_utf8_lossy(bytes).into_owned().into_bytes();
    replace_lone_surrogates(&mut text);
    T::deserialize(GoValue(serde_json::from_slice(&text)?))
}

/// Python writes such escapes for the bytes of a string that are not UTF-8.
fn replace_lone_surrogates(text: &mut [u8]) {
    let mut position = 0;
    while position < text.len() {
        if text[position] != b'\\' {
            position += 1;
            continue;
        }

        position += match (escaped_unit(text, position), escaped_unit(text, position + ESCAPE_BYTES)) {
            (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => 2 * ESCAPE_BYTES,
            (Some(0xd800..=0xdfff), _) => {
                text[position..][..ESCAPE_BYTES].copy_from_slice(br"\ufffd");
                ESCAPE_BYTES
            }
            // The next byte is escaped, and may be a backslash.
            _ => 2,
        };
    }
}

fn escaped_unit(text: &[u8], position: usize) -> Option<u16> {
    let digits = text.get(position..position + ESCAPE_BYTES)?.strip_prefix(br"\u")?;
    u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}

struct GoValue<'a>(&'a RawValue);

impl GoValue<'_> {
    fn is_null(&self) -> bool {
        self.0.get() == "null"
    }
}

impl<'a> IntoDeserializer<'a, Error> for GoValue<'a> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'a> Deserializer<'a> for GoValue<'a> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        self.0.deserialize_any(visitor)
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        if self.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_string<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        if self.is_null() { visitor.visit_str("") } else { self.0.deserialize_string(visitor) }
    }

    fn deserialize_seq<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        let items: Vec<&RawValue> = serde_json::from_str(self.0.get())?;
        visitor.visit_seq(SeqDeserializer::new(items.into_iter().map(GoValue)))
    }

    fn deserialize_map<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value> {
        let entries: BTreeMap<String, &RawValue> = serde_json::from_str(self.0.get())?;
        visitor.visit_map(MapDeserializer::new(entries.into_iter().map(|(key, value)| (key, GoValue(value)))))
    }

    fn deserialize_struct<V: Visitor<'a>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        let found = self.0.deserialize_map(FieldMatcher(fields))?;
        visitor.visit_map(MapDeserializer::new(found.into_iter()))
    }

    serde::forward_to_deserialize_any! {
        <V: Visitor<'a>>
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple tuple_struct
        enum identifier ignored_any
    }
}

/// Finds the values of a struct's fields in an object.
struct FieldMatcher(&'static [&'static str]);

impl<'a> Visitor<'a> for FieldMatcher {
    type Value = Vec<(&'static str, GoValue<'a>)>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut entries: A) -> std::result::Result<Self::Value, A::Error> {
        let mut found = Self::Value::new();
        while let Some((key, value)) = entries.next_entry::<String, &RawValue>()? {
            // Unicode folds the long s and the Kelvin sign to ASCII letters.
            let key = key.replace('\u{17f}', "s").replace('\u{212a}', "k");
            let Some(field) = self.0.iter().find(|field| field.eq_ignore_ascii_case(&key)) else { continue };

            let value = GoValue(value);
            if !value.is_null() {
                found.retain(|(earlier, _)| earlier != field);
                found.push((field, value));
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default, serde::Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Settings {
        user: String,
        env: Vec<String>,
    }

    #[test]
    fn documents_mean_what_they_do_in_go() {
        let cases: [(&[u8], &str, &[&str]); 6] = [
            (br#"{"user": "a", "ENV": ["b", null]}"#, "a", &["b", ""]),
            (br#"{"user": "a", "User": "b", "USER": null, "Env": null}"#, "b", &[]),
            (br#"{"User": "a", "User": "b", "u\u017fer": "c"}"#, "c", &[]),
            (b"{\"User\": \"\xe9\", \"\xff\": 1}", "\u{fffd}", &[]),
            (br#"{"Env": ["\udce9", "\ud83d\ude00", "\\udce9"]}"#, "", &["\u{fffd}", "\u{1f600}", r"\udce9"]),
            (br#"{"Labels": {"a": null}}"#, "", &[]),
        ];
        for (text, user, env) in cases {
            let settings: Settings = from_slice(text).unwrap();
            assert_eq!(settings.user, user);
            assert_eq!(settings.env, env);
        }
        assert!(from_slice::<Settings>(br#"{"user": 1000}"#).is_err());
    }
}
