//! The evaluator of checked expressions. Each step is charged before it runs, so no expression exceeds its cost limit.
//! Recursion is as deep as the expression.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::rc::Rc;

use crate::ast::{Bind, Call, Comprehension, Entry, Expr, Fold, ListItem, Literal, Message, Node, Select};
use crate::cost::{NEW_LIST, NEW_MAP, NEW_MESSAGE};
use crate::library::{self, Outcome};
use crate::meter::{Dispatch, Meter, VALUES_PER_UNIT};
use crate::mutation;
use crate::value::{EvalError, Key, List, Map, Text, Value};

/// Supplies the values of an expression's variables.
pub trait Activation<'a> {
    /// The value of a declared variable, or nothing if it has none now.
    fn variable(&self, name: &str) -> Option<Result<Value<'a>, EvalError>>;
}

/// An activation with precomputed values.
#[derive(Clone, Debug, Default)]
pub struct Variables<'a>(pub Vec<(&'a str, Value<'a>)>);

impl<'a> Activation<'a> for Variables<'a> {
    fn variable(&self, name: &str) -> Option<Result<Value<'a>, EvalError>> {
        self.0.iter().find(|(known, _)| *known == name).map(|(_, value)| Ok(value.clone()))
    }
}

pub(crate) struct Evaluator<'p, 'a> {
    variables: &'p dyn Activation<'a>,
    locals: Vec<(&'a str, Value<'a>)>,
    /// By the address of their expression.
    constants: BTreeMap<*const Expr, Value<'a>>,
    pub meter: Meter<'a>,
}

impl<'p, 'a> Evaluator<'p, 'a> {
    pub(crate) fn new(variables: &'p dyn Activation<'a>, meter: Meter<'a>) -> Evaluator<'p, 'a> {
        Evaluator { variables, locals: Vec::new(), constants: BTreeMap::new(), meter }
    }

    pub(crate) fn eval(&mut self, expr: &'a Expr) -> Outcome<'a> {
        let allocates = matches!(expr.node, Node::List(_) | Node::Map(_) | Node::Literal(Literal::Bytes(_)));
        if expr.is_constant && allocates { self.eval_constant(expr) } else { self.eval_node(expr) }
    }

    /// Constants are almost free, so a loop must not be able to fill the memory with copies of one.
    fn eval_constant(&mut self, expr: &'a Expr) -> Outcome<'a> {
        let address = std::ptr::from_ref(expr);
        if let Some(value) = self.constants.get(&address) {
            self.meter.charge_work(1)?;
            return Ok(value.clone());
        }

        let value = self.eval_node(expr)?;
        self.constants.insert(address, value.clone());
        Ok(value)
    }

    fn eval_node(&mut self, expr: &'a Expr) -> Outcome<'a> {
        match &expr.node {
            Node::Literal(literal) => Ok(literal_value(literal)),
            Node::Ident(name) => self.lookup_name(name),
            Node::Select(select) => self.eval_select(select),
            Node::Call(call) => self.eval_call(call, expr.is_constant),
            Node::List(items) => self.eval_list(items, expr.is_constant),
            Node::Map(entries) => self.eval_map(entries, expr.is_constant),
            Node::Message(message) => self.eval_message(message),
            Node::Fold(fold) => self.eval_comprehension(fold),
            Node::Bind(bind) => {
                self.meter.surcharge(1)?;
                let value = self.eval(&bind.value)?;
                self.eval_with_local(&bind.name, value, &bind.body)
            }
            Node::OptionalMap { bind, flat } => self.eval_optional_map(bind, *flat),
        }
    }

    fn eval_with_local(&mut self, name: &'a str, value: Value<'a>, body: &'a Expr) -> Outcome<'a> {
        self.locals.push((name, value));
        let result = self.eval(body);
        self.locals.pop();
        result
    }

    fn lookup_name(&mut self, name: &'a str) -> Outcome<'a> {
        if let Some((_, value)) = self.locals.iter().rev().find(|(known, _)| *known == name) {
            self.meter.charge(1)?;
            return Ok(value.clone());
        }
        if let Some(found) = self.variables.variable(name) {
            self.meter.charge(1)?;
            return found;
        }

        self.meter.charge_work(2)?;
        match crate::check::type_named(name) {
            Some(ty) => Ok(Value::Type(Rc::new(ty))),
            None => Err(EvalError::NoAttribute(name.to_owned())),
        }
    }

    fn eval_select(&mut self, select: &'a Select) -> Outcome<'a> {
        if let Some(name) = &select.variable {
            let found = self.lookup_name(name)?;
            return Ok(match (select.test_only, select.optional) {
                (true, _) => Value::Bool(true),
                (false, true) => Value::some(found),
                (false, false) => found,
            });
        }

        let operand = self.eval(&select.operand)?;
        let (found, optional) = match &operand {
            Value::Optional(None) => (None, true),
            Value::Optional(Some(inner)) => (select_field(inner, &select.field)?, true),
            other => (select_field(other, &select.field)?, select.optional),
        };
        if select.test_only {
            return Ok(Value::Bool(found.is_some()));
        }

        self.charge_qualifier(optional && found.is_none())?;
        match found {
            Some(value) if optional => Ok(Value::some(value)),
            Some(value) => Ok(value),
            None if optional => Ok(Value::Optional(None)),
            None => Err(EvalError::NoKey(select.field.clone())),
        }
    }

    /// Charges for a field or an index. An optional one that is absent has no price.
    fn charge_qualifier(&mut self, is_absent: bool) -> Result<(), EvalError> {
        if is_absent { self.meter.charge_work(2) } else { self.meter.charge(1) }
    }

    /// A branch of `?:`, or an index. cel-go makes these part of the enclosing attribute, where their variable is free.
    fn eval_in_attribute(&mut self, expr: &'a Expr) -> Outcome<'a> {
        let value = self.eval(expr)?;
        if expr.is_attribute() {
            self.meter.refund_variable()?;
        }
        Ok(value)
    }

    /// Indexing takes any kind of number, and tells a missing key from a wrong operand itself.
    fn eval_index(&mut self, operand: &'a Expr, key: &'a Expr, optional: bool) -> Outcome<'a> {
        let operand = self.eval(operand)?;
        let key = self.eval_in_attribute(key)?;

        let found = library::index(&operand, &key, optional);
        self.charge_qualifier(matches!(found, Ok(Value::Optional(None))))?;
        found
    }

    fn eval_call(&mut self, call: &'a Call, is_constant: bool) -> Outcome<'a> {
        match (call.function.as_str(), &call.arguments[..]) {
            ("_&&_", [left, right]) => return self.eval_logical(left, right, false),
            ("_||_", [left, right]) => return self.eval_logical(left, right, true),
            ("_?_:_", [condition, yes, no]) => {
                return match self.eval(condition)? {
                    Value::Bool(true) => self.eval_in_attribute(yes),
                    Value::Bool(false) => self.eval_in_attribute(no),
                    _ => Err(EvalError::NoOverload),
                };
            }
            ("_[_]", [operand, key]) => return self.eval_index(operand, key, false),
            ("_[?_]", [operand, key]) => return self.eval_index(operand, key, true),
            ("or" | "orValue", [fallback]) => return self.eval_optional_fallback(call, fallback),
            _ => {}
        }

        let mut values = Vec::with_capacity(call.arguments.len() + 1);
        for argument in call.target.iter().chain(&call.arguments) {
            values.push(self.eval(argument)?);
        }
        self.call_overload(call, dispatch_of(call, is_constant), &values)
    }

    /// Calls the first overload that fits the values.
    fn call_overload(&mut self, call: &'a Call, dispatch: Dispatch, values: &[Value<'a>]) -> Outcome<'a> {
        let function = call.resolved.function.ok_or(EvalError::NoOverload)?;
        let mut candidates = call.resolved.overloads.iter().map(|index| &function.overloads[*index]);
        let overload = candidates.find(|overload| overload.accepts(values)).ok_or(EvalError::NoOverload)?;

        self.meter.charge_call(overload.charge, dispatch, values)?;
        (overload.call)(&mut self.meter, values)
    }

    /// `or` and `orValue`, which evaluate their argument only for an empty optional.
    fn eval_optional_fallback(&mut self, call: &'a Call, fallback: &'a Expr) -> Outcome<'a> {
        match self.eval(call.target.as_ref().ok_or(EvalError::NoOverload)?)? {
            Value::Optional(None) => self.eval(fallback),
            Value::Optional(Some(inner)) if call.function == "orValue" => Ok(Value::clone(&inner)),
            present @ Value::Optional(_) => Ok(present),
            _ => Err(EvalError::NoOverload),
        }
    }

    /// `&&` and `||` are commutative in CEL: if either operand decides the result, an error in the other is ignored.
    fn eval_logical(&mut self, left: &'a Expr, right: &'a Expr, short_circuit_value: bool) -> Outcome<'a> {
        let first = self.eval(left);
        match first {
            Ok(Value::Bool(value)) if value == short_circuit_value => {
                return Ok(Value::Bool(short_circuit_value));
            }
            Err(EvalError::CostExceeded) => return first,
            _ => {}
        }

        let second = self.eval(right);
        match (first, second) {
            (_, Ok(Value::Bool(value))) if value == short_circuit_value => {
                Ok(Value::Bool(short_circuit_value))
            }
            (_, Err(EvalError::CostExceeded)) => Err(EvalError::CostExceeded),
            (Err(error), _) | (Ok(Value::Bool(_)), Err(error)) => Err(error),
            (Ok(Value::Bool(_)), Ok(Value::Bool(_))) => Ok(Value::Bool(!short_circuit_value)),
            _ => Err(EvalError::NoOverload),
        }
    }

    /// Upstream builds a constant list or map once, and for free. Here each evaluation builds it, for at most its usual price.
    fn charge_literal(&mut self, price: u64, values: usize, is_constant: bool) -> Result<(), EvalError> {
        if !is_constant {
            self.meter.charge_new_list(values)?;
            return self.meter.charge(price);
        }
        self.meter.charge_work((1 + values).min(price as usize * VALUES_PER_UNIT))
    }

    fn eval_list(&mut self, items: &'a [ListItem], is_constant: bool) -> Outcome<'a> {
        self.charge_literal(NEW_LIST, items.len(), is_constant)?;

        let mut values = Vec::with_capacity(items.len());
        for item in items {
            if let Some(value) = literal_element(self.eval(&item.value)?, item.optional)? {
                values.push(value);
            }
        }
        Ok(Value::list(values))
    }

    fn eval_map(&mut self, entries: &'a [Entry], is_constant: bool) -> Outcome<'a> {
        self.charge_literal(NEW_MAP, 2 * entries.len(), is_constant)?;

        let mut map = BTreeMap::new();
        for entry in entries {
            let key = match self.eval(&entry.key)? {
                // A double can look up a key, but cannot be one.
                Value::Double(_) => None,
                key => Key::from_value(&key),
            };
            let key = key.ok_or(EvalError::failed("unsupported key type"))?;

            if let Some(value) = literal_element(self.eval(&entry.value)?, entry.optional)? {
                map.insert(key, value);
            }
        }
        Ok(Value::Map(Map::Owned(Rc::new(map))))
    }

    fn eval_message(&mut self, message: &'a Message) -> Outcome<'a> {
        self.meter.charge(NEW_MESSAGE)?;
        let ty = message.ty.clone().ok_or_else(|| EvalError::NoAttribute(message.name.clone()))?;

        let mut fields = BTreeMap::new();
        for field in &message.fields {
            if let Some(value) = literal_element(self.eval(&field.value)?, field.optional)? {
                fields.insert(mutation::field_key(&field.name), value);
            }
        }
        Ok(mutation::new_message(ty, fields))
    }

    fn eval_optional_map(&mut self, bind: &'a Bind, flat: bool) -> Outcome<'a> {
        self.meter.charge(2)?;
        match self.eval(&bind.value)? {
            Value::Optional(None) => Ok(Value::Optional(None)),
            Value::Optional(Some(inner)) => {
                let mapped = self.eval_with_local(&bind.name, Value::clone(&inner), &bind.body)?;
                Ok(if flat { mapped } else { Value::some(mapped) })
            }
            _ => Err(EvalError::NoOverload),
        }
    }

    fn eval_comprehension(&mut self, fold: &'a Comprehension) -> Outcome<'a> {
        let range = self.eval(&fold.range)?;
        self.meter.charge(fold.fold.price().once)?;

        let has_two_variables = fold.second.is_some();
        let depth = self.locals.len();
        let result = match &range {
            Value::List(list) => {
                let items = list.iter().enumerate().map(|(index, item)| {
                    if has_two_variables { (Value::Int(index as i64), Some(item)) } else { (item, None) }
                });
                self.fold_over(fold, items)
            }
            Value::Map(map) => {
                let entries =
                    map.iter().map(|(key, value)| (key.to_value(), has_two_variables.then_some(value)));
                self.fold_over(fold, entries)
            }
            _ => Err(EvalError::NoOverload),
        };

        self.locals.truncate(depth);
        result
    }

    fn fold_over(
        &mut self,
        fold: &'a Comprehension,
        items: impl Iterator<Item = (Value<'a>, Option<Value<'a>>)>,
    ) -> Outcome<'a> {
        let mut state = Accumulator::of(fold.fold);
        let price = fold.fold.price();

        for (first, second) in items {
            self.meter.charge(price.each)?;
            self.locals.push((&fold.first, first));
            if let (Some(name), Some(second)) = (&fold.second, second) {
                self.locals.push((name, second));
            }

            let flow = self.fold_item(fold, &mut state)?;
            self.locals.truncate(self.first_variable_index(fold));
            if flow.is_break() {
                break;
            }
        }

        state.finish(&mut self.meter)
    }

    /// Where the variables of the innermost comprehension start in `locals`.
    fn first_variable_index(&self, fold: &Comprehension) -> usize {
        self.locals.len() - 1 - usize::from(fold.second.is_some())
    }

    /// Evaluates the body for one item, and breaks if that decides the comprehension.
    fn fold_item(
        &mut self,
        fold: &'a Comprehension,
        state: &mut Accumulator<'a>,
    ) -> Result<ControlFlow<()>, EvalError> {
        let price = fold.fold.price();
        if let Some(filter) = &fold.filter
            && !expect_bool(self.eval(filter)?)?
        {
            self.meter.surcharge(1)?;
            return Ok(ControlFlow::Continue(()));
        }

        let variable_index = self.first_variable_index(fold);
        let found = self.eval(&fold.body);
        let taken = !fold.fold.has_predicate_body() || matches!(found, Ok(Value::Bool(true)));
        let appends_constant =
            fold.body.is_constant && matches!(fold.fold, Fold::Map | Fold::TransformList | Fold::SortBy);
        if appends_constant {
            self.meter.charge(price.taken - NEW_LIST)?;
        } else if taken {
            self.meter.charge(price.taken)?;
        } else {
            self.meter.surcharge(1)?;
        }

        let (_, variable) = &self.locals[variable_index];
        match state {
            Accumulator::Any { short_circuit_value, failed, decided } => {
                match found {
                    Ok(Value::Bool(value)) => *decided = value == *short_circuit_value,
                    Ok(_) => *failed = Some(EvalError::NoOverload),
                    Err(EvalError::CostExceeded) => return Err(EvalError::CostExceeded),
                    Err(error) => *failed = failed.take().or(Some(error)),
                }
                if *decided {
                    return Ok(ControlFlow::Break(()));
                }
            }
            Accumulator::Count(count) => *count += u64::from(expect_bool(found?)?),
            Accumulator::List(items) if fold.fold == Fold::Filter => {
                if expect_bool(found?)? {
                    items.push(variable.clone());
                }
            }
            Accumulator::List(items) => items.push(found?),
            Accumulator::Keyed(pairs) => pairs.push((found?, variable.clone())),
            Accumulator::Map(map) if fold.fold == Fold::TransformMap => {
                let key = Key::from_value(variable).ok_or(EvalError::NoOverload)?;
                map.insert(key, found?);
            }
            Accumulator::Map(map) => {
                let Value::Map(entries) = found? else { return Err(EvalError::NoOverload) };
                for (key, value) in entries.iter() {
                    insert_new_key(map, key, value)?;
                }
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}

/// The accumulator of a comprehension.
enum Accumulator<'a> {
    /// `all` and `exists`, which stop at the first deciding item.
    Any {
        short_circuit_value: bool,
        decided: bool,
        failed: Option<EvalError>,
    },
    Count(u64),
    List(Vec<Value<'a>>),
    /// `sortBy`: keys and their items.
    Keyed(Vec<(Value<'a>, Value<'a>)>),
    Map(BTreeMap<Key<'a>, Value<'a>>),
}

impl<'a> Accumulator<'a> {
    fn of(fold: Fold) -> Accumulator<'a> {
        match fold {
            Fold::All => Accumulator::Any { short_circuit_value: false, decided: false, failed: None },
            Fold::Exists => Accumulator::Any { short_circuit_value: true, decided: false, failed: None },
            Fold::ExistsOne => Accumulator::Count(0),
            Fold::SortBy => Accumulator::Keyed(Vec::new()),
            Fold::Map | Fold::Filter | Fold::TransformList => Accumulator::List(Vec::new()),
            Fold::TransformMap | Fold::TransformMapEntry => Accumulator::Map(BTreeMap::new()),
        }
    }

    fn finish(self, meter: &mut Meter<'a>) -> Outcome<'a> {
        match self {
            Accumulator::Any { short_circuit_value, decided: true, .. } => {
                Ok(Value::Bool(short_circuit_value))
            }
            Accumulator::Any { failed: Some(error), .. } => Err(error),
            Accumulator::Any { short_circuit_value, .. } => Ok(Value::Bool(!short_circuit_value)),
            Accumulator::Keyed(pairs) => library::sort_by_keys(meter, pairs),
            Accumulator::Count(count) => Ok(Value::Bool(count == 1)),
            Accumulator::List(items) => Ok(Value::List(List::Owned(Rc::new(items)))),
            Accumulator::Map(map) => Ok(Value::Map(Map::Owned(Rc::new(map)))),
        }
    }
}

/// What an element adds to a list, map or object literal. One marked with `?` adds nothing if it is an empty optional.
fn literal_element(value: Value<'_>, is_optional: bool) -> Result<Option<Value<'_>>, EvalError> {
    if !is_optional {
        return Ok(Some(value));
    }
    let Value::Optional(inner) = value else { return Err(EvalError::NoOverload) };
    Ok(inner.as_deref().cloned())
}

fn expect_bool(value: Value<'_>) -> Result<bool, EvalError> {
    match value {
        Value::Bool(value) => Ok(value),
        _ => Err(EvalError::NoOverload),
    }
}

fn insert_new_key<'a>(
    map: &mut BTreeMap<Key<'a>, Value<'a>>,
    key: Key<'a>,
    value: Value<'a>,
) -> Result<(), EvalError> {
    if map.contains_key(&key) {
        return Err(EvalError::failed(format!(
            "insert failed: key {} already exists",
            library::display_value(&key.to_value())
        )));
    }
    map.insert(key, value);
    Ok(())
}

fn select_field<'a>(operand: &Value<'a>, name: &str) -> Result<Option<Value<'a>>, EvalError> {
    match operand {
        Value::Map(map) => Ok(map.field(name)),
        Value::List(_) => Err(EvalError::failed("unsupported index type 'string' in list")),
        // Null and scalars have no fields, so `has(oldObject.spec)` is false on create.
        _ => Ok(None),
    }
}

fn dispatch_of(call: &Call, is_constant: bool) -> Dispatch {
    let searches_constant_list = call.function == "@in"
        && matches!(&call.arguments[..], [_, Expr { is_constant: true, node: Node::List(_), .. }]);

    if is_constant || searches_constant_list {
        Dispatch::Precomputed
    } else if call.resolved.overloads.len() > 1 {
        Dispatch::Dynamic
    } else {
        Dispatch::Static
    }
}

fn literal_value(literal: &Literal) -> Value<'_> {
    match literal {
        Literal::Null => Value::Null,
        Literal::Bool(value) => Value::Bool(*value),
        Literal::Int(value) => Value::Int(*value),
        Literal::Uint(value) => Value::Uint(*value),
        Literal::Double(value) => Value::Double(*value),
        Literal::String(text) => Value::String(Text::Borrowed(text)),
        Literal::Bytes(bytes) => Value::Bytes(bytes.as_slice().into()),
    }
}
