//! A structural schema's value validations, in compiled form.
//!
//! Kept small, since every CRD in use holds one: most nodes have only a type.

use std::sync::OnceLock;

use api_machinery::correlate::MapLists;
use api_machinery::value_ext::ValueExt;
use cel::{Pattern, PatternError};
use serde_json::Value;

use super::formats::{self, Format};
use super::structure::{MAX_DEPTH, is_true};

/// The validations of one schema node.
#[derive(Debug, Default)]
pub(super) struct ValueValidations {
    pub types: Types,
    pub nullable: bool,
    /// `x-kubernetes-embedded-resource`.
    pub embedded: bool,
    /// Sorted by name.
    pub properties: Box<[(Box<str>, ValueValidations)]>,
    /// `additionalProperties`.
    pub values: Option<Box<ValueValidations>>,
    pub items: Option<Box<ValueValidations>>,
    pub rare: Option<Box<RareValidations>>,
}

/// The validations that few nodes have.
#[derive(Debug, Default)]
pub(super) struct RareValidations {
    pub list: List,
    pub required: Box<[Box<str>]>,
    pub enumeration: Box<[Value]>,
    pub numbers: Option<Box<Numbers>>,
    pub max_length: Option<i32>,
    pub min_length: Option<i32>,
    pub max_items: Option<i32>,
    pub min_items: Option<i32>,
    pub max_properties: Option<i32>,
    pub min_properties: Option<i32>,
    pub pattern: Option<Box<LazyPattern>>,
    pub format: Option<&'static Format>,
    pub unique_items: bool,
    /// `additionalProperties` is false.
    pub closed: bool,
    pub junctors: Option<Box<Junctors>>,
    /// Only in the validations of a default.
    pub literal: Option<Box<LiteralType>>,
}

/// `type` and `format` as they are written. Upstream validates a default before it drops unknown formats, and without
/// regard to `x-kubernetes-int-or-string`.
#[derive(Debug)]
pub(super) struct LiteralType {
    pub name: Box<str>,
    pub format: Box<str>,
}

/// The kind of value that is validated against a schema.
#[derive(Clone, Copy, PartialEq)]
enum Subject {
    Object,
    Default,
}

/// The validations of numbers.
#[derive(Debug, Default)]
pub(super) struct Numbers {
    pub maximum: Option<Bound>,
    pub minimum: Option<Bound>,
    pub multiple_of: Option<f64>,
}

/// `allOf`, `anyOf`, `oneOf` and `not`.
#[derive(Debug, Default)]
pub(super) struct Junctors {
    pub all_of: Box<[ValueValidations]>,
    pub any_of: Box<[ValueValidations]>,
    pub one_of: Box<[ValueValidations]>,
    pub not: Option<ValueValidations>,
}

/// `x-kubernetes-list-type`.
#[derive(Debug, Default, PartialEq)]
pub(super) enum List {
    #[default]
    Atomic,
    Set,
    Map(Box<[Box<str>]>),
}

/// A minimum or a maximum.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bound {
    pub limit: f64,
    pub exclusive: bool,
}

/// A regular expression that is compiled on first use.
#[derive(Debug)]
pub(super) struct LazyPattern {
    pub source: Box<str>,
    compiled: OnceLock<Result<Box<Pattern>, Box<PatternError>>>,
}

impl LazyPattern {
    /// The compiled pattern, or the compile error.
    pub fn compiled(&self) -> Result<&Pattern, &PatternError> {
        let compiled =
            self.compiled.get_or_init(|| Pattern::new(&self.source).map(Box::new).map_err(Box::new));
        compiled.as_deref().map_err(Box::as_ref)
    }
}

/// A set of JSON types; an empty one allows all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Types(u8);

/// The type names in messages; the index is the bit.
const TYPES: [&str; 6] = ["integer", "string", "number", "boolean", "array", "object"];

/// 0 for an unknown type.
fn type_bit(name: &str) -> u8 {
    TYPES.iter().position(|known| *known == name).map_or(0, |index| 1 << index)
}

impl Types {
    fn of(schema: &Value, subject: Subject) -> Types {
        if subject == Subject::Object && is_true(schema, "x-kubernetes-int-or-string") {
            return Types(type_bit("integer") | type_bit("string"));
        }
        Types(type_bit(schema["type"].str_or_empty()))
    }

    pub fn is_any(self) -> bool {
        self.0 == 0
    }

    pub fn has(self, name: &str) -> bool {
        self.0 & type_bit(name) != 0
    }

    /// The type names as error messages list them, such as `integer,string`.
    pub fn names(self) -> String {
        let names: Vec<&str> = TYPES.into_iter().filter(|name| self.has(name)).collect();
        names.join(",")
    }
}

impl ValueValidations {
    pub fn read(schema: &Value) -> ValueValidations {
        ValueValidations::compile(schema, Subject::Object, 0)
    }

    pub fn read_for_default(schema: &Value) -> ValueValidations {
        ValueValidations::compile(schema, Subject::Default, 0)
    }

    fn compile(schema: &Value, subject: Subject, depth: usize) -> ValueValidations {
        if depth > MAX_DEPTH {
            return ValueValidations::default();
        }

        let declared = schema["properties"].as_object();
        let mut properties = Vec::with_capacity(declared.map_or(0, serde_json::Map::len));
        for (name, property) in declared.into_iter().flatten() {
            properties.push((name.as_str().into(), ValueValidations::compile(property, subject, depth + 1)));
        }
        let rare = RareValidations::compile(schema, subject, depth);

        ValueValidations {
            types: Types::of(schema, subject),
            nullable: is_true(schema, "nullable"),
            embedded: is_true(schema, "x-kubernetes-embedded-resource"),
            properties: properties.into(),
            values: Self::compile_child(&schema["additionalProperties"], subject, depth).map(Box::new),
            items: Self::compile_child(&schema["items"], subject, depth).map(Box::new),
            rare: rare.has_any().then(|| Box::new(rare)),
        }
    }

    /// `None` if the keyword is absent or a boolean.
    fn compile_child(child: &Value, subject: Subject, parent_depth: usize) -> Option<ValueValidations> {
        if child.is_object() { Some(Self::compile(child, subject, parent_depth + 1)) } else { None }
    }

    /// The schema of a property or of a map entry.
    pub fn property(&self, name: &str) -> Option<&ValueValidations> {
        match self.properties.binary_search_by(|(known, _)| (**known).cmp(name)) {
            Ok(index) => Some(&self.properties[index].1),
            Err(_) => self.values.as_deref(),
        }
    }

    pub fn list(&self) -> &List {
        self.rare.as_ref().map_or(&List::Atomic, |rare| &rare.list)
    }

    pub fn format(&self) -> Option<&'static Format> {
        self.rare.as_ref().and_then(|rare| rare.format)
    }

    pub fn literal(&self) -> Option<&LiteralType> {
        self.rare.as_ref().and_then(|rare| rare.literal.as_deref())
    }
}

impl MapLists for ValueValidations {
    fn field(&self, name: &str) -> Option<&Self> {
        self.property(name)
    }

    fn item(&self) -> Option<&Self> {
        self.items.as_deref()
    }

    fn map_keys(&self) -> &[Box<str>] {
        if let List::Map(keys) = self.list() { keys } else { &[] }
    }
}

impl RareValidations {
    fn compile(schema: &Value, subject: Subject, depth: usize) -> RareValidations {
        let texts = |name: &str| -> Box<[Box<str>]> {
            let texts = schema[name].array_or_empty().iter().filter_map(Value::as_str);
            texts.map(Box::from).collect()
        };

        // Larger limits are saturated: no value can reach them.
        let count =
            |name: &str| schema[name].as_i64().map(|count| i32::try_from(count.max(-1)).unwrap_or(i32::MAX));

        let name = schema["type"].str_or_empty();
        let format = schema["format"].str_or_empty();
        let mut known_format = formats::find(format, name);
        let mut literal = None;
        if subject == Subject::Default {
            known_format = known_format.or_else(|| formats::find(format, "string"));
            literal = Some(Box::new(LiteralType { name: name.into(), format: format.into() }));
        }

        let list = match schema["x-kubernetes-list-type"].as_str() {
            Some("set") => List::Set,
            Some("map") => List::Map(texts("x-kubernetes-list-map-keys")),
            _ => List::Atomic,
        };
        let pattern = schema["pattern"].as_str().filter(|source| !source.is_empty());

        RareValidations {
            list,
            required: texts("required"),
            enumeration: schema["enum"].array_or_empty().iter().cloned().collect(),
            numbers: Numbers::of(schema),
            max_length: count("maxLength"),
            min_length: count("minLength"),
            pattern: pattern
                .map(|source| Box::new(LazyPattern { source: source.into(), compiled: OnceLock::new() })),
            format: known_format,
            max_items: count("maxItems"),
            min_items: count("minItems"),
            unique_items: is_true(schema, "uniqueItems"),
            max_properties: count("maxProperties"),
            min_properties: count("minProperties"),
            closed: schema["additionalProperties"] == Value::Bool(false),
            junctors: Junctors::of(schema, subject, depth),
            literal,
        }
    }

    fn has_any(&self) -> bool {
        let of_numbers = self.numbers.is_some();
        let of_texts = self.max_length.is_some() || self.min_length.is_some() || self.pattern.is_some();
        let of_items = self.max_items.is_some() || self.min_items.is_some() || self.unique_items;
        let of_objects =
            !self.required.is_empty() || self.max_properties.is_some() || self.min_properties.is_some();
        let of_all = !self.enumeration.is_empty() || self.format.is_some() || self.junctors.is_some();
        let others = self.closed || self.literal.is_some() || self.list != List::Atomic;
        of_numbers || of_texts || of_items || of_objects || of_all || others
    }
}

impl Numbers {
    fn of(schema: &Value) -> Option<Box<Numbers>> {
        let bound = |name: &str, exclusive: &str| {
            schema[name].as_f64().map(|limit| Bound { limit, exclusive: is_true(schema, exclusive) })
        };
        let numbers = Numbers {
            maximum: bound("maximum", "exclusiveMaximum"),
            minimum: bound("minimum", "exclusiveMinimum"),
            multiple_of: schema["multipleOf"].as_f64(),
        };

        let Numbers { maximum, minimum, multiple_of } = &numbers;
        let has_any = maximum.is_some() || minimum.is_some() || multiple_of.is_some();
        has_any.then(|| Box::new(numbers))
    }
}

impl Junctors {
    fn of(schema: &Value, subject: Subject, depth: usize) -> Option<Box<Junctors>> {
        let compile_list = |name: &str| -> Box<[ValueValidations]> {
            let alternatives = schema[name].array_or_empty().iter();
            alternatives.map(|schema| ValueValidations::compile(schema, subject, depth + 1)).collect()
        };
        let junctors = Junctors {
            all_of: compile_list("allOf"),
            any_of: compile_list("anyOf"),
            one_of: compile_list("oneOf"),
            not: ValueValidations::compile_child(&schema["not"], subject, depth),
        };

        let Junctors { all_of, any_of, one_of, not } = &junctors;
        let has_any = !(all_of.is_empty() && any_of.is_empty() && one_of.is_empty()) || not.is_some();
        has_any.then(|| Box::new(junctors))
    }
}
