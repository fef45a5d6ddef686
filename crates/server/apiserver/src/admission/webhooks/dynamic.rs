//! The state of dynamic admission, and the steps that webhooks and policies have in common.

use std::sync::{Arc, OnceLock};

use api_machinery::decode::MAX_DECODED_BYTES;
use api_machinery::entropy::Entropy;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use api_machinery::structural::FieldValidation;
use serde_json::Value;
use tokio::time::Instant;

use super::bound::{self, BoundPolicy};
use super::hook::{self, Hook};
use super::source::Compiled;
use super::subject::Subject;
use crate::call::decode;
use crate::call::{AdmissionAttributes, ResourceCall};
use crate::conversion::Converter;
use crate::egress::Routes;
use crate::egress::webhook::{AggregatedCaller, CallOptions};
use crate::storage::watch::Cache;
use crate::types::endpoint::Endpoint;
use crate::types::metrics::AdmissionPhase;
use crate::types::{Gate, Operation};

/// Once all warnings together exceed this many characters, further ones are truncated.
const MAX_WARNING_CHARS: usize = 4096;

const TRUNCATED_WARNING_CHARS: usize = 256;

/// The configured webhooks and policies, and the means to evaluate them.
pub struct DynamicAdmission {
    pub(super) mutating: Compiled<Hook, 1>,
    pub(super) validating: Compiled<Hook, 1>,
    pub(super) mutations: Compiled<BoundPolicy, 2>,
    pub(super) policies: Compiled<BoundPolicy, 2>,
    pub(super) cache: Arc<Cache>,
    pub(super) converter: Arc<Converter>,
    /// Backs the `authorizer` variable of CEL expressions.
    pub(super) gate: Arc<dyn Gate>,
    pub(super) routes: Arc<Routes>,
    pub(super) entropy: Entropy,
    /// Set once the request pipeline exists, of which this is a part.
    pub aggregated: OnceLock<Box<AggregatedCaller>>,
}

impl DynamicAdmission {
    pub fn new(
        cache: Arc<Cache>,
        converter: Arc<Converter>,
        gate: Arc<dyn Gate>,
        routes: Arc<Routes>,
        entropy: Entropy,
    ) -> DynamicAdmission {
        let webhooks =
            |plural| Compiled::new(&cache, [plural], |[all]: [Vec<Arc<Value>>; 1]| hook::compile(all));
        let policies = |plurals| Compiled::new(&cache, plurals, bound::compile);

        DynamicAdmission {
            mutating: webhooks("mutatingwebhookconfigurations")
                .only_if(gate.runs_plugin("MutatingAdmissionWebhook")),
            validating: webhooks("validatingwebhookconfigurations")
                .only_if(gate.runs_plugin("ValidatingAdmissionWebhook")),
            mutations: policies(["mutatingadmissionpolicies", "mutatingadmissionpolicybindings"])
                .only_if(gate.runs_plugin("MutatingAdmissionPolicy")),
            policies: policies(["validatingadmissionpolicies", "validatingadmissionpolicybindings"])
                .only_if(gate.runs_plugin("ValidatingAdmissionPolicy")),
            cache,
            converter,
            gate,
            routes,
            entropy,
            aggregated: OnceLock::new(),
        }
    }

    /// How to call an admission webhook.
    pub(super) fn call_options(&self, phase: AdmissionPhase, endpoint: &Endpoint) -> CallOptions<'_> {
        let file = self.gate.webhook_credentials(match phase {
            AdmissionPhase::Mutating => "MutatingAdmissionWebhook",
            AdmissionPhase::Validating => "ValidatingAdmissionWebhook",
        });
        CallOptions {
            credentials: file
                .map(|file| file.select(&endpoint.server_name(), endpoint.port()))
                .unwrap_or_default(),
            // The webhook may have side effects.
            is_repeatable: false,
            aggregated: self.aggregated.get().map(Box::as_ref),
        }
    }

    /// Whether a webhook or policy may match a request about a named object, going by its rules alone.
    pub fn may_match(&self, call: &ResourceCall, operation: Operation) -> bool {
        let options = Value::Null;
        let admission =
            AdmissionAttributes { operation, ..AdmissionAttributes::creating(call, false, &options) };
        self.may_match_object(&admission, None)
    }

    /// Like [`DynamicAdmission::may_match`], for a request that may have its name only in `object`.
    pub fn may_match_object(&self, admission: &AdmissionAttributes<'_>, object: Option<&Value>) -> bool {
        if admission.built_in_only {
            return false;
        }

        // An unreadable configuration counts as a match, so that admission runs and reports the error.
        let Ok(mutating) = self.mutating.current() else { return true };
        let Ok(validating) = self.validating.current() else { return true };
        let Ok(mutations) = self.mutations.current() else { return true };
        let Ok(policies) = self.policies.current() else { return true };
        if mutating.is_none() && validating.is_none() && mutations.is_none() && policies.is_none() {
            return false;
        }

        let catalog = self.cache.catalog();
        let subject = Subject::new(admission, object);
        let mut all_hooks = mutating.iter().chain(&validating).flat_map(|hooks| hooks.iter());
        let mut all_policies = mutations.iter().chain(&policies).flat_map(|policies| policies.iter());
        all_hooks.any(|hook| hook.matching.has_rule_for(&catalog, &subject))
            || all_policies.any(|policy| policy.has_rule_for(&catalog, &subject))
    }
}

/// Replaces `object` with its mutated version, given as `matched_resource`. Returns whether it changed.
pub async fn replace_object(
    converter: &Converter,
    subject: &Subject<'_>,
    matched_resource: &Resource,
    mut new: Value,
    validation: FieldValidation,
    object: &mut Value,
) -> Result<bool, ApiError> {
    if subject.shows_objects() {
        let checked = decode::prune_and_check(matched_resource, new, validation, &mut Vec::new());
        new = checked.map_err(|error| ApiError::internal(error.message()))?;
    }

    let mut new = subject.convert_back(converter, matched_resource, new, object).await?;
    if subject.shows_objects() {
        if decode::size_of_defaults(subject.stored(), &new, MAX_DECODED_BYTES) > MAX_DECODED_BYTES {
            return Err(crate::limits::memory::too_many_values(MAX_DECODED_BYTES));
        }
        decode::apply_defaults(subject.stored(), &mut new);
    }

    let changed = new != *object;
    *object = new;
    Ok(changed)
}

/// Fails if the request's deadline has passed.
pub fn check_deadline(call: &ResourceCall) -> Result<(), ApiError> {
    if Instant::now() < call.deadline {
        return Ok(());
    }
    Err(ApiError::timeout("request did not complete within requested timeout", 0))
}

/// Adds a warning, without duplicates and within the limits.
pub fn add_warning(warnings: &mut Vec<String>, text: &str) {
    if text.is_empty() || warnings.len() >= decode::MAX_WARNINGS {
        return;
    }

    let before: usize = warnings.iter().map(|warning| warning.chars().count()).sum();
    let available = if before + text.chars().count() > MAX_WARNING_CHARS {
        TRUNCATED_WARNING_CHARS
    } else {
        MAX_WARNING_CHARS
    };
    let text: String = text.chars().take(available).collect();
    if !warnings.contains(&text) {
        warnings.push(text);
    }
}
