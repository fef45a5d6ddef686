//! Compiling an expression in an environment, and evaluating the resulting program.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::cost::Range;
use crate::eval::{Activation, Evaluator};
use crate::meter::Meter;
use crate::pattern::Pattern;
use crate::source::CompileError;
use crate::types::{Schema, Type};
use crate::value::{EvalError, Value};
use crate::{ast, check, estimate, parse};

/// The variables that an expression may use.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    variables: BTreeMap<String, Arc<Schema>>,
    /// Whether expressions may construct objects and JSON patches.
    makes: bool,
}

impl Environment {
    /// No variables, only functions.
    pub fn new() -> Environment {
        Environment::default()
    }

    /// With one more variable; its name may have dots, such as `variables.limit`.
    #[must_use]
    pub fn with(mut self, name: &str, schema: impl Into<Arc<Schema>>) -> Environment {
        self.variables.insert(name.to_owned(), schema.into());
        self
    }

    /// With one more variable of which only the type is known.
    #[must_use]
    pub fn with_type(self, name: &str, ty: Type) -> Environment {
        self.with(name, Schema::of(ty))
    }

    /// Allows expressions to construct objects and JSON patches.
    #[must_use]
    pub fn making_objects(mut self) -> Environment {
        self.makes = true;
        self
    }

    /// Parses, checks and estimates.
    pub fn compile(&self, source: &str) -> Result<Program, CompileError> {
        let mut expr = parse::parse(source)?;
        let checked = check::check(&mut expr, &self.variables, self.makes);
        if !checked.issues.is_empty() {
            return Err(CompileError::new(source, checked.issues));
        }
        let cost = estimate::estimate(&expr, &self.variables);
        let check::Checked { result, patterns, variables, .. } = checked;
        Ok(Program { expr, result, patterns, variables, cost })
    }
}

/// A checked expression.
#[derive(Debug)]
pub struct Program {
    expr: ast::Expr,
    result: Type,
    patterns: BTreeMap<String, Arc<Pattern>>,
    variables: BTreeSet<String>,
    cost: Range,
}

/// The result and cost of an evaluation.
#[derive(Debug)]
pub struct Evaluation<'a> {
    /// The value, or why there is none.
    pub result: Result<Value<'a>, EvalError>,
    /// The cost, also after an error.
    pub cost: u64,
}

impl Program {
    /// The result type.
    pub fn result(&self) -> &Type {
        &self.result
    }

    /// Whether it uses a variable.
    pub fn uses(&self, variable: &str) -> bool {
        self.variables.contains(variable)
    }

    /// Whether it has `variable.field`, `variable.?field` or `has(variable.field)`.
    pub fn selects(&self, variable: &str, field: &str) -> bool {
        use ast::Node;
        let mut pending = vec![&self.expr];
        while let Some(expr) = pending.pop() {
            match &expr.node {
                Node::Literal(_) | Node::Ident(_) => {}
                Node::Select(select) => match &select.operand.node {
                    Node::Ident(name) if name == variable && select.field == field => return true,
                    _ => pending.push(&select.operand),
                },
                Node::Call(call) => pending.extend(call.target.iter().chain(&call.arguments)),
                Node::List(items) => pending.extend(items.iter().map(|(_, item)| item)),
                Node::Map(entries) => {
                    pending.extend(entries.iter().flat_map(|entry| [&entry.key, &entry.value]))
                }
                Node::Message(message) => pending.extend(message.fields.iter().map(|member| &member.value)),
                Node::Fold(fold) => pending.extend(fold.filter.iter().chain([&fold.range, &fold.body])),
                Node::Bind(bind) | Node::OptionalMap(bind, _) => pending.extend([&bind.value, &bind.body]),
            }
        }
        false
    }

    /// The estimated cost, from the schemas of its variables.
    pub fn estimated_cost(&self) -> Range {
        self.cost
    }

    /// Evaluates; stops as soon as it would cost more than the limit.
    pub fn evaluate<'a>(&'a self, variables: &dyn Activation<'a>, limit: u64) -> Evaluation<'a> {
        let mut evaluator = Evaluator::new(variables, Meter::new(&self.patterns, limit));
        let result = evaluator.eval(&self.expr);
        Evaluation { result, cost: evaluator.meter.cost() }
    }
}
