//! `matchConditions` of admission webhooks and policies.
//!
//! All conditions share one cost budget, and a false one overrides errors in others. The caller applies its failure
//! policy to errors.

use std::sync::{Arc, LazyLock};

use api_machinery::field::{Errors, Path};
use serde_json::{Value as Json, json};

use crate::authorizer::{authorizer_type, request_resource_type};
use crate::cost::{BUDGET_EXHAUSTED, PER_CALL_LIMIT};
use crate::eval::Activation;
use crate::program::{Environment, Program};
use crate::schema::{declare, declare_named};
use crate::types::{Field, Object, Schema, Type};
use crate::value::{EvalError, Value};

/// The cost budget of all conditions together.
pub const BUDGET: u64 = 2_500_000;

/// The variables of admission: `object`, `oldObject`, `request`, `namespaceObject`, `authorizer` and `authorizer.requestResource`.
pub fn environment() -> Environment {
    environment_without_authorizer()
        .with_type("authorizer", authorizer_type())
        .with_type("authorizer.requestResource", request_resource_type())
}

pub(crate) fn environment_without_authorizer() -> Environment {
    let environment = Environment::new().with_type("object", Type::Dyn).with_type("oldObject", Type::Dyn);
    environment.with("request", request_schema()).with("namespaceObject", namespace_schema())
}

/// The declared type of `namespaceObject`: the fields of upstream's `BuildNamespaceType`, and as `dyn` the others that a
/// Namespace has.
fn namespace_schema() -> Arc<Schema> {
    static NAMESPACE: LazyLock<Arc<Schema>> = LazyLock::new(|| {
        let text = json!({"type": "string"});
        let number = json!({"type": "integer"});
        let any = json!({"x-kubernetes-int-or-string": true});
        let object = |properties: Json| json!({"type": "object", "properties": properties});
        let list = |items: &Json| json!({"type": "array", "items": items});
        let map = json!({"type": "object", "additionalProperties": text});

        let condition = object(
            json!({"type": text, "status": text, "reason": text, "message": text, "lastTransitionTime": any}),
        );
        let metadata = object(json!({
            "name": text, "generateName": text, "namespace": text, "uid": text, "UID": text, "resourceVersion": text,
            "labels": map, "annotations": map, "finalizers": list(&text), "generation": number,
            "deletionGracePeriodSeconds": number, "creationTimestamp": any, "deletionTimestamp": any,
            "ownerReferences": any, "managedFields": any,
        }));
        let namespace = object(json!({
            "apiVersion": text, "kind": text, "metadata": metadata, "spec": object(json!({"finalizers": list(&text)})),
            "status": object(json!({"phase": text, "conditions": list(&condition)})),
        }));

        declare_named(&namespace, false, "kubernetes.Namespace").expect("the schema above is an object's")
    });
    Arc::clone(&NAMESPACE)
}

/// The declared type of the variable `request`; its value is an AdmissionRequest as JSON under this schema.
pub fn request_schema() -> Arc<Schema> {
    static REQUEST: LazyLock<Arc<Schema>> = LazyLock::new(|| {
        let text = || json!({"type": "string"});
        let group_version_and = |last: &str| {
            let properties = json!({"group": text(), "version": text(), last: text()});
            json!({"type": "object", "properties": properties})
        };
        let kind = group_version_and("kind");
        let resource = group_version_and("resource");
        let texts = || json!({"type": "array", "items": text()});
        let user = json!({"type": "object", "properties": {
            "username": text(), "uid": text(), "groups": texts(),
            "extra": {"type": "object", "additionalProperties": texts()},
        }});
        let request = json!({"type": "object", "properties": {
            "kind": kind, "resource": resource, "subResource": text(),
            "requestKind": kind, "requestResource": resource, "requestSubResource": text(),
            "name": text(), "namespace": text(), "operation": text(), "userInfo": user,
            "dryRun": {"type": "boolean"},
        }});

        let declared = declare(&request, false);
        let Some(Type::Object(object)) = declared.as_ref().map(|schema| &schema.ty) else {
            unreachable!("the schema above is an object's")
        };

        let mut fields = object.fields.clone();
        let options = Field { json: "options".to_owned(), schema: Arc::new(Schema::of(Type::Dyn)) };
        fields.insert("options".to_owned(), options);
        let name = "kubernetes.AdmissionRequest".to_owned();
        Arc::new(Schema::of(Type::Object(Arc::new(Object { name, fields }))))
    });
    Arc::clone(&REQUEST)
}

/// Compiled conditions.
#[derive(Debug, Default)]
pub struct Conditions(Vec<Condition>);

/// A compiled match condition.
#[derive(Debug)]
struct Condition {
    name: String,
    expression: String,
    program: Program,
}

/// The result of evaluating match conditions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MatchResult {
    /// All conditions are true.
    Matches,
    /// The condition with this name is false.
    Excluded(String),
    /// None is false, but some failed, for these reasons.
    Failed(Vec<String>),
}

impl Conditions {
    /// Compiles the list of `{name, expression}` at `path`, adding to `errors`.
    pub fn compile(
        list: &Json,
        environment: &Environment,
        path: &Path<'_>,
        errors: &mut Errors,
    ) -> Conditions {
        let mut conditions = Vec::new();
        for (index, condition) in list.as_array().into_iter().flatten().enumerate() {
            let item = path.index(index);
            let at = item.child("expression");
            let source = condition["expression"].as_str().unwrap_or_default().trim();
            if source.is_empty() {
                errors.required(&at, "");
                continue;
            }

            match environment.compile(source) {
                Ok(program) if *program.result() == Type::Bool => {
                    program.check_instantiation(&at, errors);
                    let name = condition["name"].as_str().unwrap_or_default().to_owned();
                    conditions.push(Condition { name, expression: source.to_owned(), program });
                }
                Ok(program) => {
                    errors.invalid(&at, source, format!("must evaluate to bool but got {}", program.result()))
                }
                Err(error) => errors.invalid(&at, source, format!("compilation failed: {error}")),
            }
        }
        Conditions(conditions)
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Evaluates the conditions for a request.
    pub fn evaluate<'a>(&'a self, variables: &dyn Activation<'a>) -> MatchResult {
        let mut budget = BUDGET;
        let mut failures = Vec::new();
        for Condition { name, expression, program } in &self.0 {
            let evaluation = program.evaluate(variables, budget.min(PER_CALL_LIMIT));
            budget = budget.saturating_sub(evaluation.cost);

            match evaluation.result {
                Ok(Value::Bool(true)) => {}
                Ok(Value::Bool(false)) => return MatchResult::Excluded(name.clone()),
                Ok(_) => failures.push(format!("expression '{expression}' must evaluate to bool")),
                Err(EvalError::CostExceeded) if budget == 0 => {
                    return MatchResult::Failed(vec![BUDGET_EXHAUSTED.to_owned()]);
                }
                Err(error) => failures.push(format!("expression '{expression}' resulted in error: {error}")),
            }
        }

        if failures.is_empty() { MatchResult::Matches } else { MatchResult::Failed(failures) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Variables;
    use crate::authorizer::{Attributes, Authorizer, Decision, authorizer, request_resource};

    struct OnlyGet;

    impl Authorizer for OnlyGet {
        fn authorize(&self, question: &Attributes) -> Decision {
            let allowed = question.verb == "get" && question.resource == "pods" && question.namespace == "ns";
            Decision { allowed, ..Decision::default() }
        }
    }

    fn evaluate(expressions: &[&str]) -> MatchResult {
        let list: Vec<Json> =
            expressions.iter().map(|text| json!({"name": *text, "expression": *text})).collect();
        let mut errors = Errors::new();
        let conditions = Conditions::compile(&list.into(), &environment(), &Path::new("c"), &mut errors);
        assert_eq!(errors.iter().map(ToString::to_string).collect::<Vec<_>>(), Vec::<String>::new());
        let request = json!({
            "operation": "CREATE", "namespace": "ns", "resource": {"resource": "pods"}, "dryRun": false,
            "userInfo": {"username": "me", "groups": ["system:masters"]}, "options": {"kind": "CreateOptions"},
        });
        let object = json!({"metadata": {"name": "web", "labels": {"app": "web"}}});
        let schema = request_schema();
        let question =
            Attributes { resource: "pods".to_owned(), namespace: "ns".to_owned(), ..Attributes::default() };
        let variables = Variables(vec![
            ("object", Value::from_json(&object, None)),
            ("oldObject", Value::Null),
            ("request", Value::from_json(&request, Some(&schema))),
            ("authorizer", authorizer(&OnlyGet)),
            ("authorizer.requestResource", request_resource(&OnlyGet, question)),
        ]);
        conditions.evaluate(&variables)
    }

    #[test]
    fn verdicts() {
        let fine = [
            "request.operation == 'CREATE' && !('none' in request.userInfo.groups) && oldObject == null",
            "object.metadata.labels.app == 'web' && request.options.kind == 'CreateOptions'",
            "request.namespace == 'ns' && request.__namespace__ == 'ns' && has(request.namespace)",
            "!has(oldObject.spec) && oldObject.?spec.replicas.orValue(1) == 1",
            "authorizer.requestResource.check('get').allowed()",
            "!authorizer.group('').resource('pods').namespace('other').check('get').allowed()",
            "!authorizer.serviceAccount('ns', 'a').path('/x').check('get').allowed()",
        ];
        assert_eq!(evaluate(&fine), MatchResult::Matches);
        assert_eq!(evaluate(&["object.spec.x == 1", "false"]), MatchResult::Excluded("false".to_owned()));
        let reason = "expression 'object.spec.x == 1' resulted in error: no such key: spec".to_owned();
        assert_eq!(evaluate(&["object.spec.x == 1", "true"]), MatchResult::Failed(vec![reason]));
    }

    #[test]
    fn a_conversion_that_always_fails_is_refused_but_usable_once_stored() {
        let list = json!([{"name": "a", "expression": "true || bool('a')"}]);
        let mut errors = Errors::new();
        let conditions = Conditions::compile(&list, &environment(), &Path::new("c"), &mut errors);
        assert!(!conditions.is_empty() && crate::fatal_error(&errors).is_none());
        let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
        let why = "program instantiation failed: type conversion error from 'string' to 'bool'";
        assert_eq!(texts, [format!("c[0].expression: Internal error: {why}")]);
    }

    #[test]
    fn wrong_conditions_are_refused() {
        let list = json!([{"name": "a", "expression": "request.nothing"}, {"name": "b", "expression": " 1"}, {"name": "c"}]);
        let mut errors = Errors::new();
        Conditions::compile(&list, &environment(), &Path::new("c"), &mut errors);
        let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert!(
            texts[0].contains("compilation failed: ERROR: <input>:1:8: undefined field 'nothing'"),
            "{}",
            texts[0]
        );
        assert_eq!(
            texts[1..],
            [
                "c[1].expression: Invalid value: \"1\": must evaluate to bool but got int".to_owned(),
                "c[2].expression: Required value".to_owned(),
            ]
        );
    }

    #[test]
    fn an_exhausted_budget_is_one_error() {
        let check = "authorizer.requestResource.check('get').allowed()";
        assert_eq!(evaluate(&[check; 7]), MatchResult::Matches);
        assert_eq!(evaluate(&[check; 9]), MatchResult::Failed(vec![BUDGET_EXHAUSTED.to_owned()]));
    }
}
