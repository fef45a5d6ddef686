//! CRD validation rules (`x-kubernetes-validations`): compiled once for a schema, and evaluated against new and old
//! objects, with upstream's messages.
//!
//! Rules below `allOf` are not evaluated.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use api_machinery::correlate::{self, MapLists, OldItems};
use api_machinery::field::{ErrorKind, Errors, FieldError, Path};
use serde_json::Value as Json;
use small_code::StableSort;

use crate::cost::{BUDGET_EXHAUSTED, PER_CALL_LIMIT, PER_OBJECT_BUDGET};
use crate::eval::Variables;
use crate::program::{Environment, Program};
use crate::schema::{MAX_REQUEST, declare, is_embedded_resource};
use crate::source::CompileError;
use crate::types::{Schema, Type};
use crate::value::{EvalError, Value};

/// The limit on the estimated cost of one rule.
pub const RULE_LIMIT: u64 = 10_000_000;
/// The limit on the estimated cost of all rules of a schema.
pub const SCHEMA_LIMIT: u64 = 100_000_000;
/// How many expressions are named when the total cost exceeds its limit.
const MAX_NAMED_EXPRESSIONS: usize = 4;
const MAX_MESSAGE_BYTES: usize = 5 * 1024;
const MAX_DEPTH: usize = 100;
/// The errors for rules on a value that has no CEL type: when they are compiled, and when a default is validated.
const UNTYPED: &str = "internal error: failed to construct type information for x-kubernetes-validations rules: unable \
                       to convert structural schema to CEL declarations";
const UNTYPED_DEFAULT: &str =
    "rule compiler initialization error: failed to convert to declType for CEL validation rules";

/// The rules of a schema.
#[derive(Debug, Default)]
pub struct Rules(Option<RuleNode>);

/// A schema node with rules in it or below it, or on the way from a rule to a `map` list.
#[derive(Debug)]
struct RuleNode {
    /// The type of `self`, if the node has rules.
    declared: Option<Arc<Schema>>,
    type_name: String,
    rules: Vec<Rule>,
    /// Why rules are missing from `rules`. Only for [`Purpose::Default`].
    failures: Vec<String>,
    properties: BTreeMap<String, RuleNode>,
    inner: Option<Box<RuleNode>>,
    /// The map keys of a correlatable list.
    keys: Vec<Box<str>>,
}

impl MapLists for RuleNode {
    fn field(&self, name: &str) -> Option<&Self> {
        self.properties.get(name).or(self.inner.as_deref())
    }

    fn item(&self) -> Option<&Self> {
        self.inner.as_deref()
    }

    fn map_keys(&self) -> &[Box<str>] {
        &self.keys
    }
}

#[derive(Debug)]
struct Rule {
    source: String,
    program: Program,
    message: Option<String>,
    message_expression: Option<Program>,
    reason: Option<String>,
    field_path: Option<String>,
    optional_old: bool,
}

impl Rules {
    /// Whether there is nothing to evaluate.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }
}

/// Compiles all rules of the schema at `path`. Invalid rules are reported in `errors` and left out.
pub fn compile(schema: &Json, path: &Path<'_>, errors: &mut Errors) -> Rules {
    let mut compiler = Compiler::new(errors, Purpose::New);
    let root = compiler.compile_node(schema, true, Some(1), path, 0);

    let Compiler { total, mut costs, .. } = compiler;
    if total > SCHEMA_LIMIT {
        costs.stable_sort_by_key(|(cost, _)| std::cmp::Reverse(*cost));
        for (_, expression_path) in costs.into_iter().take(MAX_NAMED_EXPRESSIONS) {
            let detail =
                "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
            errors.forbidden(&Path::new(&expression_path), detail);
        }
        let name = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
        errors.forbidden(path, budget_exceeded_detail(name, total, SCHEMA_LIMIT));
    }

    Rules(root)
}

/// Compiles the rules of a stored schema.
///
/// Stored data: a rule with an instantiation error is kept, since leaving it out would accept the objects that it refuses.
pub fn load(schema: &Json) -> Rules {
    let mut ignored = Errors::new();
    let mut compiler = Compiler::new(&mut ignored, Purpose::Stored);
    Rules(compiler.compile_node(schema, true, Some(1), &Path::root(), 0))
}

/// Whether expressions see values of a schema at all.
fn has_cel_type(schema: &Json) -> bool {
    schema["type"].is_string() || schema["x-kubernetes-int-or-string"] == Json::Bool(true)
}

fn map_keys(schema: &Json) -> Vec<Box<str>> {
    if schema["x-kubernetes-list-type"] != "map" {
        return Vec::new();
    }
    let keys = schema["x-kubernetes-list-map-keys"].as_array().into_iter().flatten();
    keys.filter_map(Json::as_str).map(Box::from).collect()
}

/// The variables of a rule on a value of the type `declared`.
fn environment(declared: &Arc<Schema>, optional_old: bool) -> Environment {
    let old = if optional_old {
        let optional = Schema::of(Type::optional(declared.ty.clone()));
        Arc::new(Schema { inner: Some(Arc::clone(declared)), ..optional })
    } else {
        Arc::clone(declared)
    };
    Environment::new().with("self", Arc::clone(declared)).with("oldSelf", old)
}

/// The message of upstream's `getCostErrorMessage`.
fn budget_exceeded_detail(name: &str, cost: u64, limit: u64) -> String {
    let factor = cost as f64 / limit as f64;
    let factor = if factor > 100.0 {
        "more than 100x".to_owned()
    } else if factor < 1.5 {
        format!("{factor:.6}x")
    } else {
        format!("{factor:.1}x")
    };

    format!(
        "{name} exceeds budget by factor of {factor} (try simplifying the rule, or adding maxItems, maxProperties, \
         and maxLength where arrays, maps, and strings are declared)"
    )
}

/// Why a schema's rules are compiled.
#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    /// To validate the schema.
    New,
    /// To validate objects.
    Stored,
    /// To validate a default, which upstream does before it validates the rules.
    Default,
}

/// The state of a schema node with respect to the rules on it and above it.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    /// There are none.
    Outside,
    Typed,
    /// The node, or one between it and the outermost rule, has no CEL type.
    Untyped,
}

/// An unusable `rule` or `messageExpression`, with upstream's message.
#[derive(Debug, thiserror::Error)]
enum ExpressionError {
    #[error("compilation failed: {0}")]
    RuleCompilation(CompileError),
    #[error("program instantiation failed: {0}")]
    RuleInstantiation(EvalError),
    #[error("cel expression must evaluate to a bool")]
    RuleNotBool,
    #[error("messageExpression compilation failed: {0}")]
    MessageCompilation(CompileError),
    #[error("messageExpression instantiation failed: {0}")]
    MessageInstantiation(EvalError),
    #[error("messageExpression must evaluate to a string")]
    MessageNotString,
}

struct Compiler<'e> {
    errors: &'e mut Errors,
    purpose: Purpose,
    scope: Scope,
    /// The failures of the node that is being compiled.
    failures: Vec<String>,
    total: u64,
    /// The cost and path of each expensive expression.
    costs: Vec<(u64, String)>,
    /// The outermost enclosing list whose items cannot be correlated with their old values.
    uncorrelatable: Option<String>,
}

impl<'e> Compiler<'e> {
    fn new(errors: &'e mut Errors, purpose: Purpose) -> Compiler<'e> {
        let scope = Scope::Outside;
        let failures = Vec::new();
        Compiler { errors, purpose, scope, failures, total: 0, costs: Vec::new(), uncorrelatable: None }
    }

    fn note_failure(&mut self, detail: String) {
        if self.purpose == Purpose::Default {
            self.failures.push(detail);
        }
    }

    /// `count` is how often the node can occur in an object, if the schema bounds that.
    fn compile_node(
        &mut self,
        schema: &Json,
        root: bool,
        count: Option<u64>,
        path: &Path<'_>,
        depth: usize,
    ) -> Option<RuleNode> {
        // Upstream compiles the rules below a node without a type, but does not evaluate them.
        if depth >= MAX_DEPTH || (self.purpose == Purpose::Stored && !has_cel_type(schema)) {
            return None;
        }

        let given = schema["x-kubernetes-validations"].as_array().filter(|given| !given.is_empty());
        // Declaring a type walks the whole subtree, so it is done only for nodes with rules.
        let declared = if given.is_some() { declare(schema, root) } else { None };
        let outer = self.scope;
        self.scope = match outer {
            _ if given.is_some() && declared.is_none() => Scope::Untyped,
            Scope::Typed if !has_cel_type(schema) => Scope::Untyped,
            Scope::Outside if given.is_some() => Scope::Typed,
            _ => outer,
        };

        let mut rules = Vec::new();
        let list = path.child("x-kubernetes-validations");
        if given.is_some() && self.scope == Scope::Untyped {
            self.errors.internal(&list, UNTYPED);
            self.note_failure(UNTYPED_DEFAULT.to_owned());
        } else if let Some(declared) = &declared {
            for (index, rule) in given.into_iter().flatten().enumerate() {
                rules.extend(self.compile_rule(rule, schema, declared, count, &list.index(index)));
            }
        }
        let failures = std::mem::take(&mut self.failures);

        let mut properties = BTreeMap::new();
        for (name, inner) in schema["properties"].as_object().into_iter().flatten() {
            let at = path.child("properties");
            if let Some(node) =
                self.compile_node(inner, is_embedded_resource(inner), count, &at.key(name), depth + 1)
            {
                properties.insert(name.clone(), node);
            }
        }
        let inner = self.compile_elements(schema, count, path, depth);
        self.scope = outer;

        // Ratcheting a rule needs the keys of all lists below it.
        let keys = map_keys(schema);
        let needs_keys = outer != Scope::Outside && !keys.is_empty();
        if rules.is_empty() && failures.is_empty() && properties.is_empty() && inner.is_none() && !needs_keys
        {
            return None;
        }

        let type_name = schema["type"].as_str().unwrap_or_default().to_owned();
        let inner = inner.map(Box::new);
        Some(RuleNode { declared, type_name, rules, failures, properties, inner, keys })
    }

    /// Compiles the rules on the items of a list or the values of a map.
    fn compile_elements(
        &mut self,
        schema: &Json,
        count: Option<u64>,
        path: &Path<'_>,
        depth: usize,
    ) -> Option<RuleNode> {
        let mut node = None;
        for (key, bound) in [("items", "maxItems"), ("additionalProperties", "maxProperties")] {
            let element = &schema[key];
            if !element.is_object() {
                continue;
            }

            let enclosing = self.uncorrelatable.clone();
            if key == "items" && schema["x-kubernetes-list-type"] != "map" {
                self.uncorrelatable.get_or_insert_with(|| path.to_string());
            }

            let times = count.zip(schema[bound].as_u64()).map(|(count, max)| count.saturating_mul(max));
            node =
                self.compile_node(element, is_embedded_resource(element), times, &path.child(key), depth + 1);
            self.uncorrelatable = enclosing;
        }
        node
    }

    fn compile_rule(
        &mut self,
        rule: &Json,
        schema: &Json,
        declared: &Arc<Schema>,
        count: Option<u64>,
        path: &Path<'_>,
    ) -> Option<Rule> {
        let source = rule["rule"].as_str().unwrap_or_default();
        if source.trim().is_empty() {
            self.errors.required(&path.child("rule"), "rule is not specified");
            return None;
        }

        // As upstream, a rule with an invalid path or message is evaluated only for a default.
        let is_lenient = self.purpose == Purpose::Default;
        let mut field_path = None;
        if let Some(text) = rule["fieldPath"].as_str().filter(|text| !text.is_empty()) {
            field_path = crate::field_path::resolve(schema, text);
            if field_path.is_none() && !is_lenient {
                self.errors.invalid(&path.child("fieldPath"), text, "must be a valid path");
                return None;
            }
        }

        let optional_old = rule["optionalOldSelf"] == Json::Bool(true);
        let environment = environment(declared, optional_old);
        let program = match self.compile_expression(&environment, source, &Type::Bool) {
            Ok(program) => program,
            Err(error) => {
                self.note_failure(format!("rule compile error: {error}"));
                // Errors show the whole rule, as upstream's do.
                self.errors.invalid(&path.child("rule"), rule.clone(), error.to_string());
                self.check_old_self_use(rule, false, path);
                return None;
            }
        };

        // Without a bound in the schema, upstream's `maxCardinality` assumes as many values as fit into a request.
        let times = count.unwrap_or(MAX_REQUEST / (declared.min_size + 1));
        self.add_estimated_cost(&program, times, "estimated rule cost", &path.child("rule"));

        let at = path.child("messageExpression");
        let message_source = rule["messageExpression"].as_str().filter(|source| !source.is_empty());
        let mut message_expression = None;
        if let Some(source) = message_source {
            match self.compile_expression(&environment, source, &Type::String) {
                Ok(program) => {
                    self.add_estimated_cost(&program, 1, "estimated messageExpression cost", &at);
                    message_expression = Some(program);
                }
                Err(error) => self.errors.invalid(&at, rule.clone(), error.to_string()),
            }
        }

        self.check_old_self_use(rule, program.uses("oldSelf"), path);
        if message_source.is_some() && message_expression.is_none() && !is_lenient {
            return None;
        }

        let message = rule["message"].as_str().map(str::trim).filter(|text| !text.is_empty());
        Some(Rule {
            source: source.trim().to_owned(),
            program,
            message: message.map(str::to_owned),
            message_expression,
            reason: rule["reason"].as_str().map(str::to_owned),
            field_path,
            optional_old,
        })
    }

    /// `oldSelf` needs a correlatable schema. A stored rule that violates this is kept, and evaluated whenever there is
    /// an old value.
    fn check_old_self_use(&mut self, rule: &Json, uses_old: bool, path: &Path<'_>) {
        match (uses_old, &self.uncorrelatable, rule["optionalOldSelf"].as_bool()) {
            (true, Some(within), _) => {
                let detail = format!(
                    "oldSelf cannot be used on the uncorrelatable portion of the schema within {within}"
                );
                self.errors.invalid(&path.child("rule"), rule["rule"].as_str(), detail);
            }
            (false, _, Some(set)) => {
                let detail = "may not be set if oldSelf is not used in rule";
                self.errors.invalid(&path.child("optionalOldSelf"), set, detail);
            }
            _ => {}
        }
    }

    /// Compiles a rule, whose type is `bool`, or a message.
    fn compile_expression(
        &self,
        environment: &Environment,
        source: &str,
        ty: &Type,
    ) -> Result<Program, ExpressionError> {
        let is_rule = *ty == Type::Bool;
        let program = match environment.compile(source) {
            Ok(program) => program,
            Err(error) if is_rule => return Err(ExpressionError::RuleCompilation(error)),
            Err(error) => return Err(ExpressionError::MessageCompilation(error)),
        };

        if program.result() != ty {
            return Err(if is_rule {
                ExpressionError::RuleNotBool
            } else {
                ExpressionError::MessageNotString
            });
        }
        if self.purpose == Purpose::Stored {
            return Ok(program);
        }

        match program.instantiation_error() {
            None => Ok(program),
            Some(error) if is_rule => Err(ExpressionError::RuleInstantiation(error)),
            Some(error) => Err(ExpressionError::MessageInstantiation(error)),
        }
    }

    fn add_estimated_cost(&mut self, program: &Program, times: u64, name: &str, path: &Path<'_>) {
        let cost = program.estimated_cost().max.saturating_mul(times);
        self.total = self.total.saturating_add(cost);
        if cost >= SCHEMA_LIMIT / 100 {
            self.costs.push((cost, path.to_string()));
        }
        if cost > RULE_LIMIT {
            self.errors.forbidden(path, budget_exceeded_detail(name, cost, RULE_LIMIT));
        }
    }
}

/// The errors and warnings of one object's rules.
#[derive(Debug, Default)]
pub struct Findings {
    /// The failed rules.
    pub errors: Errors,
    /// Failed rules that are ratcheted because their values are unchanged.
    pub warnings: Vec<String>,
}

/// Evaluates the rules over an object. `old` is the stored object, on an update.
pub fn validate(rules: &Rules, new: &Json, old: Option<&Json>, path: &Path<'_>) -> Findings {
    let mut evaluator =
        RuleEvaluator { findings: Findings::default(), budget: PER_OBJECT_BUDGET, ratchets: true };
    if let Some(root) = &rules.0 {
        evaluator.evaluate_root(root, new, old, path);
    }
    evaluator.findings
}

/// Evaluates the rules of `schema` over its default: as an update that keeps it, then as a new value. A rule that does
/// not compile is an error of the default. `is_resource` says whether the value has a kind and metadata.
pub fn validate_default(schema: &Json, is_resource: bool, default: &Json, path: &Path<'_>) -> Errors {
    let mut reported_later = Errors::new();
    let mut compiler = Compiler::new(&mut reported_later, Purpose::Default);
    let Some(node) = compiler.compile_node(schema, is_resource, Some(1), path, 0) else {
        return Errors::new();
    };

    let mut evaluator =
        RuleEvaluator { findings: Findings::default(), budget: PER_OBJECT_BUDGET, ratchets: false };
    for old in [Some(default), None] {
        if evaluator.findings.errors.is_empty() {
            evaluator.evaluate_root(&node, default, old, path);
        }
    }
    evaluator.findings.errors
}

/// A value and its correlated old value.
#[derive(Clone, Copy)]
struct CorrelatedValue<'a> {
    new: &'a Json,
    old: Option<&'a Json>,
    /// The new and old value of the nearest ancestor that has an old value.
    nearest: Option<(&'a Json, &'a Json)>,
}

impl<'a> CorrelatedValue<'a> {
    fn child(self, new: &'a Json, old: Option<&'a Json>) -> CorrelatedValue<'a> {
        CorrelatedValue { new, old, nearest: self.old.map(|old| (self.new, old)).or(self.nearest) }
    }

    fn is_unchanged(self, node: &RuleNode) -> bool {
        match (self.old, self.nearest) {
            (Some(_), _) => correlate::is_unchanged(Some(node), self.new, self.old),
            (None, Some((new, old))) => new == old,
            (None, None) => false,
        }
    }
}

struct RuleEvaluator {
    findings: Findings,
    budget: u64,
    /// Whether a rule that fails for an unchanged value is only a warning.
    ratchets: bool,
}

impl RuleEvaluator {
    fn evaluate_root(&mut self, root: &RuleNode, new: &Json, old: Option<&Json>, path: &Path<'_>) {
        // If evaluation stops early, the findings already say why.
        let _stopped = self.evaluate_node(root, CorrelatedValue { new, old, nearest: None }, path);
    }

    /// Breaks when a cost limit forbids evaluating further rules.
    fn evaluate_node(
        &mut self,
        node: &RuleNode,
        pair: CorrelatedValue<'_>,
        path: &Path<'_>,
    ) -> ControlFlow<()> {
        if pair.new.is_null() {
            return ControlFlow::Continue(());
        }

        for failure in &node.failures {
            self.findings.errors.invalid(path, node.type_name.as_str(), failure.as_str());
        }
        for rule in &node.rules {
            self.evaluate_rule(rule, node, pair, path)?;
        }

        match pair.new {
            Json::Object(entries) => {
                for (name, value) in entries {
                    let before = pair.old.and_then(|old| old.get(name)).filter(|old| !old.is_null());
                    if let Some(inner) = node.properties.get(name) {
                        self.evaluate_node(inner, pair.child(value, before), &path.child(name))?;
                    } else if let Some(inner) = &node.inner {
                        self.evaluate_node(inner, pair.child(value, before), &path.key(name))?;
                    }
                }
            }
            Json::Array(items) => {
                let Some(inner) = &node.inner else { return ControlFlow::Continue(()) };
                let old_items = OldItems::new(&node.keys, pair.old, items.len());
                for (index, item) in items.iter().enumerate() {
                    let item_pair = pair.child(item, old_items.old_value_of(item));
                    self.evaluate_node(inner, item_pair, &path.index(index))?;
                }
            }
            _ => {}
        }
        ControlFlow::Continue(())
    }

    fn evaluate_rule(
        &mut self,
        rule: &Rule,
        node: &RuleNode,
        pair: CorrelatedValue<'_>,
        path: &Path<'_>,
    ) -> ControlFlow<()> {
        let is_transition_rule = rule.program.uses("oldSelf");
        if is_transition_rule && pair.old.is_none() && !rule.optional_old {
            return ControlFlow::Continue(());
        }

        let schema = node.declared.as_deref();
        let mut bindings = vec![("self", Value::from_json(pair.new, schema))];
        let old = pair.old.map(|old| Value::from_json(old, schema));
        if rule.optional_old {
            bindings.push(("oldSelf", old.map_or(Value::Optional(None), Value::some)));
        } else if let Some(old) = old {
            bindings.push(("oldSelf", old));
        }
        let variables = Variables(bindings);

        let type_name = node.type_name.as_str();
        let rule_text = rule.message.as_deref().unwrap_or(&rule.source);
        let evaluation = rule.program.evaluate(&variables, PER_CALL_LIMIT);
        let errors = &mut self.findings.errors;
        let Some(remaining) = self.budget.checked_sub(evaluation.cost) else {
            errors.invalid(path, type_name, BUDGET_EXHAUSTED);
            return ControlFlow::Break(());
        };
        self.budget = remaining;

        match evaluation.result {
            Ok(Value::Bool(true)) => return ControlFlow::Continue(()),
            Ok(_) => {}
            Err(error @ EvalError::CostExceeded) => {
                let detail =
                    "no further validation rules will be run due to call cost exceeds limit for rule";
                errors.invalid(path, type_name, format!("'{error}': {detail}: {rule_text}"));
                return ControlFlow::Break(());
            }
            Err(error @ EvalError::NoOverload) => {
                let detail =
                    "call arguments did not match a supported operator, function or macro signature for rule";
                errors.invalid(path, type_name, format!("'{error}': {detail}: {rule_text}"));
                return ControlFlow::Continue(());
            }
            Err(error) => {
                errors.invalid(path, type_name, format!("{error} evaluating rule: {rule_text}"));
                return ControlFlow::Continue(());
            }
        }

        let detail = match self.evaluate_message(rule, &variables, path, type_name)? {
            Some(message) => message,
            None => rule.message.clone().unwrap_or_else(|| format!("failed rule: {}", rule.source)),
        };
        // As in upstream's `validateExpressions`, a transition rule is never ratcheted.
        let is_ratcheted = self.ratchets && !is_transition_rule && pair.is_unchanged(node);
        self.report_failure(rule, pair.new, detail, is_ratcheted, path);
        ControlFlow::Continue(())
    }

    fn report_failure(
        &mut self,
        rule: &Rule,
        value: &Json,
        detail: String,
        is_ratcheted: bool,
        path: &Path<'_>,
    ) {
        let below = rule.field_path.as_deref().map(|below| path.child(below));
        let path = below.as_ref().unwrap_or(path);
        let value = if value.is_object() || value.is_array() { None } else { Some(value) };

        let mut found = match rule.reason.as_deref() {
            Some("FieldValueForbidden") => FieldError::new(ErrorKind::Forbidden, path, None, detail),
            Some("FieldValueRequired") => FieldError::new(ErrorKind::Required, path, None, detail),
            Some("FieldValueDuplicate") => FieldError::new(ErrorKind::Duplicate, path, value, ""),
            _ => FieldError::new(ErrorKind::Invalid, path, value, detail),
        };
        if found.field.is_empty() {
            found.field = "<nil>".to_owned();
        }

        if is_ratcheted {
            self.findings.warnings.push(found.to_string());
        } else {
            self.findings.errors.push(found);
        }
    }

    /// The result of `messageExpression`, if there is a usable one.
    fn evaluate_message<'a>(
        &mut self,
        rule: &'a Rule,
        variables: &Variables<'a>,
        path: &Path<'_>,
        type_name: &str,
    ) -> ControlFlow<(), Option<String>> {
        let Some(program) = &rule.message_expression else { return ControlFlow::Continue(None) };

        let evaluation = program.evaluate(variables, PER_CALL_LIMIT);
        if evaluation.cost > self.budget || matches!(evaluation.result, Err(EvalError::CostExceeded)) {
            let detail = "messageExpression evaluation failed due to running out of cost budget, no further validation \
                        rules will be run";
            self.findings.errors.invalid(path, type_name, detail);
            return ControlFlow::Break(());
        }
        self.budget -= evaluation.cost;

        let Ok(Value::String(text)) = evaluation.result else { return ControlFlow::Continue(None) };
        let text = text.as_str().trim();
        let is_usable = !text.is_empty() && text.len() <= MAX_MESSAGE_BYTES && !text.contains('\n');
        ControlFlow::Continue(is_usable.then(|| text.to_owned()))
    }
}

#[cfg(test)]
mod tests;
