//! The audit annotations of admission webhooks and policies, with upstream's keys and values.

use std::collections::BTreeMap;

use api_machinery::names::is_qualified_name;
use api_machinery::untrusted_json;
use audit::Level;
use cel::policy::FailedValidation;
use serde_json::{Value, json};

use super::bound::Binding;
use super::hook::Hook;
use crate::types::telemetry;

/// A webhook's place among the calls of a request.
#[derive(Clone, Copy)]
pub struct Invocation<'a> {
    pub hook: &'a Hook,
    /// 1 for a reinvocation.
    pub round: u8,
    pub index: usize,
}

impl Invocation<'_> {
    fn key(self, prefix: &str) -> String {
        format!("{prefix}.webhook.admission.k8s.io/round_{}_index_{}", self.round, self.index)
    }

    fn value(self, fields: &str) -> String {
        format!(
            r#"{{"configuration":{},"webhook":{},{fields}}}"#,
            json!(self.hook.configuration),
            json!(self.hook.name)
        )
    }

    /// A mutating webhook was called.
    pub fn mutated(self, changed: bool) {
        if telemetry::wants_annotations() {
            telemetry::annotate(&self.key("mutation"), &self.value(&format!(r#""mutated":{changed}"#)));
        }
    }

    /// A patch shows parts of the object, so it needs the level `Request`.
    pub fn patched(self, patch: &[u8]) {
        telemetry::audit(Level::Request, |record| {
            // It is empty if the webhook sent no operations.
            if let Ok(patch) = untrusted_json::from_slice::<Value>(patch) {
                record.annotate(
                    &self.key("patch"),
                    self.value(&format!(r#""patch":{patch},"patchType":"JSONPatch""#)),
                );
            }
        });
    }

    /// A call failed, and the failure policy ignores that. `kind` is `mutation` or `validating`.
    pub fn failed_open(self, kind: &str) {
        telemetry::annotate(&self.key(&format!("failed-open.{kind}")), &self.hook.name);
    }
}

/// An annotation that a webhook or a policy named `owner` provides.
pub fn record_provided(owner: &str, key: &str, value: &str) {
    let key = format!("{owner}/{key}");
    if is_qualified_name(&key).is_empty() {
        telemetry::annotate(&key, value);
    } else {
        tracing::warn!(owner, "ignored an audit annotation whose key is not a qualified name");
    }
}

/// The distinct values of a policy's annotations, which may differ between its bindings and parameters.
#[derive(Default)]
pub struct PolicyAnnotations(BTreeMap<String, Vec<String>>);

impl PolicyAnnotations {
    pub fn add(&mut self, key: &str, value: &str) {
        let values = self.0.entry(key.to_owned()).or_default();
        if !values.iter().any(|known| known == value) {
            values.push(value.to_owned());
        }
    }

    pub fn publish(&self, policy: &str) {
        for (key, values) in &self.0 {
            record_provided(policy, key, &values.join(", "));
        }
    }
}

/// A validation failed under a binding with the action `Audit`.
pub fn record_validation_failure(policy: &str, binding: &Binding, failure: &FailedValidation) {
    let actions: Vec<String> = binding.actions.iter().map(|action| format!("{action:?}")).collect();
    let value = format!(
        r#"[{{"message":{},"policy":{},"binding":{},"expressionIndex":{},"validationActions":{}}}]"#,
        json!(failure.message),
        json!(policy),
        json!(binding.name),
        json!(failure.index),
        json!(actions),
    );
    telemetry::annotate("validation.policy.admission.k8s.io/validation_failure", &value);
}
