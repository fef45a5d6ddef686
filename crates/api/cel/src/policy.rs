//! The expressions of an admission policy: match conditions, variables, validations, messages, audit annotations and
//! mutations.
//!
//! They are compiled once for validation and once for use. The caller matches requests and acts on the results.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::field::{Errors, Path};
use api_machinery::value_ext::ValueExt;
use serde_json::Value as Json;

use crate::conditions::{self, Conditions, MatchResult};
use crate::cost::{BUDGET_EXHAUSTED, PER_CALL_LIMIT};
use crate::eval::Activation;
use crate::mutation::{self, to_json};
use crate::program::{Environment, Program};
use crate::types::{Object, Type};
use crate::value::{EvalError, Value};

/// The cost budget of a policy's validations and messages. Its audit annotations have the same budget again.
const BUDGET: u64 = 10_000_000;
/// The length limit of a computed message or audit annotation.
const MAX_MESSAGE_BYTES: usize = 5 << 10;
const VARIABLES: &str = "variables.";

/// A policy's expressions, compiled.
#[derive(Debug, Default)]
pub struct Policy {
    conditions: Conditions,
    variables: Vec<(String, Program)>,
    validations: Vec<Validation>,
    annotations: Vec<(String, Expression)>,
    mutations: Vec<Mutation>,
}

/// A compiled mutation.
#[derive(Debug)]
struct Mutation {
    expression: Expression,
    /// Whether it is an ApplyConfiguration and not a JSONPatch.
    is_apply_configuration: bool,
}

/// The result of one mutation.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// An apply configuration to merge into the object.
    Merge(Json),
    /// The operations of a JSON patch.
    Patch(Json),
}

#[derive(Debug)]
struct Expression {
    text: String,
    program: Program,
}

#[derive(Debug)]
struct Validation {
    expression: Expression,
    message: String,
    message_expression: Option<Expression>,
    reason: String,
}

/// The result of evaluating a policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// The failed validations, in order.
    pub complaints: Vec<FailedValidation>,
    /// Audit annotations, as keys and values.
    pub annotations: Vec<(String, String)>,
    /// Errors of audit annotations.
    pub unreadable: Vec<String>,
}

/// A failed validation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedValidation {
    /// The index of the validation; 0 if the failure concerns all.
    pub index: usize,
    /// The validation's message, or the evaluation error.
    pub message: String,
    /// `Invalid` unless the policy says otherwise.
    pub reason: String,
    /// Whether evaluation failed, as opposed to returning false.
    pub failed: bool,
}

/// The variables of a policy, apart from those that it defines itself. Messages may not use the authorizer.
pub(crate) fn environment(spec: &Json, authorizer: bool) -> Environment {
    let mut environment =
        if authorizer { conditions::environment() } else { conditions::environment_without_authorizer() };

    // Upstream does not declare `variables` in a validating policy that has none.
    if !spec.array_field("variables").is_empty() || !spec.array_field("mutations").is_empty() {
        // Each variable is declared by its dotted name; this makes any other one an undefined field.
        let variables = Object { name: "kubernetes.variables".to_owned(), fields: BTreeMap::new() };
        environment = environment.with_type("variables", Type::Object(Arc::new(variables)));
    }

    if spec["paramKind"].is_object() { environment.with_type("params", Type::Dyn) } else { environment }
}

/// The name by which expressions refer to an item of `spec.variables`.
pub(crate) fn variable_name(variable: &Json) -> String {
    format!("{VARIABLES}{}", variable.str_field("name"))
}

/// Compiles an expression whose type must be one of `wanted`, which `described` names. Errors show `shown`.
fn compile(
    environment: &Environment,
    at: &Path<'_>,
    text: &str,
    shown: &str,
    wanted: &[Type],
    described: &str,
    errors: &mut Errors,
) -> Option<Expression> {
    match environment.compile(text) {
        Ok(program) if wanted.is_empty() || wanted.contains(program.result()) => {
            program.check_instantiation(at, errors);
            return Some(Expression { text: text.trim().to_owned(), program });
        }
        Ok(program) => errors.invalid(at, shown, format!("{described} but got {}", program.result())),
        Err(error) => errors.invalid(at, shown, format!("compilation failed: {error}")),
    }
    None
}

impl Policy {
    /// Compiles the expressions of the policy spec at `path`, adding to `errors`. Absent expressions are skipped.
    pub fn compile(spec: &Json, path: &Path<'_>, errors: &mut Errors) -> Policy {
        let mut with_authorizer = environment(spec, true);
        let mut without_authorizer = environment(spec, false);
        let conditions = Conditions::compile(
            &spec["matchConditions"],
            &with_authorizer,
            &path.child("matchConditions"),
            errors,
        );

        let mut variables = Vec::new();
        for (index, variable) in spec.array_field("variables").iter().enumerate() {
            let list = path.child("variables");
            let source = variable.str_field("expression");
            let item = list.index(index);
            if source.trim().is_empty() {
                continue;
            }

            let compiled =
                compile(&with_authorizer, &item.child("expression"), source, source, &[], "", errors);
            // An invalid variable is still declared, so that its uses are no further errors.
            let ty = compiled.as_ref().map_or(Type::Dyn, |compiled| compiled.program.result().clone());
            let name = variable_name(variable);
            with_authorizer = with_authorizer.with_type(&name, ty.clone());
            without_authorizer = without_authorizer.with_type(&name, ty);
            if let Some(compiled) = compiled {
                variables.push((name, compiled.program));
            }
        }

        let mut validations = Vec::new();
        let list = path.child("validations");
        for (index, entry) in spec.array_field("validations").iter().enumerate() {
            let at = list.index(index);
            validations.extend(compile_validation(&with_authorizer, &without_authorizer, entry, &at, errors));
        }

        let mut annotations = Vec::new();
        let list = path.child("auditAnnotations");
        for (index, entry) in spec.array_field("auditAnnotations").iter().enumerate() {
            if let Some(value) = compile_annotation(&with_authorizer, entry, &list.index(index), errors) {
                annotations.push((entry.str_field("key").to_owned(), value));
            }
        }

        let for_mutations = with_authorizer.with_object_construction();
        let mut mutations = Vec::new();
        let list = path.child("mutations");
        for (index, entry) in spec.array_field("mutations").iter().enumerate() {
            mutations.extend(compile_mutation(&for_mutations, entry, &list.index(index), errors));
        }

        Policy { conditions, variables, validations, annotations, mutations }
    }

    /// Evaluates the policy's `matchConditions` for a request.
    pub fn evaluate_match_conditions<'a>(&'a self, request: &dyn Activation<'a>) -> MatchResult {
        self.conditions.evaluate(&self.scope(request, conditions::BUDGET))
    }

    /// How many mutations it has.
    pub fn mutation_count(&self) -> usize {
        self.mutations.len()
    }

    /// Evaluates one mutation for a request.
    ///
    /// # Errors
    /// Evaluation fails or its result is invalid, with upstream's message.
    pub fn mutate<'a>(&'a self, index: usize, request: &dyn Activation<'a>) -> Result<Change, String> {
        let Mutation { expression, is_apply_configuration } = &self.mutations[index];
        let result = self.scope(request, BUDGET).evaluate(&expression.program);
        let result = result.map_err(|error| expression.describe_error(&error))?;

        let values = match &result {
            Value::List(steps) if !is_apply_configuration => {
                let steps = steps.iter().filter_map(|step| match step {
                    Value::Map(step) => step.field("value"),
                    _ => None,
                });
                steps.collect()
            }
            other => vec![other.clone()],
        };
        let mismatches: Vec<String> = values.iter().flat_map(mutation::type_name_errors).collect();
        if !mismatches.is_empty() {
            return Err(format!("type mismatch: {}", mismatches.join("\n")));
        }

        match (to_json(&result), is_apply_configuration) {
            (Ok(value), true) => Ok(Change::Merge(value)),
            (Ok(value), false) => Ok(Change::Patch(value)),
            (Err(error), true) => Err(format!("invalid return type: {error}")),
            (Err(error), false) => {
                let what = "JSONPath valueExpression evaluated to a type that could not marshal to JSON";
                Err(format!("{what}: {error}"))
            }
        }
    }

    fn scope<'p, 'a>(&'a self, request: &'p dyn Activation<'a>, budget: u64) -> Scope<'p, 'a> {
        Scope { policy: self, request, budget: Cell::new(budget), values: RefCell::default() }
    }

    /// Evaluates the policy for a request; `None` if its match conditions exclude it.
    pub fn evaluate<'a>(&'a self, request: &dyn Activation<'a>) -> Option<Findings> {
        match self.evaluate_match_conditions(request) {
            MatchResult::Matches => {}
            MatchResult::Excluded(_) => return None,
            MatchResult::Failed(why) => {
                let complaint = FailedValidation::failure(0, api_machinery::field::aggregate(&why));
                return Some(Findings { complaints: vec![complaint], ..Findings::default() });
            }
        }

        let mut findings = Findings::default();
        self.evaluate_validations(request, &mut findings);
        self.evaluate_annotations(request, &mut findings);
        Some(findings)
    }

    fn evaluate_validations<'a>(&'a self, request: &dyn Activation<'a>, findings: &mut Findings) {
        let scope = self.scope(request, BUDGET);
        for (index, validation) in self.validations.iter().enumerate() {
            match scope.evaluate(&validation.expression.program) {
                Ok(Value::Bool(true)) => {}
                Ok(_) => findings.complaints.push(FailedValidation {
                    index,
                    message: validation.message(&scope),
                    reason: validation.reason.clone(),
                    failed: false,
                }),
                Err(EvalError::CostExceeded) if scope.budget.get() == 0 => {
                    findings.complaints.push(FailedValidation::failure(index, BUDGET_EXHAUSTED.to_owned()));
                    break;
                }
                Err(error) => {
                    let why = validation.expression.describe_error(&error);
                    findings.complaints.push(FailedValidation::failure(index, why));
                }
            }
        }
    }

    fn evaluate_annotations<'a>(&'a self, request: &dyn Activation<'a>, findings: &mut Findings) {
        let scope = self.scope(request, BUDGET);
        for (key, expression) in &self.annotations {
            match scope.evaluate(&expression.program) {
                Ok(Value::String(text)) if text.as_str().trim().is_empty() => {}
                Ok(Value::String(text)) => {
                    let text = text.as_str().trim();
                    let cut = text.floor_char_boundary(2 * MAX_MESSAGE_BYTES);
                    findings.annotations.push((key.clone(), text[..cut].to_owned()));
                }
                Ok(_) => {}
                Err(error) => findings.unreadable.push(expression.describe_error(&error)),
            }
        }
    }
}

fn compile_validation(
    with_authorizer: &Environment,
    without_authorizer: &Environment,
    entry: &Json,
    path: &Path<'_>,
    errors: &mut Errors,
) -> Option<Validation> {
    let mut compile_field = |environment: &Environment, field: &str, wanted: Type, described: &str| {
        let source = entry.str_field(field);
        if source.trim().is_empty() {
            return None;
        }
        compile(environment, &path.child(field), source, source, &[wanted], described, errors)
    };
    let expression = compile_field(with_authorizer, "expression", Type::Bool, "must evaluate to bool");
    let message_expression =
        compile_field(without_authorizer, "messageExpression", Type::String, "must evaluate to string");

    let reason = match entry.str_field("reason") {
        "" => "Invalid",
        reason => reason,
    };
    let message = entry.str_field("message").trim().to_owned();
    Some(Validation { expression: expression?, message, message_expression, reason: reason.to_owned() })
}

fn compile_annotation(
    environment: &Environment,
    entry: &Json,
    path: &Path<'_>,
    errors: &mut Errors,
) -> Option<Expression> {
    let source = entry.str_field("valueExpression");
    let trimmed = source.trim();
    if trimmed.is_empty() {
        return None;
    }

    // Upstream's `validateAuditAnnotation` compiles the trimmed text, and shows it as it was sent.
    let wanted = [Type::String, Type::Null];
    let described = "must evaluate to one of [string null_type]";
    compile(environment, &path.child("valueExpression"), trimmed, source, &wanted, described, errors)
}

fn compile_mutation(
    for_mutations: &Environment,
    entry: &Json,
    path: &Path<'_>,
    errors: &mut Errors,
) -> Option<Mutation> {
    let (field, is_apply_configuration, wanted, described) = match entry.str_field("patchType") {
        "ApplyConfiguration" => {
            ("applyConfiguration", true, mutation::object_type(), "must evaluate to Object")
        }
        "JSONPatch" => ("jsonPatch", false, mutation::patch_type(), "must evaluate to list(JSONPatch)"),
        _ => return None,
    };

    let source = entry[field].str_field("expression").trim();
    if source.is_empty() {
        return None;
    }

    let child = path.child(field);
    let at = child.child("expression");
    let expression = compile(for_mutations, &at, source, source, &[wanted], described, errors)?;
    Some(Mutation { expression, is_apply_configuration })
}

impl FailedValidation {
    /// A validation that could not be evaluated.
    pub fn failure(index: usize, message: String) -> FailedValidation {
        FailedValidation { index, message, reason: "Invalid".to_owned(), failed: true }
    }
}

impl Expression {
    fn describe_error(&self, error: &EvalError) -> String {
        format!("expression '{}' resulted in error: {error}", self.text)
    }
}

impl Validation {
    /// The result of `messageExpression` if it is usable, otherwise the static message.
    fn message<'a>(&'a self, scope: &Scope<'_, 'a>) -> String {
        if let Some(expression) = &self.message_expression
            && let Ok(Value::String(text)) = scope.evaluate(&expression.program)
        {
            let text = text.as_str().trim();
            if !text.is_empty() && text.len() <= MAX_MESSAGE_BYTES && !text.contains('\n') {
                return text.to_owned();
            }
        }

        if self.message.is_empty() {
            format!("failed expression: {}", self.expression.text)
        } else {
            self.message.clone()
        }
    }
}

/// The variables of one evaluation: the request's, and the policy's own, which are evaluated lazily.
struct Scope<'p, 'a> {
    policy: &'a Policy,
    request: &'p dyn Activation<'a>,
    budget: Cell<u64>,
    values: RefCell<BTreeMap<&'a str, Result<Value<'a>, EvalError>>>,
}

impl<'a> Scope<'_, 'a> {
    fn evaluate(&self, program: &'a Program) -> Result<Value<'a>, EvalError> {
        let evaluation = program.evaluate(self, self.budget.get().min(PER_CALL_LIMIT));
        self.budget.set(self.budget.get().saturating_sub(evaluation.cost));
        evaluation.result
    }
}

impl<'a> Activation<'a> for Scope<'_, 'a> {
    fn variable(&self, name: &str) -> Option<Result<Value<'a>, EvalError>> {
        let Some((own, program)) = self.policy.variables.iter().find(|(own, _)| own == name) else {
            return self.request.variable(name);
        };

        if let Some(value) = self.values.borrow().get(own.as_str()) {
            return Some(value.clone());
        }

        // A variable refers only to earlier ones, so this terminates.
        let value = self.evaluate(program).map_err(|error| match error {
            EvalError::CostExceeded => error,
            _ => {
                let name = own.trim_start_matches(VARIABLES);
                EvalError::failed(format!("composited variable {name:?} fails to evaluate: {error}"))
            }
        });
        self.values.borrow_mut().insert(own, value.clone());
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Variables;
    use serde_json::json;

    fn evaluate(spec: &Json, object: &Json) -> Option<Findings> {
        let mut errors = Errors::new();
        let policy = Policy::compile(spec, &Path::new("spec"), &mut errors);
        assert!(errors.is_empty(), "{:?}", errors.into_vec());
        let params = json!({"most": 3});
        let object = Value::from_json(object, None);
        policy.evaluate(&Variables(vec![("object", object), ("params", Value::from_json(&params, None))]))
    }

    #[test]
    fn failed_validations_and_their_messages() {
        let spec = json!({
            "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
            "matchConditions": [{"name": "c", "expression": "object.kind == 'a'"}],
            "variables": [
                {"name": "size", "expression": "object.size"},
                {"name": "twice", "expression": "variables.size * 2"},
            ],
            "validations": [
                {"expression": "variables.size <= params.most", "messageExpression": "'at most ' + string(params.most)"},
                {"expression": "variables.twice < 7", "message": "too large", "reason": "Forbidden"},
                {"expression": "object.size < 5", "messageExpression": "'a\\nb'"},
                {"expression": "object.nothing == 1"},
            ],
            "auditAnnotations": [
                {"key": "size", "valueExpression": "string(variables.size)"},
                {"key": "none", "valueExpression": "null"},
            ],
        });
        assert_eq!(evaluate(&spec, &json!({"kind": "b"})), None);
        let findings = evaluate(&spec, &json!({"kind": "a", "size": 5})).expect("it applies");
        let complaint = |index, message: &str, reason: &str, failed| FailedValidation {
            index,
            message: message.to_owned(),
            reason: reason.to_owned(),
            failed,
        };
        let want = [
            complaint(0, "at most 3", "Invalid", false),
            complaint(1, "too large", "Forbidden", false),
            complaint(2, "failed expression: object.size < 5", "Invalid", false),
            complaint(
                3,
                "expression 'object.nothing == 1' resulted in error: no such key: nothing",
                "Invalid",
                true,
            ),
        ];
        assert_eq!(findings.complaints, want);
        assert_eq!(findings.annotations, [("size".to_owned(), "5".to_owned())]);
        let findings = evaluate(&spec, &json!({})).expect("it applies");
        let why = "expression 'object.kind == 'a'' resulted in error: no such key: kind";
        assert_eq!(findings.complaints, [complaint(0, why, "Invalid", true)]);
    }

    #[test]
    fn variables_can_be_tested_and_selected_optionally() {
        let spec = json!({
            "variables": [{"name": "one", "expression": "1"}, {"name": "broken", "expression": "object.nothing"}],
            "validations": [
                {"expression": "has(variables.one) && variables.?one.orValue(2) == 1"},
                {"expression": "true", "messageExpression": "namespaceObject.metadata.name"},
                {"expression": "variables.broken == 1"},
            ],
        });
        let complaints = evaluate(&spec, &json!({})).expect("it applies").complaints;
        let why = "expression 'variables.broken == 1' resulted in error: composited variable \"broken\" fails to \
                   evaluate: no such key: nothing";
        assert_eq!(complaints, [FailedValidation::failure(2, why.to_owned())]);
        let mut errors = Errors::new();
        Policy::compile(
            &json!({"variables": [spec["variables"][0]], "validations": [{"expression": "has(variables.two)"}]}),
            &Path::root(),
            &mut errors,
        );
        assert!(errors.into_vec()[0].detail.contains("undefined field 'two'"));
    }

    #[test]
    fn mutation_results() {
        let mutation = |kind: &str, field: &str, expression: &str| json!({"patchType": kind, field: {"expression": expression}});
        let merge = |expression: &str| mutation("ApplyConfiguration", "applyConfiguration", expression);
        let patch = |expression: &str| mutation("JSONPatch", "jsonPatch", expression);
        let spec = json!({
            "matchConditions": [{"name": "c", "expression": "object.size > 1"}],
            "variables": [{"name": "more", "expression": "object.size + 1"}],
            "mutations": [
                merge("Object{size: variables.more}"),
                patch("[JSONPatch{op: 'add', path: '/spec', value: Object.spec{a: 1}}]"),
                patch("[JSONPatch{op: 'add', path: '/spec', value: Object.spec{a: Object.b{}}}]"),
                merge("Object{spec: Object.status{}}"),
                merge("Object{size: object.nothing}"),
            ],
        });
        let mut errors = Errors::new();
        let policy = Policy::compile(&spec, &Path::new("spec"), &mut errors);
        assert!(errors.is_empty(), "{:?}", errors.into_vec());
        let known = |object: &'static Json| Variables(vec![("object", Value::from_json(object, None))]);
        let large: &'static Json = Box::leak(Box::new(json!({"size": 2})));
        let small: &'static Json = Box::leak(Box::new(json!({"size": 1})));
        assert_eq!(policy.evaluate_match_conditions(&known(large)), MatchResult::Matches);
        assert_eq!(policy.evaluate_match_conditions(&known(small)), MatchResult::Excluded("c".to_owned()));
        let steps = json!([{"op": "add", "path": "/spec", "value": {"a": 1}}]);
        let misnamed = |is: &str, expected: &str| {
            let what = "which matches field name path from root Object type";
            Err(format!("type mismatch: unexpected type name {is:?}, expected {expected:?}, {what}"))
        };
        let wanted = [
            Ok(Change::Merge(json!({"size": 3}))),
            Ok(Change::Patch(steps)),
            misnamed("Object.b", "Object.spec.a"),
            misnamed("Object.status", "Object.spec"),
            Err("expression 'Object{size: object.nothing}' resulted in error: no such key: nothing"
                .to_owned()),
        ];
        assert_eq!(policy.mutation_count(), wanted.len());
        for (index, wanted) in wanted.into_iter().enumerate() {
            assert_eq!(policy.mutate(index, &known(large)), wanted);
        }
    }

    #[test]
    fn mutations_of_the_wrong_type_are_refused() {
        let mutation = |kind: &str, field: &str, expression: &str| json!({"patchType": kind, field: {"expression": expression}});
        let spec = json!({"mutations": [
            mutation("ApplyConfiguration", "applyConfiguration", "Object.spec{}"),
            mutation("ApplyConfiguration", "applyConfiguration", "{'a': 1}"),
            mutation("JSONPatch", "jsonPatch", "[Object{}]"),
            mutation("JSONPatch", "jsonPatch", "[JSONPatch{op: 1}]"),
        ]});
        let mut errors = Errors::new();
        Policy::compile(&spec, &Path::new("spec"), &mut errors);
        let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
        for (index, part) in [
            "spec.mutations[0].applyConfiguration.expression: Invalid value: \"Object.spec{}\": must evaluate to Object but got Object.spec",
            "spec.mutations[1].applyConfiguration.expression: Invalid value: \"{'a': 1}\": must evaluate to Object but got map(string, int)",
            "spec.mutations[2].jsonPatch.expression: Invalid value: \"[Object{}]\": must evaluate to list(JSONPatch) but got list(Object)",
            "expected type of field 'op' is 'string' but provided type is 'int'",
        ]
        .iter()
        .enumerate()
        {
            assert!(texts[index].contains(part), "{texts:#?}");
        }
        assert_eq!(texts.len(), 4);
    }

    #[test]
    fn compile_errors() {
        let spec = json!({
            "variables": [{"name": "a", "expression": "x"}],
            "validations": [
                {"expression": "1"},
                {"expression": "true", "messageExpression": "1"},
                {"expression": "true", "messageExpression": "string(authorizer.path('/').check('get').allowed())"},
                {"expression": "params.a"},
                {"expression": "variables.a == 1"},
            ],
            "auditAnnotations": [{"key": "a", "valueExpression": "1"}],
        });
        let mut errors = Errors::new();
        Policy::compile(&spec, &Path::new("spec"), &mut errors);
        let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
        for (index, part) in [
            "spec.variables[0].expression: Invalid value: \"x\": compilation failed: ERROR: <input>:1:1: undeclared reference to 'x'",
            "spec.validations[0].expression: Invalid value: \"1\": must evaluate to bool but got int",
            "spec.validations[1].messageExpression: Invalid value: \"1\": must evaluate to string but got int",
            "undeclared reference to 'authorizer'",
            "undeclared reference to 'params'",
            "spec.auditAnnotations[0].valueExpression: Invalid value: \"1\": must evaluate to one of [string null_type]",
        ]
        .iter()
        .enumerate()
        {
            assert!(texts[index].contains(part), "{texts:#?}");
        }
        assert_eq!(texts.len(), 6);
    }

    #[test]
    fn an_exhausted_budget_is_one_error() {
        let validation = json!({"expression": "object.text.contains(object.text)"});
        let findings =
            evaluate(&json!({"validations": vec![validation; 20]}), &json!({"text": "a".repeat(9000)}));

        let complaints = findings.expect("it applies").complaints;
        assert_eq!(complaints, [FailedValidation::failure(12, BUDGET_EXHAUSTED.to_owned())]);
    }
}
