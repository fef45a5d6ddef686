//! For each message, a table from JSON names to field numbers and types, compiled from its schema on first use.

use std::ops::Range;
use std::sync::{LazyLock, OnceLock};

use api_machinery::schema::{Format, Kind, NodeId, View};
use small_code::StableSort;

use crate::tags::{self, Entry, MESSAGES, Message};
use crate::unions::Union;

/// How a JSON value is encoded.
#[derive(Debug)]
pub enum Type {
    Text,
    Base64,
    Time,
    Integer,
    Boolean,
    Number,
    Quantity,
    IntOrString,
    /// Free-form JSON.
    Json,
    /// A struct without fields.
    Empty,
    Message(NodeId),
    List(Box<Type>),
    Map(Box<Type>),
    /// Encoded only from a decoded value.
    Other,
}

#[derive(Debug)]
pub struct Field {
    pub name: &'static str,
    pub number: u32,
    /// Its position in the encoding, counting the fields of inlined messages.
    pub rank: usize,
    pub kind: Type,
}

/// The table of one message.
#[derive(Debug, Default)]
pub struct Plan {
    /// In order of name, as in stored JSON.
    pub fields: Vec<Field>,
    /// The number of each inlined message, and the ranks of its fields.
    pub inlined: Vec<(u32, Range<usize>)>,
}

type Slot = OnceLock<Option<Box<Plan>>>;

static PLANS: LazyLock<Vec<Slot>> =
    LazyLock::new(|| (0..api_catalog::catalog().arena().len()).map(|_| Slot::new()).collect());

impl Plan {
    /// The plan of a built-in schema; `None` if it can only be encoded from a decoded value.
    pub fn of(id: NodeId) -> Option<&'static Plan> {
        let slot = PLANS.get(id.0 as usize)?;
        slot.get_or_init(|| Plan::compile(api_catalog::catalog().arena().view(id))).as_deref()
    }

    fn compile(schema: View<'_>) -> Option<Box<Plan>> {
        let (_, numbers) = tags::numbers(schema)?;
        let mut plan = Plan::default();
        plan.add(schema, numbers, false)?;

        plan.fields.stable_sort_by_key(|field| field.name);
        let has_duplicate_name = plan.fields.windows(2).any(|pair| pair[0].name == pair[1].name);
        if has_duplicate_name { None } else { Some(Box::new(plan)) }
    }

    fn add(&mut self, schema: View<'_>, numbers: &Message, is_inlined: bool) -> Option<()> {
        for (&number, entry) in numbers {
            let rank = self.fields.len();
            match entry {
                Entry::Field(name) => {
                    if let Some(inner) = schema.field(name) {
                        self.fields.push(Field { name, number, rank, kind: Type::of(inner) });
                    }
                }
                Entry::Inline(_) if is_inlined => return None,
                Entry::Inline(inner) => {
                    self.add(schema, MESSAGES.get(inner)?, true)?;
                    self.inlined.push((number, rank..self.fields.len()));
                }
            }
        }
        Some(())
    }
}

impl Type {
    fn of(schema: View<'_>) -> Type {
        match schema.kind() {
            Kind::String => match schema.format() {
                Format::Byte => Type::Base64,
                Format::DateTime | Format::MicroTime => Type::Time,
                Format::Duration => Type::Other,
                _ => Type::Text,
            },
            Kind::Integer => Type::Integer,
            Kind::Boolean => Type::Boolean,
            Kind::Number => Type::Number,
            Kind::Quantity => Type::Quantity,
            Kind::IntOrString => Type::IntOrString,
            Kind::Any if Union::of(schema).is_some() => Type::Other,
            Kind::Any if schema.decoded_as().is_some() => Type::Empty,
            Kind::Any => Type::Json,
            Kind::Object(_) => {
                let id = tags::definition(schema).and_then(|name| schema.arena.definition(name));
                id.map_or(Type::Other, Type::Message)
            }
            Kind::Array(items) => Type::List(Box::new(Type::of(schema.arena.view(*items)))),
            Kind::Map(values) => Type::Map(Box::new(Type::of(schema.arena.view(*values)))),
            Kind::Ref(_) => Type::Other,
        }
    }
}
