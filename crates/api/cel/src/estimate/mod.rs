//! The static cost estimate of an expression, from the sizes that schemas allow.
//!
//! The estimate is never above upstream's, so that every rule that upstream accepts is accepted. The size of a value is
//! the smaller of what [`bounds`] derives and what upstream finds by its [`path`]. The estimate only decides which
//! expressions may be stored; the evaluator enforces its own limit.

mod bounds;
mod calls;
mod path;

use std::collections::BTreeMap;
use std::sync::Arc;

use self::bounds::Bounds;
use self::path::{FieldPath, Step};
use crate::ast::{Bind, Call, Comprehension, CostClass, Entry, Expr, Fold, ListItem, Literal, Node, Select};
use crate::cost::{NEW_LIST, NEW_MAP, NEW_MESSAGE, Range, pairwise_cost};
use crate::types::{Schema, Type};

/// The cost of a name or a selection.
const STEP: Range = Range::exactly(1);

pub(crate) fn estimate(expr: &Expr, variables: &BTreeMap<String, Arc<Schema>>) -> Range {
    let root = variables.get("self").map(|schema| &**schema);
    Estimator { variables, root, scopes: Vec::new() }.cost_of(expr)
}

/// The size bounds and field path of a value.
#[derive(Clone)]
struct Operand<'e> {
    bounds: Bounds<'e>,
    path: FieldPath<'e>,
}

impl<'e> Operand<'e> {
    fn computed(bounds: Bounds<'e>) -> Operand<'e> {
        Operand { bounds, path: FieldPath::default() }
    }

    fn part(&self, step: Step<'e>) -> Operand<'e> {
        let bounds = match step {
            Step::Field(name) => self.bounds.field(name),
            Step::Items => self.bounds.items(),
            Step::Keys => self.bounds.keys(),
            Step::Indices => Bounds::sized(Range::exactly(1)),
        };
        Operand { bounds, path: self.path.then(step) }
    }
}

struct Estimator<'e> {
    variables: &'e BTreeMap<String, Arc<Schema>>,
    /// The schema in which paths are looked up.
    root: Option<&'e Schema>,
    scopes: Vec<(&'e str, Operand<'e>)>,
}

impl<'e> Estimator<'e> {
    fn cost_of(&mut self, expr: &'e Expr) -> Range {
        let (cost, _) = self.estimate_expr(expr);
        cost
    }

    fn estimate_expr(&mut self, expr: &'e Expr) -> (Range, Operand<'e>) {
        let (cost, Operand { mut bounds, path }) = match &expr.node {
            Node::Literal(literal) => (Range::ZERO, Operand::computed(literal_bounds(literal))),
            Node::Ident(name) => (STEP, self.lookup_name(name)),
            Node::Select(select) => self.estimate_select(select),
            Node::Call(call) => self.estimate_call(call),
            Node::List(items) => self.estimate_list(items),
            Node::Map(entries) => self.estimate_map(entries),
            Node::Message(message) => {
                let fields = message.fields.iter().map(|field| self.cost_of(&field.value));
                (fields.fold(Range::exactly(NEW_MESSAGE), Range::plus), Operand::computed(Bounds::UNKNOWN))
            }
            Node::Fold(fold) => self.estimate_comprehension(fold),
            Node::Bind(bind) => self.estimate_bind(bind, true),
            Node::OptionalMap { bind, .. } => self.estimate_bind(bind, false),
        };

        let looked_up = path.size(self.root, None);
        if expr.class == CostClass::Scalar && looked_up.is_none() {
            bounds = bounds.capped(Some(1));
        }
        (cost, Operand { bounds: bounds.capped(looked_up), path })
    }

    fn lookup_name(&self, name: &'e str) -> Operand<'e> {
        if let Some((_, known)) = self.scopes.iter().rev().find(|(known, _)| *known == name) {
            return known.clone();
        }

        // A variable of which only the type is known can be of any size.
        let schema = self.variables.get(name).filter(|schema| {
            schema.max_elements > 0 || schema.inner.is_some() || matches!(schema.ty, Type::Object(_))
        });
        let bounds = match schema {
            Some(schema) => match (&schema.ty, &schema.inner) {
                (Type::Optional(_), Some(inner)) => Bounds::declared(inner),
                _ => Bounds::declared(schema),
            },
            None => Bounds::UNKNOWN,
        };
        Operand { bounds, path: FieldPath::default().then(Step::Field(name)) }
    }

    fn estimate_select(&mut self, select: &'e Select) -> (Range, Operand<'e>) {
        if let Some(name) = &select.variable {
            return (STEP, self.lookup_name(name));
        }

        let (cost, operand) = self.estimate_expr(&select.operand);
        if select.test_only {
            return (cost, Operand::computed(Bounds::UNKNOWN));
        }
        if select.optional {
            return (cost.plus(STEP), Operand::computed(operand.bounds.field(&select.field)));
        }

        let is_charged = matches!(select.operand.class, CostClass::Map | CostClass::Object);
        let cost = if is_charged { cost.plus(STEP) } else { cost };
        (cost, operand.part(Step::Field(&select.field)))
    }

    fn estimate_call(&mut self, call: &'e Call) -> (Range, Operand<'e>) {
        // Arguments come before the target, as upstream: the order matters to paths.
        let mut found: Vec<(Range, Operand<'e>)> = Vec::with_capacity(call.arguments.len() + 1);
        for operand in call.arguments.iter().chain(&call.target) {
            found.push(self.estimate_expr(operand));
        }

        // The cost formulas expect the target first.
        if call.target.is_some() {
            found.rotate_right(1);
        }
        self.combine_call(call, &found)
    }

    fn combine_call(&self, call: &'e Call, found: &[(Range, Operand<'e>)]) -> (Range, Operand<'e>) {
        let operands = found.iter().fold(Range::ZERO, |sum, (cost, _)| sum.plus(*cost));
        match (call.function.as_str(), found) {
            ("_&&_" | "_||_", [(left, _), _]) => {
                (Range { min: left.min, max: operands.max }, Operand::computed(Bounds::UNKNOWN))
            }
            ("_?_:_", [(condition, _), (yes, one), (no, other)]) => {
                (condition.plus(yes.union(*no)), Operand::computed(one.bounds.union(&other.bounds)))
            }
            ("_[_]", [(_, base), _]) if call.arguments[0].class != CostClass::Optional => {
                (operands.plus(STEP), base.part(Step::Items))
            }
            _ => {
                let items = found.first().map_or(Range::ANY, |(_, first)| {
                    first.bounds.items().capped(first.path.size(self.root, Some(Step::Items))).size
                });
                let bounds: Vec<Bounds<'e>> = found.iter().map(|(_, one)| one.bounds.clone()).collect();
                let (own, result) = calls::estimate(call, &bounds, items);
                (operands.plus(own), Operand::computed(result))
            }
        }
    }

    /// Adds an element of a literal to the cost and to the bounds of the elements before it.
    fn add_element(&mut self, element: &'e Expr, cost: &mut Range, bounds: &mut Bounds<'e>) {
        let (own, operand) = self.estimate_expr(element);
        *cost = cost.plus(own);
        *bounds = bounds.union(&operand.bounds);
    }

    fn estimate_list(&mut self, items: &'e [ListItem]) -> (Range, Operand<'e>) {
        let mut cost = Range::exactly(NEW_LIST);
        let mut inner = Bounds::ABSENT;
        for item in items {
            self.add_element(&item.value, &mut cost, &mut inner);
        }
        (cost, Operand::computed(Bounds::list(Range::exactly(items.len() as u64), inner)))
    }

    fn estimate_map(&mut self, entries: &'e [Entry]) -> (Range, Operand<'e>) {
        let mut cost = Range::exactly(NEW_MAP);
        let mut keys = Bounds::ABSENT;
        let mut values = Bounds::ABSENT;
        for entry in entries {
            self.add_element(&entry.key, &mut cost, &mut keys);
            self.add_element(&entry.value, &mut cost, &mut values);
        }
        (cost, Operand::computed(Bounds::map(Range::exactly(entries.len() as u64), keys.size, values)))
    }

    fn estimate_bind(&mut self, bind: &'e Bind, keeps_path: bool) -> (Range, Operand<'e>) {
        let (cost, value) = self.estimate_expr(&bind.value);
        self.scopes.push((&bind.name, if keeps_path { value } else { Operand::computed(value.bounds) }));
        let (body, result) = self.estimate_expr(&bind.body);
        self.scopes.pop();
        (cost.plus(body).plus(Range::exactly(NEW_LIST)), Operand::computed(result.bounds))
    }

    /// Declares the variables of a comprehension, and returns the bounds of the first.
    fn declare_variables(&mut self, fold: &'e Comprehension, range: &Operand<'e>) -> Bounds<'e> {
        let step = match (fold.range.class, &fold.second) {
            (CostClass::List | CostClass::TextList, Some(_)) => Step::Indices,
            (CostClass::List | CostClass::TextList, None) => Step::Items,
            _ => Step::Keys,
        };
        let mut first = range.part(step);
        if fold.range.class == CostClass::Other {
            // A dynamic range may be a list.
            first.bounds = first.bounds.union(&range.bounds.items());
        }

        let bounds = first.bounds.clone().capped(first.path.size(self.root, None));
        self.scopes.push((&fold.first, first));
        if let Some(second) = &fold.second {
            self.scopes.push((second, range.part(Step::Items)));
        }
        bounds
    }

    fn estimate_comprehension(&mut self, fold: &'e Comprehension) -> (Range, Operand<'e>) {
        let (range_cost, range) = self.estimate_expr(&fold.range);

        let depth = self.scopes.len();
        let first = self.declare_variables(fold, &range);
        let filter = fold.filter.as_ref().map(|filter| self.cost_of(filter));
        let (body, result) = self.estimate_expr(&fold.body);

        // The body may have overwritten the paths of the variable and of the range.
        let (_, variable) = &self.scopes[depth];
        let first = first.capped(variable.path.size(self.root, None));
        self.scopes.truncate(depth);

        let count = range.bounds.capped(range.path.size(self.root, None)).size;
        let size = Range::up_to(count.max);
        let bounds = match fold.fold {
            Fold::All | Fold::Exists | Fold::ExistsOne => Bounds::UNKNOWN,
            Fold::Filter | Fold::SortBy => Bounds::list(size, first),
            Fold::Map | Fold::TransformList => Bounds::list(size, result.bounds),
            Fold::TransformMap => Bounds::map(size, first.size, result.bounds),
            Fold::TransformMapEntry => result.bounds.resized(size),
        };
        (range_cost.plus(loop_cost(fold.fold, count, filter, body)), Operand::computed(bounds))
    }
}

/// The cost of a comprehension apart from its range.
fn loop_cost(fold: Fold, count: Range, filter: Option<Range>, body: Range) -> Range {
    let price = fold.cost();
    let taken = Range::exactly(price.taken);
    let skipped = Range::exactly(price.skipped);
    let step = match filter {
        Some(filter) => filter.plus(taken.plus(body).union(skipped)),
        None if fold.has_predicate_body() => body.plus(taken.union(skipped)),
        None => body.plus(taken),
    };

    let sorting = if fold == Fold::SortBy { pairwise_cost(count, false) } else { Range::ZERO };
    let iterations = count.times(step.plus(Range::exactly(price.each)));
    iterations.plus(Range::exactly(price.once)).plus(sorting)
}

fn literal_bounds<'e>(literal: &Literal) -> Bounds<'e> {
    Bounds::sized(Range::exactly(match literal {
        Literal::String(text) => text.chars().count() as u64,
        Literal::Bytes(bytes) => bytes.len() as u64,
        _ => 1,
    }))
}
