//! The types of expressions, and the declared types of data.
//!
//! The type checker works with [`Type`]. A [`Schema`] adds what evaluation and cost estimation need: size bounds,
//! string formats and list types.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

pub(crate) const RESERVED_WORDS: &[&str] = &[
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];

/// The type of an expression.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the names are those of the language")]
pub enum Type {
    /// Anything: checked when it is evaluated.
    Dyn,
    Null,
    Bool,
    Int,
    Uint,
    Double,
    String,
    Bytes,
    Timestamp,
    Duration,
    List(Arc<Type>),
    Map(Arc<Type>, Arc<Type>),
    Optional(Arc<Type>),
    /// The type of a type.
    Type(Arc<Type>),
    /// An object with named fields.
    Object(Arc<Object>),
    /// A library's type, such as `net.IP`.
    Opaque(&'static str),
    /// A type parameter, which the checker infers.
    Param(u32),
}

impl Type {
    /// A list with items of this type.
    pub fn list(items: Type) -> Type {
        Type::List(Arc::new(items))
    }

    /// A map.
    pub fn map(keys: Type, values: Type) -> Type {
        Type::Map(Arc::new(keys), Arc::new(values))
    }

    /// A value that may be absent.
    pub fn optional(inner: Type) -> Type {
        Type::Optional(Arc::new(inner))
    }

    /// Whether its values have a fixed size.
    pub(crate) fn is_scalar(&self) -> bool {
        use Type::{Bool, Double, Duration, Int, Timestamp, Uint};
        matches!(self, Bool | Int | Uint | Double | Timestamp | Duration)
    }
}

impl PartialEq for Type {
    fn eq(&self, other: &Type) -> bool {
        match (self, other) {
            (Type::List(a), Type::List(b))
            | (Type::Optional(a), Type::Optional(b))
            | (Type::Type(a), Type::Type(b)) => a == b,
            (Type::Map(a, b), Type::Map(c, d)) => a == c && b == d,
            (Type::Object(a), Type::Object(b)) => Arc::ptr_eq(a, b) || a.name == b.name,
            (Type::Opaque(a), Type::Opaque(b)) => a == b,
            (Type::Param(a), Type::Param(b)) => a == b,
            _ => std::mem::discriminant(self) == std::mem::discriminant(other),
        }
    }
}

impl Eq for Type {}

impl fmt::Display for Type {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Type::Dyn => out.write_str("dyn"),
            Type::Null => out.write_str("null"),
            Type::Bool => out.write_str("bool"),
            Type::Int => out.write_str("int"),
            Type::Uint => out.write_str("uint"),
            Type::Double => out.write_str("double"),
            Type::String => out.write_str("string"),
            Type::Bytes => out.write_str("bytes"),
            Type::Timestamp => out.write_str("timestamp"),
            Type::Duration => out.write_str("duration"),
            Type::List(items) => write!(out, "list({items})"),
            Type::Map(keys, values) => write!(out, "map({keys}, {values})"),
            Type::Optional(inner) => write!(out, "optional_type({inner})"),
            Type::Type(inner) => write!(out, "type({inner})"),
            Type::Object(object) => out.write_str(&object.name),
            Type::Opaque(name) => out.write_str(name),
            Type::Param(number) => write!(out, "T{number}"),
        }
    }
}

/// An object type and its fields by the names that expressions use.
#[derive(Clone, Debug, Default)]
pub struct Object {
    /// Types with equal names are the same type.
    pub name: String,
    /// By escaped name.
    pub fields: BTreeMap<String, Field>,
}

impl Object {
    /// A field by its escaped name. A reserved word such as `namespace` needs no escaping.
    pub fn field(&self, name: &str) -> Option<&Field> {
        match self.fields.get(name) {
            None if RESERVED_WORDS.contains(&name) => self.fields.get(&format!("__{name}__")),
            found => found,
        }
    }
}

/// A field of an [`Object`].
#[derive(Clone, Debug)]
pub struct Field {
    /// The name in JSON.
    pub json: String,
    /// The field's schema.
    pub schema: Arc<Schema>,
}

/// `x-kubernetes-list-type`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ListKind {
    /// Items are identified by position.
    #[default]
    Atomic,
    /// Items are identified by value.
    Set,
    /// Items are identified by these key fields.
    Map(Vec<String>),
}

/// A declared type: a [`Type`] with bounds and formats.
#[derive(Clone, Debug)]
pub struct Schema {
    /// The type in expressions.
    pub ty: Type,
    /// The maximum number of items, entries or bytes.
    pub max_elements: u64,
    /// The minimum size of its JSON, in bytes.
    pub min_size: u64,
    /// Items of a list, values of a map.
    pub inner: Option<Arc<Schema>>,
    /// The list type, if it is a list.
    pub list: ListKind,
}

impl Schema {
    /// A type of which nothing more is known.
    pub fn of(ty: Type) -> Schema {
        Schema { ty, max_elements: 0, min_size: 0, inner: None, list: ListKind::Atomic }
    }

    /// Whether it allows any JSON value, including null.
    pub(crate) fn is_untyped(&self) -> bool {
        self.ty == Type::Dyn && self.min_size == 0
    }

    /// The field of an object, by the name that expressions use.
    pub fn field(&self, name: &str) -> Option<&Field> {
        match &self.ty {
            Type::Object(object) => object.field(name),
            _ => None,
        }
    }
}

/// CEL's keywords. Like reserved identifiers, they are escaped in field names.
const KEYWORDS: &[&str] = &["true", "false", "null", "in"];

/// The identifier of a property in expressions, as in upstream's `Escape`; `None` if expressions cannot access it.
pub fn escape(name: &str) -> Option<String> {
    let first = name.chars().next()?;
    let may_start = first.is_ascii_alphabetic() || "_.-/".contains(first);
    if !may_start || !name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-/".contains(c)) {
        return None;
    }

    if KEYWORDS.contains(&name) || RESERVED_WORDS.contains(&name) {
        return Some(format!("__{name}__"));
    }
    let escaped = name.replace("__", "__underscores__");
    Some(escaped.replace('.', "__dot__").replace('-', "__dash__").replace('/', "__slash__"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_properties() {
        let cases = [
            ("plain", Some("plain")),
            ("a-b", Some("a__dash__b")),
            ("a.b/c", Some("a__dot__b__slash__c")),
            ("a__b", Some("a__underscores__b")),
            ("namespace", Some("__namespace__")),
            ("int", Some("int")),
            ("1a", None),
            ("a b", None),
            ("", None),
            ("é", None),
        ];
        for (name, expected) in cases {
            assert_eq!(escape(name).as_deref(), expected, "{name}");
        }
    }

    #[test]
    fn how_types_are_shown() {
        let map = Type::map(Type::String, Type::list(Type::optional(Type::Int)));
        assert_eq!(map.to_string(), "map(string, list(optional_type(int)))");
        assert_eq!(Type::Type(Arc::new(Type::Timestamp)).to_string(), "type(timestamp)");
    }
}
