//! Applies MutatingAdmissionPolicies.
//!
//! The matching policies, bindings and parameters are determined before any mutation; each policy then sees the result
//! of the previous ones. No field manager owns what they set.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_machinery::field::{aggregate, go_quote};
use api_machinery::patch::json::{Patch, PatchError};
use api_machinery::resource::Resource;
use api_machinery::status::{ApiError, Cause, Reason};
use api_machinery::structural::FieldValidation;
use api_machinery::{apply, meta};
use cel::conditions::MatchResult;
use cel::policy::Change;
use serde_json::Value;

use super::bound::{self, BoundPolicy};
use super::conditions::{self, AuthorizerChecks, CelInput};
use super::dynamic::{DynamicAdmission, check_deadline, replace_object};
use super::params::ConfigurationError;
use super::subject::Subject;
use crate::call::AdmissionAttributes;
use crate::types::Operation;

/// Identifies an invocation across the two rounds.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct InvocationKey {
    policy: String,
    binding: String,
    /// The namespace and name of the parameter.
    param: Option<(String, String)>,
}

/// The state of mutating policies during one request.
pub struct MutatingPolicies {
    policies: Arc<[BoundPolicy]>,
    /// The invocations that want reinvocation after a change.
    reinvocable: BTreeSet<InvocationKey>,
    output: Option<Value>,
    /// Whether one of them has changed it.
    changed: bool,
}

/// One policy with one of its bindings and one parameter.
struct Invocation<'p> {
    bound: &'p BoundPolicy,
    binding: &'p str,
    matched_resource: Arc<Resource>,
    params: Option<Arc<Value>>,
}

/// A policy failure: a message, and a reason if it is more specific than `Forbidden`.
struct Failure<'p> {
    bound: &'p BoundPolicy,
    message: String,
    reason: Option<Reason>,
}

impl Invocation<'_> {
    fn key(&self) -> InvocationKey {
        let named = |params: &Arc<Value>| (meta::namespace(params).to_owned(), meta::name(params).to_owned());
        InvocationKey {
            policy: self.bound.name.clone(),
            binding: self.binding.to_owned(),
            param: self.params.as_ref().map(named),
        }
    }

    async fn input<'a>(
        &self,
        dynamic: &DynamicAdmission,
        subject: &Subject<'a>,
        object: &'a Value,
    ) -> Result<CelInput<'a>, ApiError> {
        let mut input =
            CelInput::new(&dynamic.converter, subject, &self.matched_resource, Some(object)).await?;
        input.namespace = bound::namespace_object(&dynamic.cache, subject).await?;
        input.params.clone_from(&self.params);
        Ok(input)
    }

    fn failure(&self, message: &str) -> Failure<'_> {
        Failure::of(self.bound, Some(self.binding), message, Some(Reason::Invalid))
    }
}

impl<'p> Failure<'p> {
    fn of(bound: &'p BoundPolicy, binding: Option<&str>, why: &str, reason: Option<Reason>) -> Failure<'p> {
        let message = match binding {
            Some(binding) => {
                format!("policy '{}' with binding '{binding}' denied request: {why}", bound.name)
            }
            None => format!("policy {} denied request: {why}", go_quote(&bound.name)),
        };
        Failure { bound, message, reason }
    }

    fn misconfigured(
        bound: &'p BoundPolicy,
        binding: Option<&str>,
        error: &ConfigurationError,
    ) -> Failure<'p> {
        let what = if binding.is_some() { "binding" } else { "policy" };
        Failure::of(bound, binding, &format!("failed to configure {what}: {error}"), None)
    }
}

impl MutatingPolicies {
    pub fn of(policies: Arc<[BoundPolicy]>) -> MutatingPolicies {
        MutatingPolicies { policies, reinvocable: BTreeSet::new(), output: None, changed: false }
    }

    /// Applies all policies, or with `is_reinvocation` those that want reinvocation. Returns whether the object changed.
    pub async fn run(
        &mut self,
        dynamic: &DynamicAdmission,
        admission: &AdmissionAttributes<'_>,
        object: &mut Option<&mut Value>,
        is_reinvocation: bool,
    ) -> Result<bool, ApiError> {
        if admission.operation == Operation::Delete {
            return Ok(false);
        }
        let Some(object) = object.as_deref_mut() else { return Ok(false) };

        let policies = self.policies.clone();
        let subject = Subject::new(admission, Some(object));
        let (invocations, mut failures) = plan_invocations(dynamic, &policies, &subject, object).await;

        let before = object.clone();
        let mut reinvocable = std::mem::take(&mut self.reinvocable);
        for invocation in &invocations {
            let key = invocation.key();
            if is_reinvocation && !reinvocable.contains(&key) {
                continue;
            }

            check_deadline(admission.call)?;
            match match_conditions(dynamic, &subject, invocation, object).await? {
                MatchResult::Matches => {}
                // A policy that was not invoked is not reinvoked either, even if a later change makes it match.
                MatchResult::Excluded(_) => continue,
                MatchResult::Failed(errors) => {
                    failures.push(invocation.failure(&aggregate(&errors)));
                    continue;
                }
            }

            let errors = invoke(dynamic, &subject, invocation, object).await?;
            failures.extend(errors.iter().map(|message| invocation.failure(message)));
            if invocation.bound.reinvoke {
                reinvocable.insert(key);
            }
        }
        self.reinvocable = reinvocable;

        deny_on_failure(&subject, object, &failures)?;
        self.changed = *object != before;
        self.output = Some(object.clone());
        Ok(self.changed)
    }

    /// Whether a policy that wants reinvocation has not seen the current object.
    pub fn is_outdated(&self, object: Option<&Value>) -> bool {
        !self.reinvocable.is_empty() && (self.changed || object != self.output.as_ref())
    }
}

/// The policies that a request concerns, with their bindings and parameters, in order.
async fn plan_invocations<'p>(
    dynamic: &DynamicAdmission,
    policies: &'p [BoundPolicy],
    subject: &Subject<'_>,
    object: &Value,
) -> (Vec<Invocation<'p>>, Vec<Failure<'p>>) {
    let mut all = Vec::new();
    let mut failures = Vec::new();

    for bound in policies {
        let matched_resource = match bound.matching_resource(&dynamic.cache, subject, Some(object)).await {
            Ok(Some(matched_resource)) => matched_resource,
            Ok(None) => continue,
            Err(error) => {
                failures.push(Failure::misconfigured(bound, None, &error));
                continue;
            }
        };

        for binding in &bound.bindings {
            let invocation_with = |params| Invocation {
                bound,
                binding: &binding.name,
                matched_resource: matched_resource.clone(),
                params,
            };
            match bound.params(&dynamic.cache, &dynamic.converter, subject, Some(object), binding).await {
                Ok(params) => all.extend(params.into_iter().map(invocation_with)),
                Err(error) => failures.push(Failure::misconfigured(bound, Some(&binding.name), &error)),
            }
        }
    }
    (all, failures)
}

/// Evaluates the match conditions of one policy on the object as earlier policies left it.
async fn match_conditions(
    dynamic: &DynamicAdmission,
    subject: &Subject<'_>,
    invocation: &Invocation<'_>,
    object: &Value,
) -> Result<MatchResult, ApiError> {
    let bound = invocation.bound;
    let input = invocation.input(dynamic, subject, object).await?;
    let applies =
        |checks: &AuthorizerChecks| bound.policy.evaluate_match_conditions(&input.variables(checks));
    let verdict = conditions::evaluate(&*dynamic.gate, &input, applies).await?;
    Ok(conditions::with_compile_error(verdict, bound.compile_error.as_deref()))
}

/// Applies the mutations of one policy. Returns the errors that are subject to its failure policy.
async fn invoke(
    dynamic: &DynamicAdmission,
    subject: &Subject<'_>,
    invocation: &Invocation<'_>,
    object: &mut Value,
) -> Result<Vec<String>, ApiError> {
    let policy = &invocation.bound.policy;
    let mut failures = Vec::new();
    for index in 0..policy.mutation_count() {
        let change = {
            let input = invocation.input(dynamic, subject, object).await?;
            let mutate = |checks: &AuthorizerChecks| policy.mutate(index, &input.variables(checks));
            conditions::evaluate(&*dynamic.gate, &input, mutate).await?
        };

        match change {
            Ok(change) => {
                let outcome =
                    apply_mutation(dynamic, subject, &invocation.matched_resource, change, object).await?;
                if let MutationOutcome::Failed { message } = outcome {
                    failures.push(message);
                }
            }
            Err(error) => failures.push(error.to_string()),
        }
    }
    Ok(failures)
}

enum MutationOutcome {
    Done,
    /// The policy's failure policy decides whether this denies the request.
    Failed {
        message: String,
    },
}

/// Applies one mutation to the object. An error fails the request whatever the failure policy.
async fn apply_mutation(
    dynamic: &DynamicAdmission,
    subject: &Subject<'_>,
    matched_resource: &Resource,
    change: Change,
    object: &mut Value,
) -> Result<MutationOutcome, ApiError> {
    let failed = |message: String| Ok(MutationOutcome::Failed { message });
    let shown = subject.convert_to(&dynamic.converter, matched_resource, object).await?;

    let (new, validation) = match change {
        Change::Merge(mut applied) => {
            for field in ["apiVersion", "kind"] {
                applied[field] = shown[field].clone();
            }
            let view = matched_resource.schema.view();
            match apply::merge_unmanaged(&shown, &applied, view, meta::api_version(&shown)) {
                Ok(merged) => (merged, FieldValidation::Ignore),
                Err(error) => return failed(format!("error applying patch: {error}")),
            }
        }
        Change::Patch(steps) => {
            let patch = match Patch::parse(steps.to_string()) {
                Ok(patch) => patch,
                Err(error) => return failed(format!("JSON Patch: {}", error.message())),
            };
            match patch.try_apply(&shown) {
                Ok(patched) => (patched, FieldValidation::Strict),
                // A failed `test` operation means no change.
                Err(PatchError::TestFailed(_)) => return Ok(MutationOutcome::Done),
                Err(error) => return failed(format!("JSON Patch: {error}")),
            }
        }
    };

    // Unknown fields of custom resources are dropped silently.
    let validation = if matched_resource.defined.is_some() { FieldValidation::Ignore } else { validation };
    let keeps_type = ["apiVersion", "kind"].iter().all(|field| new.get(field) == shown.get(field));
    if !keeps_type {
        return failed("the policy changed the apiVersion or kind of the object".to_owned());
    }

    drop(shown);
    replace_object(&dynamic.converter, subject, matched_resource, new, validation, object).await?;
    Ok(MutationOutcome::Done)
}

/// Fails with the first failure that is not ignored, with all of them as causes.
fn deny_on_failure(subject: &Subject<'_>, object: &Value, failures: &[Failure<'_>]) -> Result<(), ApiError> {
    let mut reported = failures.iter().filter(|failure| !failure.bound.ignores_failure).peekable();
    let Some(first) = reported.peek() else { return Ok(()) };

    let forbidden = subject.forbidden(Some(object), "admission request denied by policy");
    let reason = first.reason.unwrap_or_else(|| forbidden.reason());
    let mut error = ApiError::new(reason, first.message.clone()).with_code(forbidden.code());
    error = error.with_details(forbidden.details().cloned().unwrap_or_default());
    for failure in reported {
        error = error.with_cause(Cause { message: failure.message.clone(), ..Cause::default() });
    }
    Err(error)
}
