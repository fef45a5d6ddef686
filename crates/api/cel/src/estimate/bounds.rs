//! Size bounds of a value and of its parts, as they follow from schemas and literals.

use std::rc::Rc;

use crate::cost::Range;
use crate::types::{Schema, Type};

/// The size bounds of a value.
#[derive(Clone)]
pub(super) struct Bounds<'e> {
    /// Characters, bytes, items or entries.
    pub size: Range,
    parts: Parts<'e>,
}

#[derive(Clone)]
enum Parts<'e> {
    Unknown,
    /// There is no such value, as with the items of `[]`.
    Absent,
    Declared(&'e Schema),
    /// The sizes of a computed collection's keys, and its items or values.
    Entries(Range, Rc<Bounds<'e>>),
}

impl<'e> Bounds<'e> {
    pub const UNKNOWN: Bounds<'e> = Bounds::sized(Range::ANY);
    pub const ABSENT: Bounds<'e> = Bounds { size: Range::ZERO, parts: Parts::Absent };

    pub const fn sized(size: Range) -> Bounds<'e> {
        Bounds { size, parts: Parts::Unknown }
    }

    pub fn declared(schema: &'e Schema) -> Bounds<'e> {
        Bounds { size: Range::up_to(schema.max_elements), parts: Parts::Declared(schema) }
    }

    pub fn list(size: Range, items: Bounds<'e>) -> Bounds<'e> {
        Bounds::map(size, Range::exactly(1), items)
    }

    pub fn map(size: Range, keys: Range, values: Bounds<'e>) -> Bounds<'e> {
        Bounds { size, parts: Parts::Entries(keys, Rc::new(values)) }
    }

    /// The same parts in a collection of another size.
    pub fn resized(&self, size: Range) -> Bounds<'e> {
        Bounds { size, parts: self.parts.clone() }
    }

    pub fn capped(mut self, most: Option<u64>) -> Bounds<'e> {
        if let Some(most) = most {
            self.size = self.size.at_most(most);
        }
        self
    }

    /// Key sizes and items. Like upstream, this takes the keys of a declared map to be empty.
    fn entries(&self) -> Option<(Range, Bounds<'e>)> {
        match &self.parts {
            Parts::Unknown => None,
            Parts::Absent => Some((Range::ZERO, Bounds::ABSENT)),
            Parts::Declared(schema) => Some((Range::ZERO, Bounds::declared(schema.inner.as_deref()?))),
            Parts::Entries(keys, values) => Some((*keys, Bounds::clone(values))),
        }
    }

    pub fn keys(&self) -> Bounds<'e> {
        self.entries().map_or(Bounds::UNKNOWN, |(keys, _)| Bounds::sized(keys))
    }

    /// The items of a list, or the values of a map.
    pub fn items(&self) -> Bounds<'e> {
        self.entries().map_or(Bounds::UNKNOWN, |(_, items)| items)
    }

    pub fn field(&self, name: &str) -> Bounds<'e> {
        match self.parts {
            Parts::Declared(schema) if matches!(schema.ty, Type::Object(_)) => {
                schema.field(name).map_or(Bounds::UNKNOWN, |field| Bounds::declared(&field.schema))
            }
            _ => self.items(),
        }
    }

    pub fn union(&self, other: &Bounds<'e>) -> Bounds<'e> {
        let size = self.size.union(other.size);
        match (&self.parts, &other.parts) {
            (Parts::Absent, _) => other.clone(),
            (_, Parts::Absent) => self.clone(),
            (Parts::Declared(one), Parts::Declared(two)) if std::ptr::eq(*one, *two) => self.resized(size),
            _ => match (self.entries(), other.entries()) {
                (Some((keys, items)), Some((other_keys, other_items))) => {
                    Bounds::map(size, keys.union(other_keys), items.union(&other_items))
                }
                _ => Bounds::sized(size),
            },
        }
    }
}
