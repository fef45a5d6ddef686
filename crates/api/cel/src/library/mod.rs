//! The function libraries: names, signatures, costs and implementations.
//!
//! Each library is a table of declarations, joined on first use. Signatures use the notation of error messages:
//! `(string) -> int` for a function, `string.(int) -> string` for a method. Capital letters are type parameters.

mod authorizer;
mod conversions;
mod formats;
mod list_extensions;
mod lists;
mod net;
mod operators;
mod optionals;
mod patterns;
mod quantities;
mod semver;
mod strfmt;
mod strings;
mod times;
mod url;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

pub(crate) use conversions::display_value;
pub(crate) use list_extensions::sort_by_keys;
pub(crate) use operators::index;
pub use operators::{equal, join_lists};

use crate::cost::Charge;
use crate::meter::Meter;
use crate::opaque::Opaque;
use crate::types::Type;
use crate::value::{EvalError, Value};

/// A function or method and its overloads.
#[derive(Debug)]
pub struct Function {
    /// The name, of operators too: `_+_`.
    pub name: &'static str,
    /// In the order in which they are tried.
    pub overloads: Vec<Overload>,
}

/// One signature.
#[derive(Debug)]
pub struct Overload {
    /// Whether it is called on its first parameter.
    pub method: bool,
    /// The parameter types, starting with the target for a method.
    pub params: Vec<Type>,
    /// The result type.
    pub result: Type,
    /// The cost formula.
    pub charge: Charge,
    /// The implementation.
    pub call: Call,
}

impl Overload {
    /// Whether the runtime types of the arguments match the parameters.
    pub(crate) fn accepts(&self, args: &[Value<'_>]) -> bool {
        self.params.iter().zip(args).all(|(ty, value)| value_has_type(ty, value))
    }
}

/// The implementation of an overload. Its arguments have the overload's types.
pub type Call = for<'a> fn(&mut Meter<'a>, &[Value<'a>]) -> Result<Value<'a>, EvalError>;

/// An entry of a library's table: name, signature, cost formula and implementation.
pub(crate) type Declaration = (&'static str, &'static str, Charge, Call);

pub(crate) type Outcome<'a> = Result<Value<'a>, EvalError>;

static FUNCTIONS: LazyLock<BTreeMap<&'static str, Function>> = LazyLock::new(|| {
    let tables = [
        &operators::TABLES.concat()[..],
        conversions::DECLARATIONS,
        times::DECLARATIONS,
        strings::DECLARATIONS,
        &lists::TABLES.concat()[..],
        list_extensions::DECLARATIONS,
        optionals::DECLARATIONS,
        patterns::DECLARATIONS,
        url::DECLARATIONS,
        net::DECLARATIONS,
        quantities::DECLARATIONS,
        semver::DECLARATIONS,
        formats::DECLARATIONS,
        authorizer::DECLARATIONS,
    ];

    let mut functions: BTreeMap<&'static str, Function> = BTreeMap::new();
    for (name, signature, charge, call) in tables.into_iter().flatten() {
        let Signature { method, params, result } = parse_signature(signature);
        let overload = Overload { method, params, result, charge: *charge, call: *call };
        let function = functions.entry(name).or_insert_with(|| Function { name, overloads: Vec::new() });
        function.overloads.push(overload);
    }
    functions
});

/// A function by its name.
pub fn function(name: &str) -> Option<&'static Function> {
    FUNCTIONS.get(name)
}

struct Signature {
    /// Whether the first parameter is written before the dot.
    method: bool,
    params: Vec<Type>,
    result: Type,
}

fn parse_signature(signature: &'static str) -> Signature {
    let (left, result) = signature.split_once(" -> ").expect("a signature has a result");
    let open = if left.starts_with('(') { 0 } else { left.find(".(").map_or(0, |dot| dot + 1) };
    let (target, arguments) = left.split_at(open);

    let method = !target.is_empty();
    let mut params = Vec::new();
    if method {
        params.push(parse_type(target.trim_end_matches('.')));
    }
    params.extend(split_type_list(&arguments[1..arguments.len() - 1]).into_iter().map(parse_type));
    Signature { method, params, result: parse_type(result) }
}

fn split_type_list(text: &'static str) -> Vec<&'static str> {
    let mut depth = 0;
    let mut start = 0;
    let mut parts = Vec::new();
    for (index, character) in text.char_indices() {
        match character {
            '(' => depth += 1,
            ')' => depth -= 1,
            ',' if depth == 0 => {
                parts.push(text[start..index].trim());
                start = index + 1;
            }
            _ => {}
        }
    }

    let last = text[start..].trim();
    if !last.is_empty() {
        parts.push(last);
    }
    parts
}

fn parse_type(text: &'static str) -> Type {
    let inner = |prefix: &str| text.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(')'));
    if let Some(items) = inner("list(") {
        return Type::list(parse_type(items));
    }
    if let Some(value) = inner("optional_type(") {
        return Type::optional(parse_type(value));
    }
    if let Some(value) = inner("type(") {
        return Type::Type(Arc::new(parse_type(value)));
    }
    if let Some(entry) = inner("map(") {
        let parts = split_type_list(entry);
        return Type::map(parse_type(parts[0]), parse_type(parts[1]));
    }

    match text {
        "dyn" => Type::Dyn,
        "null" => Type::Null,
        "bool" => Type::Bool,
        "int" => Type::Int,
        "uint" => Type::Uint,
        "double" => Type::Double,
        "string" => Type::String,
        "bytes" => Type::Bytes,
        "timestamp" => Type::Timestamp,
        "duration" => Type::Duration,
        letter if letter.len() == 1 => Type::Param(u32::from(letter.as_bytes()[0] - b'A')),
        opaque => Type::Opaque(opaque),
    }
}

/// Whether a value can be an argument of that type. The first item of a list stands for all of them.
fn value_has_type(ty: &Type, value: &Value<'_>) -> bool {
    match (ty, value) {
        (Type::Dyn | Type::Param(_), _)
        | (Type::Null, Value::Null)
        | (Type::Bool, Value::Bool(_))
        | (Type::Int, Value::Int(_))
        | (Type::Uint, Value::Uint(_))
        | (Type::Double, Value::Double(_))
        | (Type::String, Value::String(_))
        | (Type::Bytes, Value::Bytes(_))
        | (Type::Timestamp, Value::Timestamp(_))
        | (Type::Duration, Value::Duration(_))
        | (Type::Map(..), Value::Map(_))
        | (Type::Type(_), Value::Type(_))
        | (Type::Optional(_), Value::Optional(_)) => true,
        (Type::List(inner), Value::List(list)) => match **inner {
            // `flatten` also accepts items that are not lists.
            Type::Dyn | Type::Param(_) | Type::List(_) => true,
            _ => list.get(0).is_none_or(|first| value_has_type(inner, &first)),
        },
        (Type::Opaque(name), Value::Opaque(opaque)) => opaque.ty() == Type::Opaque(name),
        _ => false,
    }
}

pub(crate) fn expect_str<'v>(value: &'v Value<'_>) -> Result<&'v str, EvalError> {
    match value {
        Value::String(text) => Ok(text.as_str()),
        _ => Err(EvalError::NoOverload),
    }
}

fn expect_opaque<'v, 'a>(value: &'v Value<'a>) -> Result<&'v Opaque<'a>, EvalError> {
    let Value::Opaque(opaque) = value else { return Err(EvalError::NoOverload) };
    Ok(&**opaque)
}

/// An optional argument that limits a number of matches or parts. A negative one means no limit.
fn expect_limit(value: Option<&Value<'_>>) -> Result<usize, EvalError> {
    let Some(value) = value else { return Ok(usize::MAX) };
    Ok(usize::try_from(expect_int(value)?).unwrap_or(usize::MAX))
}

pub(crate) fn expect_int(value: &Value<'_>) -> Result<i64, EvalError> {
    match value {
        Value::Int(value) => Ok(*value),
        _ => Err(EvalError::NoOverload),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::opaque::{CIDR, IP};

    #[test]
    fn every_signature_is_read() {
        assert!(FUNCTIONS.len() > 100);
        let Signature { method, params, result } =
            parse_signature("map(A, list(B)).(dyn, optional_type(B)) -> net.IP");
        assert!(method);
        let shown: Vec<String> = params.iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["map(T0, list(T1))", "dyn", "optional_type(T1)"]);
        assert_eq!(result, Type::Opaque(IP));
        let Signature { method, params, .. } = parse_signature("net.CIDR.(net.IP) -> bool");
        assert_eq!((method, params), (true, vec![Type::Opaque(CIDR), Type::Opaque(IP)]));
        assert_eq!(parse_signature("() -> bool").params, []);
    }
}
