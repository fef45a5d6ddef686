//! Evaluates CEL device selectors.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::LazyLock;

use anyhow::{anyhow, bail};
use api_machinery::quantity::Quantity;
use cel::opaque::Opaque;
use cel::types::Type;
use cel::value::{EvalError, Key, Map, Text, Value};
use cel::{Environment, PER_CALL_LIMIT, Program, Variables};
use k8s_openapi::api::resource::v1::{Device, DeviceAttribute, DeviceSelector};
use small_code::CollectBTree;

/// The most domains that one expression may look up and a device not have.
const MAX_ABSENT_DOMAINS: usize = 64;

/// Converts a string to the `Semver` type of expressions.
static SEMVER: LazyLock<Program> = LazyLock::new(|| {
    Environment::new().with_type("text", Type::String).compile("semver(text)").expect("a valid expression")
});

/// Values by domain, then by name.
type Domains<'a> = BTreeMap<String, BTreeMap<String, Value<'a>>>;

/// Why a selector has no result. The cause is kept as text, because results are cached and compared.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SelectorError {
    #[error("{origin}: CEL expression empty (unsupported selector type?)")]
    NoExpression { origin: String },
    #[error("{origin}: CEL compile error: {cause}")]
    Compile { origin: String, cause: String },
    #[error("{origin}: CEL runtime error: {cause}")]
    Runtime { origin: String, cause: String },
}

/// A compiled selector.
#[derive(Debug)]
pub(super) struct Selector {
    /// Where it is written, for error messages.
    origin: String,
    program: Program,
}

impl Selector {
    /// Compiles the selectors of `owner`, such as `class gpu`. The API server has type-checked them.
    pub fn compile_all(
        owner: &str,
        selectors: Option<&[DeviceSelector]>,
    ) -> Result<Vec<Self>, SelectorError> {
        let environment = Environment::new().with_type("device", Type::Dyn);

        let mut compiled = Vec::new();
        for (index, selector) in selectors.unwrap_or_default().iter().enumerate() {
            let origin = format!("{owner}: selector #{index}");
            let Some(cel) = &selector.cel else {
                return Err(SelectorError::NoExpression { origin });
            };
            match environment.compile(&cel.expression) {
                Ok(program) => compiled.push(Self { origin, program }),
                Err(error) => return Err(SelectorError::Compile { origin, cause: error.to_string() }),
            }
        }
        Ok(compiled)
    }

    /// Whether the device matches. Adds the cost of the evaluation to `cost`.
    pub fn matches(&self, driver: &str, device: &Device, cost: &mut u64) -> Result<bool, SelectorError> {
        let cause = match self.evaluate(driver, device, cost) {
            Ok(Value::Bool(matches)) => return Ok(matches),
            Ok(other) => format!("CEL result of type {} could not be converted to bool", other.ty()),
            Err(error) => error.to_string(),
        };
        Err(SelectorError::Runtime { origin: self.origin.clone(), cause })
    }

    fn evaluate<'a>(&'a self, driver: &str, device: &Device, cost: &mut u64) -> anyhow::Result<Value<'a>> {
        let mut attributes = Domains::new();
        for (name, attribute) in device.attributes.iter().flatten() {
            let value = attribute_value(attribute).map_err(|error| anyhow!("attribute {name}: {error}"))?;
            insert_by_domain(&mut attributes, driver, name, value);
        }

        let mut capacity = Domains::new();
        for (name, amount) in device.capacity.iter().flatten() {
            let amount =
                Quantity::parse(&amount.value.0).map_err(|error| anyhow!("capacity {name}: {error}"))?;
            insert_by_domain(&mut capacity, driver, name, Value::Opaque(Rc::new(Opaque::Quantity(amount))));
        }

        // A domain that the device lacks is an empty map. The evaluator has no maps with a default, so such a domain is
        // added when a lookup fails. If the same key is missing again, it was the name of an attribute.
        let mut added: Vec<String> = Vec::new();
        let mut limit = PER_CALL_LIMIT;
        loop {
            let fields = [
                ("driver", Value::text(driver)),
                ("attributes", domains_value(&attributes)),
                ("capacity", domains_value(&capacity)),
                ("allowMultipleAllocations", Value::Bool(device.allow_multiple_allocations == Some(true))),
            ];
            let evaluation = self.program.evaluate(&Variables(vec![("device", cel_map(fields))]), limit);
            *cost = cost.saturating_add(evaluation.cost.max(1));
            limit = limit.saturating_sub(evaluation.cost);

            match evaluation.result {
                Err(EvalError::NoKey(key)) if !added.contains(&key) && added.len() < MAX_ABSENT_DOMAINS => {
                    attributes.entry(key.clone()).or_default();
                    capacity.entry(key.clone()).or_default();
                    added.push(key);
                }
                result => return result.map_err(|error| anyhow!("{error}")),
            }
        }
    }
}

/// A name without a domain belongs to the driver's.
fn insert_by_domain<'a>(domains: &mut Domains<'a>, driver: &str, name: &str, value: Value<'a>) {
    let (domain, name) = name.split_once('/').unwrap_or((driver, name));
    domains.entry(domain.to_owned()).or_default().insert(name.to_owned(), value);
}

fn cel_map<'a, 'k>(entries: impl IntoIterator<Item = (&'k str, Value<'a>)>) -> Value<'a> {
    let entries = entries.into_iter().map(|(key, value)| (Key::String(Text::Owned(key.into())), value));
    Value::Map(Map::Owned(Rc::new(entries.collect_btree())))
}

fn domains_value<'a>(domains: &Domains<'a>) -> Value<'a> {
    cel_map(domains.iter().map(|(domain, values)| {
        (domain.as_str(), cel_map(values.iter().map(|(name, value)| (name.as_str(), value.clone()))))
    }))
}

fn semver_value<'a>(text: &str) -> anyhow::Result<Value<'a>> {
    let evaluation = SEMVER.evaluate(&Variables(vec![("text", Value::text(text))]), PER_CALL_LIMIT);
    evaluation.result.map_err(|error| anyhow!("parse semantic version: {error}"))
}

fn attribute_value<'a>(attribute: &DeviceAttribute) -> anyhow::Result<Value<'a>> {
    Ok(match attribute {
        DeviceAttribute { bool: Some(value), .. } => Value::Bool(*value),
        DeviceAttribute { int: Some(value), .. } => Value::Int(*value),
        DeviceAttribute { string: Some(value), .. } => Value::text(value.as_str()),
        DeviceAttribute { version: Some(value), .. } => semver_value(value)?,
        DeviceAttribute { bools: Some(all), .. } => {
            Value::list(all.iter().copied().map(Value::Bool).collect())
        }
        DeviceAttribute { ints: Some(all), .. } => Value::list(all.iter().copied().map(Value::Int).collect()),
        DeviceAttribute { strings: Some(all), .. } => {
            Value::list(all.iter().map(|value| Value::text(value.as_str())).collect())
        }
        DeviceAttribute { versions: Some(all), .. } => {
            Value::list(all.iter().map(|value| semver_value(value)).collect::<Result<_, _>>()?)
        }
        _ => bail!("unsupported attribute value"),
    })
}
