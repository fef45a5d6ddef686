//! Compiling an expression in an environment, and evaluating the resulting program.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_machinery::field::{Errors, FieldError, Path};

use crate::cost::{PER_CALL_LIMIT, Range};
use crate::eval::{Activation, Evaluator, Variables};
use crate::meter::Meter;
use crate::pattern::Pattern;
use crate::source::CompileError;
use crate::types::{Schema, Type};
use crate::value::{EvalError, Value};
use crate::{ast, check, estimate, parse};

/// The first error that makes a stored policy or webhook unusable.
///
/// Stored data: those of [`Program::check_instantiation`] do not, since the expression can be evaluated. No other error
/// of a policy or webhook is internal.
pub fn fatal_error(errors: &Errors) -> Option<&FieldError> {
    errors.iter().find(|error| error.kind != api_machinery::field::ErrorKind::Internal)
}

/// The variables that an expression may use.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    variables: BTreeMap<String, Arc<Schema>>,
    /// Whether expressions may construct objects and JSON patches.
    may_construct: bool,
}

impl Environment {
    /// No variables, only functions.
    pub fn new() -> Environment {
        Environment::default()
    }

    /// Declares a variable. Its name may have dots, such as `variables.limit`.
    #[must_use]
    pub fn with(mut self, name: &str, schema: impl Into<Arc<Schema>>) -> Environment {
        self.variables.insert(name.to_owned(), schema.into());
        self
    }

    /// Declares a variable of which only the type is known.
    #[must_use]
    pub fn with_type(self, name: &str, ty: Type) -> Environment {
        self.with(name, Schema::of(ty))
    }

    /// Allows expressions to construct objects and JSON patches.
    #[must_use]
    pub fn with_object_construction(mut self) -> Environment {
        self.may_construct = true;
        self
    }

    /// Parses and type-checks an expression, and estimates its cost.
    pub fn compile(&self, source: &str) -> Result<Program, CompileError> {
        let mut expr = parse::parse(source)?;
        let checked = check::check(&mut expr, &self.variables, self.may_construct);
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
        let mut pending = vec![&self.expr];
        while let Some(expr) = pending.pop() {
            if let ast::Node::Select(select) = &expr.node
                && select.field == field
                && matches!(&select.operand.node, ast::Node::Ident(name) if name == variable)
            {
                return true;
            }
            pending.extend(expr.children());
        }
        false
    }

    /// The error of the first conversion of a constant that fails, such as `int('a')`, or of a constant pattern that Go
    /// refuses. Upstream evaluates these when it instantiates a program, and so refuses the expression. The program can be
    /// evaluated nevertheless.
    pub fn instantiation_error(&self) -> Option<EvalError> {
        if let Some(error) = self.patterns.keys().find_map(|source| Pattern::go_error(source)) {
            return Some(EvalError::failed(error.to_string()));
        }

        let mut pending = vec![&self.expr];
        while let Some(expr) = pending.pop() {
            if !expr.converts_constant() {
                pending.extend(expr.children().into_iter().rev());
                continue;
            }

            let variables = Variables::default();
            let mut evaluator = Evaluator::new(&variables, Meter::new(&self.patterns, PER_CALL_LIMIT));
            if let Err(error) = evaluator.eval(expr) {
                return Some(error);
            }
        }
        None
    }

    /// Reports [`Program::instantiation_error`] as upstream does everywhere but in CRDs.
    pub fn check_instantiation(&self, path: &Path<'_>, errors: &mut Errors) {
        if let Some(error) = self.instantiation_error() {
            errors.internal(path, format!("program instantiation failed: {error}"));
        }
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
