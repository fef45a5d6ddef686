//! Seeded changes to objects, guided by their schemas and biased towards values at the edge of each type.

use api_machinery::entropy::Entropy;
use api_machinery::schema::{Format, Kind, View};
use serde_json::{Value, json};

use super::nested;

pub struct Generator(pub Entropy);

impl Generator {
    pub fn pick<'a, T>(&self, choices: &'a [T]) -> &'a T {
        &choices[self.0.below(choices.len() as u64) as usize]
    }

    fn one_of(&self, choices: Value) -> Value {
        self.pick(choices.as_array().expect("a list")).clone()
    }

    /// Changes one place in a value, so that the result is often still valid.
    pub fn mutate(&self, value: &mut Value, schema: View<'_>) {
        match (value, schema.kind()) {
            (Value::Object(object), Kind::Object(fields)) if !fields.is_empty() => {
                let field = self.pick(fields);
                self.mutate(object.entry(&field.name).or_insert(Value::Null), schema.arena.view(field.node));
            }
            (Value::Array(items), Kind::Array(item)) if !items.is_empty() => {
                self.mutate(&mut items[0], schema.arena.view(*item))
            }
            (value, _) => *value = self.value(schema, 4),
        }
    }

    /// A value that mostly has the schema's type. Required fields are left out as often as others.
    pub fn value(&self, schema: View<'_>, depth: usize) -> Value {
        let inner = |node| self.value(schema.arena.view(node), depth - 1);
        match schema.kind() {
            _ if depth == 0 => Value::Null,
            _ if self.0.below(25) == 0 => self.anything(),
            Kind::Object(fields) => {
                let chosen = fields.iter().filter(|_| self.0.below(fields.len() as u64 + 1) < 2);
                chosen.map(|field| (field.name.clone(), inner(field.node))).collect()
            }
            Kind::Map(values) => json!({"cpu": inner(*values)}),
            Kind::Array(items) => json!([inner(*items)]),
            Kind::Boolean => self.one_of(json!([true, false])),
            Kind::Integer | Kind::Number => self.integer(),
            Kind::IntOrString | Kind::Quantity => {
                self.one_of(json!([1, 0.5, 1e30, u64::MAX, "1", "5%", "1Ei"]))
            }
            Kind::String => self.one_of(match schema.format() {
                Format::Byte => json!(["", "YQ==", "YQ", "YR==", "YQ==\n"]),
                Format::DateTime | Format::MicroTime => json!([
                    "2026-01-01T00:00:00Z",
                    "2026-01-01 00:00+01",
                    "0000-01-01T00:00:00+01:00",
                    "9999-12-30T00:00:00Z",
                    "",
                    null
                ]),
                _ => json!(["", "a", "True", "example.com/a", "10.0.0.1", "é\u{0}\"\\"]),
            }),
            Kind::Any | Kind::Ref(_) => self.anything(),
        }
    }

    pub fn integer(&self) -> Value {
        self.one_of(json!([0, 1, 2, -1, 1.0, i32::MAX, 500_000_000_000_i64, i64::MAX, u64::MAX]))
    }

    pub fn anything(&self) -> Value {
        match self.0.below(4) {
            0 => nested("a", 116 + self.0.below(12) as usize),
            _ => self.one_of(
                json!([null, 1.5, "a", true, [], [null], {}, {"finalizers": ["a"], "conditions": [1]}]),
            ),
        }
    }
}
