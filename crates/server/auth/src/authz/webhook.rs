//! Authorizes requests by sending a SubjectAccessReview to a webhook.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail};
use futures::future::BoxFuture;
use instrumentation::{API_SERVER, Counter, Histogram};
use serde_json::Value;
use tokio::time::Instant;

use super::attributes::{Attributes, omit_empty};
use crate::cache::{Cache, digest};
use crate::expression::Expression;
use crate::log_limit::LogLimit;
use crate::review_client::{ReviewClient, ReviewError, decode_field, truncate_message};

static EVALUATIONS: Counter<2> = Counter::new(
    &API_SERVER,
    "apiserver_authorization_webhook_evaluations_total",
    "[ALPHA] Calls to authorization webhooks.",
    &["name", "result"],
);
static FAILED_OPEN: Counter<2> = Counter::new(
    &API_SERVER,
    "apiserver_authorization_webhook_evaluations_fail_open_total",
    "[ALPHA] Failed calls to authorization webhooks whose failure policy is NoOpinion.",
    &["name", "result"],
);
static DURATION: Histogram<2> = Histogram::new(
    &API_SERVER,
    "apiserver_authorization_webhook_duration_seconds",
    "[ALPHA] Duration of calls to authorization webhooks.",
    &["name", "result"],
    instrumentation::DEFAULT_BUCKETS,
);
static EXCLUSIONS: Counter<2> = Counter::new(
    &API_SERVER,
    "apiserver_authorization_match_condition_exclusions_total",
    "[ALPHA] Requests that skipped an authorization webhook because of its match conditions.",
    &["type", "name"],
);
static CONDITION_ERRORS: Counter<2> = Counter::new(
    &API_SERVER,
    "apiserver_authorization_match_condition_evaluation_errors_total",
    "[ALPHA] Requests for which a match condition of an authorization webhook failed to evaluate.",
    &["type", "name"],
);

/// The validated settings of a webhook.
pub struct WebhookSettings {
    pub name: String,
    pub kubeconfig: PathBuf,
    pub version: String,
    pub timeout: Duration,
    /// Zero turns caching off.
    pub authorized_ttl: Duration,
    pub unauthorized_ttl: Duration,
    pub denies_on_failure: bool,
    pub conditions: Vec<Expression>,
}

/// The result of a webhook. If it neither allows nor denies, the next authorizer decides.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebhookDecision {
    /// The request is allowed.
    pub allowed: bool,
    /// The request is denied, whatever later authorizers say.
    pub denied: bool,
    /// The webhook's explanation, or empty.
    pub reason: String,
    /// Why the failure policy applied.
    pub error: Option<String>,
}

/// An authorization webhook and its cache. Failed calls are not cached.
pub struct WebhookAuthorizer {
    settings: WebhookSettings,
    client: ReviewClient,
    allowed: Cache<WebhookDecision>,
    /// Separate, so that forbidden requests cannot displace allowed ones.
    not_allowed: Cache<WebhookDecision>,
    log_limit: LogLimit,
}

impl WebhookAuthorizer {
    pub(crate) fn new(settings: WebhookSettings) -> Result<WebhookAuthorizer> {
        let api_version = format!("authorization.k8s.io/{}", settings.version);
        let client =
            ReviewClient::new(&settings.kubeconfig, api_version, "SubjectAccessReview", settings.timeout)?;
        Ok(WebhookAuthorizer {
            settings,
            client,
            allowed: Cache::default(),
            not_allowed: Cache::default(),
            log_limit: LogLimit::default(),
        })
    }

    /// The name in the configuration.
    pub fn name(&self) -> &str {
        &self.settings.name
    }

    /// Evaluates the match conditions, and then consults the cache or the webhook.
    pub fn authorize<'a>(&'a self, request: Attributes<'a>) -> BoxFuture<'a, WebhookDecision> {
        Box::pin(async move {
            let spec = request.spec();
            let decision = match self.matches(&spec) {
                Ok(true) => self.review(spec).await.map_err(anyhow::Error::from),
                Ok(false) => Ok(WebhookDecision::default()),
                Err(error) => Err(error),
            };
            decision.unwrap_or_else(|error| self.apply_failure_policy(&error))
        })
    }

    fn apply_failure_policy(&self, error: &anyhow::Error) -> WebhookDecision {
        let error = truncate_message(format!("{error:#}"));
        if self.log_limit.allows() {
            tracing::error!(webhook = self.name(), error, "an authorization webhook failed");
        }

        let denied = self.settings.denies_on_failure;
        WebhookDecision { denied, error: Some(error), ..WebhookDecision::default() }
    }

    /// A false condition overrides errors in others.
    fn matches(&self, spec: &Value) -> Result<bool> {
        let mut errors = Vec::new();
        for condition in &self.settings.conditions {
            match condition.is_true(spec) {
                Ok(true) => {}
                Ok(false) => {
                    EXCLUSIONS.with(["Webhook", self.name()]).inc();
                    return Ok(false);
                }
                Err(error) => errors.push(format!("cel evaluation error: {error:#}")),
            }
        }

        if errors.is_empty() {
            return Ok(true);
        }
        CONDITION_ERRORS.with(["Webhook", self.name()]).inc();
        bail!(api_machinery::field::aggregate(&errors))
    }

    async fn review(&self, mut spec: Value) -> Result<WebhookDecision, ReviewError> {
        omit_empty(&mut spec);
        // v1beta1 has the singular as the JSON name of this field.
        if self.settings.version == "v1beta1"
            && let Some(fields) = spec.as_object_mut()
            && let Some(groups) = fields.remove("groups")
        {
            fields.insert("group".to_owned(), groups);
        }

        let key = digest(spec.to_string().as_bytes());
        if let Some(decision) = self.allowed.get(&key).or_else(|| self.not_allowed.get(&key)) {
            return Ok(decision);
        }

        let started = Instant::now();
        let result = self.client.review(key, &spec).await.and_then(|status| parse_decision(&status));
        self.record_metrics(result.as_ref().err(), started.elapsed());
        let decision = result?;

        let (cache, ttl) = if decision.allowed {
            (&self.allowed, self.settings.authorized_ttl)
        } else {
            (&self.not_allowed, self.settings.unauthorized_ttl)
        };
        cache.insert(key, decision.clone(), decision.reason.len(), ttl);
        Ok(decision)
    }

    fn record_metrics(&self, error: Option<&ReviewError>, duration: Duration) {
        let result = match error {
            None => "success",
            Some(ReviewError::Call(error)) if error.is_timeout() => "timeout",
            Some(_) => "error",
        };

        EVALUATIONS.with([self.name(), result]).inc();
        DURATION.with([self.name(), result]).observe_duration(duration);
        if error.is_some() && !self.settings.denies_on_failure {
            FAILED_OPEN.with([self.name(), result]).inc();
        }
    }
}

fn parse_decision(status: &Value) -> Result<WebhookDecision, ReviewError> {
    let allowed: bool = decode_field(status, "allowed")?;
    let denied: bool = decode_field(status, "denied")?;
    let mut reason = truncate_message(decode_field(status, "reason")?);
    reason.shrink_to_fit();

    // Upstream's `WebhookAuthorizer.Authorize` treats a contradictory response as a denial with an error.
    if allowed && denied {
        let error = "webhook subject access review returned both allow and deny response".to_owned();
        return Ok(WebhookDecision { allowed: false, denied, reason, error: Some(error) });
    }
    Ok(WebhookDecision { allowed, denied, reason, error: None })
}
