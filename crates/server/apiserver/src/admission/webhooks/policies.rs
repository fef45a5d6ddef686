//! Evaluates ValidatingAdmissionPolicies.
//!
//! A policy has no effect without a binding, which chooses the validation actions. Expressions are evaluated
//! dynamically; type errors are reported in the policy's status.

use api_machinery::status::{ApiError, Cause, Reason};
use cel::conditions::MatchResult;
use cel::policy::FailedValidation;
use serde_json::Value;

use super::annotations::{PolicyAnnotations, record_validation_failure};
use super::bound::{self, Action, Binding, BoundPolicy};
use super::conditions::{self, AuthorizerChecks, CelInput};
use super::dynamic::{DynamicAdmission, add_warning};
use super::params::ConfigurationError;
use super::subject::Subject;

/// A denial. The first one is reported.
struct Denial {
    message: String,
    reason: String,
}

struct PolicyEvaluation<'a, 'b> {
    dynamic: &'a DynamicAdmission,
    bound: &'a BoundPolicy,
    subject: &'a Subject<'b>,
    denial: &'a mut Option<Denial>,
    warnings: &'a mut Vec<String>,
    annotations: PolicyAnnotations,
}

/// Evaluates all matching policies.
pub async fn validate(
    dynamic: &DynamicAdmission,
    policies: &[BoundPolicy],
    subject: &Subject<'_>,
    object: Option<&Value>,
    warnings: &mut Vec<String>,
) -> Result<(), ApiError> {
    let mut denial = None;
    for bound in policies {
        let mut evaluation = PolicyEvaluation {
            dynamic,
            bound,
            subject,
            denial: &mut denial,
            warnings: &mut *warnings,
            annotations: PolicyAnnotations::default(),
        };
        evaluation.evaluate_policy(object).await?;
        evaluation.annotations.publish(&bound.name);
    }

    let Some(Denial { message, reason }) = denial else { return Ok(()) };
    let forbidden = subject.forbidden(object, &message);
    let reason = Reason::parse(&reason).unwrap_or(Reason::Invalid);
    Err(ApiError::new(reason, forbidden.message())
        .with_details(forbidden.details().cloned().unwrap_or_default())
        .with_cause(Cause { message, ..Cause::default() }))
}

impl PolicyEvaluation<'_, '_> {
    /// Evaluates the policy with all of its bindings.
    async fn evaluate_policy(&mut self, object: Option<&Value>) -> Result<(), ApiError> {
        let PolicyEvaluation { dynamic, bound, subject, .. } = *self;
        let matched_resource = match bound.matching_resource(&dynamic.cache, subject, object).await {
            Ok(Some(matched_resource)) => matched_resource,
            Ok(None) => return Ok(()),
            Err(error) => {
                self.deny_as_misconfigured(None, &error);
                return Ok(());
            }
        };

        // Prepared once a binding applies: until then, a failed conversion or a missing namespace denies nothing.
        let mut prepared = None;
        for binding in &bound.bindings {
            let params =
                match bound.params(&dynamic.cache, &dynamic.converter, subject, object, binding).await {
                    Ok(params) if params.is_empty() => continue,
                    Ok(params) => params,
                    Err(error) => {
                        self.deny_as_misconfigured(Some(binding), &error);
                        continue;
                    }
                };

            let mut input = match prepared.take() {
                Some(input) => input,
                None => match CelInput::new(&dynamic.converter, subject, &matched_resource, object).await {
                    Ok(mut input) => {
                        input.namespace = bound::namespace_object(&dynamic.cache, subject).await?;
                        input
                    }
                    Err(error) => {
                        self.deny_as_misconfigured(Some(binding), &ConfigurationError::Conversion(error));
                        continue;
                    }
                },
            };

            for param in params {
                input.params = param;
                self.evaluate_binding(binding, &input).await?;
            }
            prepared = Some(input);
        }
        Ok(())
    }

    /// Evaluates the policy with one binding and one parameter.
    async fn evaluate_binding(&mut self, binding: &Binding, input: &CelInput<'_>) -> Result<(), ApiError> {
        let bound = self.bound;
        if let Some(error) = &bound.compile_error {
            let applies =
                |checks: &AuthorizerChecks| bound.policy.evaluate_match_conditions(&input.variables(checks));
            let verdict = conditions::evaluate(&*self.dynamic.gate, input, applies).await?;
            if !bound.ignores_failure && !matches!(verdict, MatchResult::Excluded(_)) {
                self.apply_actions(binding, &FailedValidation::failure(0, error.clone()));
            }
            return Ok(());
        }

        let evaluate = |checks: &AuthorizerChecks| bound.policy.evaluate(&input.variables(checks));
        let Some(findings) = conditions::evaluate(&*self.dynamic.gate, input, evaluate).await? else {
            return Ok(());
        };

        for failure in &findings.complaints {
            if !(failure.failed && bound.ignores_failure) {
                self.apply_actions(binding, failure);
            }
        }
        for message in findings.unreadable {
            if !bound.ignores_failure {
                self.deny(Some(binding), message, "Invalid");
            }
        }
        for (key, value) in &findings.annotations {
            self.annotations.add(key, value);
        }
        Ok(())
    }

    fn apply_actions(&mut self, binding: &Binding, failure: &FailedValidation) {
        let policy = &self.bound.name;
        for action in &binding.actions {
            match action {
                Action::Deny => self.deny(Some(binding), failure.message.clone(), &failure.reason),
                Action::Warn => {
                    let name = &binding.name;
                    let message = &failure.message;
                    let text = format!(
                        "Validation failed for ValidatingAdmissionPolicy '{policy}' with binding '{name}': {message}"
                    );
                    add_warning(self.warnings, &text);
                }
                Action::Audit => record_validation_failure(policy, binding, failure),
            }
        }
    }

    fn deny_as_misconfigured(&mut self, binding: Option<&Binding>, message: &ConfigurationError) {
        if self.bound.ignores_failure {
            return;
        }
        let what = if binding.is_some() { "binding" } else { "policy" };
        self.deny(binding, format!("failed to configure {what}: {message}"), "Invalid");
    }

    fn deny(&mut self, binding: Option<&Binding>, why: String, reason: &str) {
        let policy = &self.bound.name;
        let with_binding =
            binding.map(|binding| format!(" with binding '{}'", binding.name)).unwrap_or_default();
        self.denial.get_or_insert_with(|| Denial {
            message: format!("ValidatingAdmissionPolicy '{policy}'{with_binding} denied request: {why}"),
            reason: reason.to_owned(),
        });
    }
}
