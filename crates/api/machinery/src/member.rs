//! Faster lookups in JSON objects, for the accessors that defaulting and validation call for every field.
//!
//! A map calls `memcmp` for each key that it passes. Most field names differ in their first byte, which is compared inline.

use std::borrow::Borrow;
use std::cmp::Ordering;

use ref_cast::RefCast;
use serde_json::{Map, Value};

/// A key with the order and the hash of `str`.
#[derive(Debug, PartialEq, Eq, Hash, RefCast)]
#[repr(transparent)]
struct Key(str);

impl Key {
    #[inline]
    fn new(name: &str) -> &Key {
        Key::ref_cast(name)
    }
}

impl Borrow<Key> for String {
    #[inline]
    fn borrow(&self) -> &Key {
        Key::new(self)
    }
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Key) -> Ordering {
        self.0.as_bytes().first().cmp(&other.0.as_bytes().first()).then_with(|| self.0.cmp(&other.0))
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Key) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Like [`Map::get`].
#[inline(never)]
pub fn find<'a>(object: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    object.get(Key::new(name))
}

/// Like [`Value::get`].
#[inline]
pub fn get<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    find(object.as_object()?, name)
}

/// Like `Value::pointer`, but without copying each step to unescape it.
pub fn at<'a>(value: &'a Value, pointer: &str) -> Option<&'a Value> {
    let mut value = value;
    let mut rest = pointer;
    while let (Value::Object(fields), Some(steps)) = (value, rest.strip_prefix('/')) {
        let end = steps.bytes().position(|byte| matches!(byte, b'/' | b'~')).unwrap_or(steps.len());
        let (step, behind) = steps.split_at(end);
        if behind.starts_with('~') {
            break;
        }
        (value, rest) = (find(fields, step)?, behind);
    }
    value.pointer(rest)
}

/// Like [`Value::get_mut`].
#[inline(never)]
pub fn get_mut<'a>(object: &'a mut Value, name: &str) -> Option<&'a mut Value> {
    object.as_object_mut()?.get_mut(Key::new(name))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn lookups_equal_those_of_serde_json(
            keys in prop::collection::vec("[ab\\x00é]{0,3}", 0..40),
            name in "[ab\\x00é]{0,3}",
        ) {
            let mut object = Value::from_iter(keys.into_iter().zip(0..));
            let expected = object.get(&name).cloned();
            prop_assert_eq!(get(&object, &name), expected.as_ref());
            prop_assert_eq!(get_mut(&mut object, &name).cloned(), expected);
        }
    }
}
