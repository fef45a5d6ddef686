//! Dynamic admission control: webhooks and CEL admission policies.
//!
//! Mutating webhooks are called in sequence, ordered by configuration name. Validating policies are then evaluated, and
//! validating webhooks are called concurrently. With none configured, each step costs one comparison.

mod annotations;
mod bound;
mod cold_start;
mod conditions;
mod dynamic;
mod hook;
mod matching;
mod mutations;
mod params;
mod policies;
mod review;
mod source;
mod subject;
pub mod type_check;

use std::collections::BTreeSet;
use std::sync::Arc;

use api_machinery::field::go_quote;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use api_machinery::structural::FieldValidation;
use bytes::Bytes;
use cel::conditions::MatchResult;
use futures::future::join_all;
use serde_json::{Map, Value};
use tokio::time::Instant;

use self::annotations::Invocation;
use self::conditions::{AuthorizerChecks, CelInput};
pub use self::dynamic::DynamicAdmission;
use self::dynamic::{add_warning, check_deadline, replace_object};
use self::hook::Hook;
use self::mutations::MutatingPolicies;
use self::subject::Subject;
use crate::call::AdmissionAttributes;
use crate::egress::webhook;
use crate::egress::webhook_pods::{self, NotRunning, Pods};
use crate::types::Operation;
use crate::types::endpoint::{Endpoint, Target};
use crate::types::metrics::{AdmissionPhase, AdmissionStep, WebhookResult, add_webhook_time};
use crate::types::telemetry;
use crate::types::webhook_stand_in::{WebhookCall, WebhookStandIn};

enum CallOutcome {
    /// With a patch, which may be empty.
    Allowed(Vec<u8>),
    /// A denial, or another error that the failure policy does not cover.
    Denied(ApiError),
    Failed(Failure),
}

enum Failure {
    /// The call itself failed, with this message. The failure policy decides what follows.
    Call(String),
    /// The webhook's pods do not run, and may need this write in order to start.
    ColdStart(NotRunning),
}

impl CallOutcome {
    fn failed(message: String) -> CallOutcome {
        CallOutcome::Failed(Failure::Call(message))
    }
}

/// The state of mutating policies and webhooks during one request.
pub struct Mutation<'a> {
    dynamic: &'a DynamicAdmission,
    admission: &'a AdmissionAttributes<'a>,
    policies: Option<MutatingPolicies>,
    hooks: Arc<[Hook]>,
    /// Called webhooks that want reinvocation and have seen the current object.
    up_to_date: BTreeSet<usize>,
    /// Those that want it and have not: the object changed after their call.
    to_reinvoke: BTreeSet<usize>,
    /// The object after the first round, if that changed it.
    output: Option<Value>,
    /// 1 during reinvocation.
    round: u8,
}

impl<'a> Mutation<'a> {
    /// `None` if no mutating policy or webhook is configured.
    pub fn of(
        dynamic: &'a DynamicAdmission,
        admission: &'a AdmissionAttributes<'a>,
    ) -> Result<Option<Mutation<'a>>, ApiError> {
        let stored = &admission.call.stored;
        if admission.built_in_only {
            return Ok(None);
        }

        let policies = dynamic.mutations.current_unless(matching::is_exempt_from_policies(stored))?;
        let hooks = dynamic.mutating.current_unless(matching::is_exempt_from_webhooks(stored))?;
        if policies.is_none() && hooks.is_none() {
            return Ok(None);
        }

        let policies = policies.map(MutatingPolicies::of);
        Ok(Some(Mutation {
            dynamic,
            admission,
            policies,
            hooks: hooks.unwrap_or_default(),
            up_to_date: BTreeSet::new(),
            to_reinvoke: BTreeSet::new(),
            output: None,
            round: 0,
        }))
    }

    /// Runs all policies and webhooks. Returns whether one changed the object.
    pub async fn run_first_round(
        &mut self,
        object: &mut Option<&mut Value>,
        warnings: &mut Vec<String>,
    ) -> Result<bool, ApiError> {
        let mut changed = match &mut self.policies {
            Some(policies) => policies.run(self.dynamic, self.admission, object, false).await?,
            None => false,
        };
        for index in 0..self.hooks.len() {
            changed |= self.invoke_webhook(index, object, warnings).await?;
        }

        self.output = if changed { object.as_deref().cloned() } else { None };
        Ok(changed)
    }

    /// Reinvokes those that requested it, if the object changed after they ran.
    pub async fn reinvoke(
        &mut self,
        object: &mut Option<&mut Value>,
        warnings: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        if let Some(policies) = &mut self.policies
            && policies.is_outdated(object.as_deref())
        {
            policies.run(self.dynamic, self.admission, object, true).await?;
        }

        self.round = 1;
        // The built-in plugins or the policies have changed the object since the first round.
        if object.as_deref() != self.output.as_ref() {
            self.to_reinvoke.append(&mut self.up_to_date);
        }
        for index in 0..self.hooks.len() {
            if self.to_reinvoke.contains(&index) {
                self.invoke_webhook(index, object, warnings).await?;
            }
        }
        Ok(())
    }

    /// Calls one webhook if it matches. Returns whether it changed the object.
    async fn invoke_webhook(
        &mut self,
        index: usize,
        object: &mut Option<&mut Value>,
        warnings: &mut Vec<String>,
    ) -> Result<bool, ApiError> {
        let hooks = self.hooks.clone();
        let hook = &hooks[index];
        let subject = Subject::new(self.admission, object.as_deref());
        let Some(matched_resource) =
            matching_resource(self.dynamic, hook, &subject, object.as_deref()).await?
        else {
            return Ok(false);
        };

        let started = Instant::now();
        let phase = AdmissionPhase::Mutating;
        let outcome =
            call_webhook(self.dynamic, hook, &subject, &matched_resource, object.as_deref(), phase, warnings)
                .await;
        record_call(self.admission.operation, hook, phase, &outcome, started);
        add_webhook_time(started);

        let invocation = Invocation { hook, round: self.round, index };
        let changed = match outcome {
            CallOutcome::Allowed(patch) => {
                let changed =
                    apply_patch(self.dynamic, hook, &subject, &matched_resource, &patch, object).await;
                if changed.is_ok() {
                    invocation.patched(&patch);
                }
                changed
            }
            CallOutcome::Denied(error) => Err(error),
            CallOutcome::Failed(failure) => apply_failure_policy(hook, failure).and_then(|()| {
                invocation.failed_open("mutation");
                check_deadline(self.admission.call).map(|()| false)
            }),
        };
        invocation.mutated(matches!(changed, Ok(true)));

        let changed = changed?;
        // In this order, as in upstream's `mutatingDispatcher`, so that a webhook's own change does not
        // reinvoke it.
        if changed {
            self.to_reinvoke.append(&mut self.up_to_date);
        }
        if hook.reinvoke {
            self.up_to_date.insert(index);
        }
        Ok(changed)
    }
}

/// Applies a webhook's patch. Returns whether that changed the object.
async fn apply_patch(
    dynamic: &DynamicAdmission,
    hook: &Hook,
    subject: &Subject<'_>,
    matched_resource: &Resource,
    patch: &[u8],
    object: &mut Option<&mut Value>,
) -> Result<bool, ApiError> {
    let shown = match object.as_deref() {
        Some(object) => Some(subject.convert_to(&dynamic.converter, matched_resource, object).await?),
        None => None,
    };

    let Some(new) = review::apply_patch(&hook.name, patch, shown.as_deref())? else { return Ok(false) };
    let Some(object) = object.as_deref_mut() else { return Ok(false) };
    // Unknown fields are dropped silently, as upstream does.
    replace_object(&dynamic.converter, subject, matched_resource, new, FieldValidation::Ignore, object).await
}

/// Evaluates validating policies, then calls validating webhooks. The first denial is returned.
pub async fn validate(
    dynamic: &DynamicAdmission,
    admission: &AdmissionAttributes<'_>,
    object: Option<&Value>,
    warnings: &mut Vec<String>,
) -> Result<(), ApiError> {
    let stored = &admission.call.stored;
    if admission.built_in_only {
        return Ok(());
    }

    let policies = dynamic.policies.current_unless(matching::is_exempt_from_policies(stored))?;
    let hooks = dynamic.validating.current_unless(matching::is_exempt_from_webhooks(stored))?;
    if policies.is_none() && hooks.is_none() {
        return Ok(());
    }

    let subject = Subject::new(admission, object);
    // Boxed: the future is large, and most writes match no webhook.
    let validation = async {
        if let Some(policies) = policies {
            policies::validate(dynamic, &policies, &subject, object, warnings).await?;
        }
        validate_by_webhooks(dynamic, &hooks.unwrap_or_default(), &subject, object, warnings).await
    };
    Box::pin(validation).await
}

async fn validate_by_webhooks(
    dynamic: &DynamicAdmission,
    hooks: &[Hook],
    subject: &Subject<'_>,
    object: Option<&Value>,
    warnings: &mut Vec<String>,
) -> Result<(), ApiError> {
    let mut matched = Vec::new();
    for hook in hooks.iter() {
        if let Some(matched_resource) = matching_resource(dynamic, hook, subject, object).await? {
            matched.push((hook, matched_resource));
        }
    }
    if matched.is_empty() {
        return Ok(());
    }
    check_deadline(subject.call())?;

    let started = Instant::now();
    let validation = matched.iter().map(|(hook, matched_resource)| async move {
        let mut hook_warnings = Vec::new();
        let phase = AdmissionPhase::Validating;
        let outcome =
            call_webhook(dynamic, hook, subject, matched_resource, object, phase, &mut hook_warnings).await;
        record_call(subject.operation(), hook, phase, &outcome, started);
        (outcome, hook_warnings)
    });
    let responses = join_all(validation).await;
    add_webhook_time(started);

    for (_, hook_warnings) in &responses {
        for warning in hook_warnings {
            add_warning(warnings, warning);
        }
    }

    // Upstream reports the error that comes first, so a webhook that times out does not hide another's denial.
    let mut first_denial = None;
    let mut first_failure = None;
    for (index, ((hook, _), (outcome, _))) in matched.iter().zip(responses).enumerate() {
        match outcome {
            CallOutcome::Allowed(_) => {}
            CallOutcome::Denied(error) => first_denial = first_denial.or(Some(error)),
            CallOutcome::Failed(failure) => match apply_failure_policy(hook, failure) {
                Ok(()) => Invocation { hook, round: 0, index }.failed_open("validating"),
                Err(error) => first_failure = first_failure.or(Some(error)),
            },
        }
    }

    match first_denial.or(first_failure) {
        Some(error) => Err(error),
        // A client's short `timeout` must not get a write past a webhook whose failures are ignored.
        None => check_deadline(subject.call()),
    }
}

/// The resource as which a request matches a webhook, including its `matchConditions`.
async fn matching_resource(
    dynamic: &DynamicAdmission,
    hook: &Hook,
    subject: &Subject<'_>,
    object: Option<&Value>,
) -> Result<Option<Arc<Resource>>, ApiError> {
    let Some(matched_resource) = hook.matching.matching_resource(&dynamic.cache, subject, object).await?
    else {
        return Ok(None);
    };
    if hook.conditions.is_empty() && hook.condition_error.is_none() {
        return Ok(Some(matched_resource));
    }

    let input = CelInput::new(&dynamic.converter, subject, &matched_resource, object).await?;
    let evaluate = |checks: &AuthorizerChecks| hook.conditions.evaluate(&input.variables(checks));
    let verdict = conditions::evaluate(&*dynamic.gate, &input, evaluate).await?;
    match conditions::with_compile_error(verdict, hook.condition_error.as_deref()) {
        MatchResult::Matches => Ok(Some(matched_resource)),
        MatchResult::Excluded(_) => Ok(None),
        MatchResult::Failed(_) if hook.ignores_failure => Ok(None),
        MatchResult::Failed(message) => {
            Err(subject.forbidden(object, api_machinery::field::aggregate(&message)))
        }
    }
}

async fn call_webhook(
    dynamic: &DynamicAdmission,
    hook: &Hook,
    subject: &Subject<'_>,
    matched_resource: &Resource,
    object: Option<&Value>,
    phase: AdmissionPhase,
    warnings: &mut Vec<String>,
) -> CallOutcome {
    if subject.is_dry_run() && !hook.supports_dry_run {
        let name = go_quote(&hook.name);
        let text = format!("admission webhook {name} does not support dry run");
        return CallOutcome::Denied(ApiError::bad_request(text));
    }
    let Some(version) = hook.version else {
        let message = "webhook does not accept known AdmissionReview versions (v1, v1beta1)";
        return CallOutcome::failed(format!("could not create admission objects: {message}"));
    };
    let endpoint = match &hook.endpoint {
        Ok(endpoint) => endpoint,
        Err(error) => return CallOutcome::failed(format!("could not get REST client: {error}")),
    };

    let has_node =
        |name: &str| dynamic.cache.by_name("", "nodes").is_some_and(|nodes| nodes.get(name).is_some());
    let is_needed = cold_start::is_needed(subject, object, &has_node);

    let request_fields: Map<String, Value> = subject.request(matched_resource);
    if let Some(stand_in) = dynamic.gate.webhook_stand_in() {
        return call_stand_in(stand_in, hook, is_needed, phase, &request_fields, object);
    }

    let uid = dynamic.entropy.uuid();
    let [new, old] = match subject.convert_new_and_old(&dynamic.converter, matched_resource, object).await {
        Ok(shown) => shown,
        // The fault is not this webhook's, so its failure policy does not excuse it.
        Err(error) => return CallOutcome::Denied(ApiError::internal(error.message())),
    };
    let body = match review::encode_request(version, &uid, &request_fields, new.as_deref(), old.as_deref()) {
        Ok(body) => body,
        Err(error) => return CallOutcome::failed(format!("could not create admission objects: {error}")),
    };

    let mutating = phase == AdmissionPhase::Mutating;
    let span = telemetry::span(if mutating { "Call mutating webhook" } else { "Call validating webhook" });
    if let Some(span) = &span {
        span.set_text("configuration", &hook.configuration);
        span.set_text("webhook", &hook.name);
    }

    let deadline = subject.deadline().min(Instant::now() + hook.timeout);
    let response = match post_review(dynamic, endpoint, phase, is_needed, body, deadline).await {
        Ok(response) => response,
        Err(failure) => return CallOutcome::Failed(failure),
    };
    let response = match review::parse_response(&response, version, &uid, &hook.name, mutating) {
        Ok(response) => response,
        Err(error) => return CallOutcome::failed(error.to_string()),
    };

    for (key, value) in &response.audit_annotations {
        annotations::record_provided(&hook.name, key, value);
    }
    for warning in &response.warnings {
        add_warning(warnings, warning);
    }
    match response.verdict {
        Ok(patch) => CallOutcome::Allowed(patch),
        Err(error) => CallOutcome::Denied(error),
    }
}

/// `is_needed` says whether the cluster needs the write in order to start.
async fn post_review(
    dynamic: &DynamicAdmission,
    endpoint: &Endpoint,
    phase: AdmissionPhase,
    is_needed: bool,
    body: Vec<u8>,
    deadline: Instant,
) -> Result<Bytes, Failure> {
    let failed = |error: &dyn std::fmt::Display| Failure::Call(format!("failed to call webhook: {error}"));
    let mut pods = Pods::NotKnownDown;
    if is_needed {
        // Boxed: few writes come here.
        let connecting = Box::pin(webhook_pods::connect(&dynamic.routes, endpoint, deadline));
        pods = connecting.await.map_err(|error| failed(&error.message()))?;
    }

    let is_doubtful = matches!(pods, Pods::Doubtful(_));
    let connection = match pods {
        Pods::Down(reason) => return Err(Failure::ColdStart(reason)),
        Pods::Running(connection) | Pods::Doubtful(connection) => Some(connection),
        Pods::NotKnownDown => None,
    };

    let options = dynamic.call_options(phase, endpoint);
    let timeout = deadline.saturating_duration_since(Instant::now());
    match webhook::post(&dynamic.routes, endpoint, &options, connection, body, timeout).await {
        Ok(response) => Ok(response),
        Err(error) if is_doubtful => {
            tracing::debug!(%error, "the call of a webhook whose pod is not ready has failed");
            Err(Failure::ColdStart(NotRunning::NotReady))
        }
        Err(error) => Err(failed(&error)),
    }
}

fn call_stand_in(
    stand_in: &dyn WebhookStandIn,
    hook: &Hook,
    is_needed: bool,
    phase: AdmissionPhase,
    request: &Map<String, Value>,
    object: Option<&Value>,
) -> CallOutcome {
    let service = match hook.endpoint.as_ref().map(|endpoint| &endpoint.target) {
        Ok(Target::Service { namespace, name, .. }) => Some((namespace.as_str(), name.as_str())),
        _ => None,
    };
    let call = WebhookCall {
        configuration: &hook.configuration,
        webhook: &hook.name,
        is_mutating: phase == AdmissionPhase::Mutating,
        ignores_failure: hook.ignores_failure,
        service,
        request,
        object,
    };

    match stand_in.review(&call) {
        Ok(patch) => CallOutcome::Allowed(patch),
        Err(_) if is_needed => CallOutcome::Failed(Failure::ColdStart(NotRunning::NoEndpoints)),
        Err(error) => CallOutcome::failed(error.to_string()),
    }
}

fn record_call(
    operation: Operation,
    hook: &Hook,
    phase: AdmissionPhase,
    outcome: &CallOutcome,
    started: Instant,
) {
    let result = match outcome {
        CallOutcome::Allowed(_) => WebhookResult::Allowed,
        CallOutcome::Denied(error) => WebhookResult::Denied { code: error.code() },
        CallOutcome::Failed(Failure::Call(_)) if !hook.ignores_failure => WebhookResult::Failed,
        CallOutcome::Failed(_) => WebhookResult::FailedOpen,
    };
    AdmissionStep { operation, phase }.record_webhook(&hook.name, result, started);
}

/// Applies the failure policy to a failed call.
fn apply_failure_policy(hook: &Hook, failure: Failure) -> Result<(), ApiError> {
    let message = match failure {
        Failure::Call(message) => message,
        Failure::ColdStart(reason) => {
            tracing::warn!(
                webhook = hook.name,
                %reason,
                "the webhook's pods do not run; admitting a write that the cluster needs in order to start"
            );
            return Ok(());
        }
    };

    let text = format!("failed calling webhook {}: {message}", go_quote(&hook.name));
    if hook.ignores_failure {
        tracing::warn!(text, "webhook call failed; failurePolicy is Ignore");
        return Ok(());
    }
    Err(ApiError::internal(text))
}
