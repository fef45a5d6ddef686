//! Parses JSON into a `Value`, and reads [serde_json's reserved key](crate::json::untrusted_json) like any other.
//!
//! Stored data: an object in the store or from another cluster may have it, and must not make a whole list unreadable.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// `serde_json::from_slice::<Value>`, with its limit on depth.
pub fn from_slice(json: &[u8]) -> serde_json::Result<Value> {
    serde_json::from_slice(json).map(|LiteralValue(value)| value)
}

pub(crate) struct LiteralValue(pub(crate) Value);

impl<'de> Deserialize<'de> for LiteralValue {
    fn deserialize<D: Deserializer<'de>>(reader: D) -> Result<Self, D::Error> {
        reader.deserialize_any(ValueVisitor).map(Self)
    }
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(LiteralValue(item)) = items.next_element()? {
            list.push(item);
        }
        Ok(Value::Array(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some((key, LiteralValue(value))) = entries.next_entry()? {
            fields.insert(key, value);
        }
        Ok(Value::Object(fields))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::json::encode;
    use crate::json::untrusted_json::RESERVED_KEY;

    #[test]
    fn a_stored_object_with_the_reserved_key_is_read_as_written() {
        let object = json!({
            "metadata": {"name": "a", "resourceVersion": "1"},
            "spec": [{RESERVED_KEY: "[1]"}, null, true, -1, u64::MAX, 0.5, "\n"],
        });
        let stored = encode::stored(&object).expect("an object");

        assert_eq!(encode::parse(&stored, 1).expect("JSON"), object);
        assert_eq!(encode::parse_without_managed_fields(&stored, 1).expect("JSON"), object);
    }
}
