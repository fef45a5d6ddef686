//! Turns an authorizer's decision into upstream's 403. It runs before a client can learn whether an object exists.

use api_machinery::status::ApiError;
use instrumentation::{API_SERVER, Counter, Histogram, exponential_buckets};
use tokio::time::Instant;

use crate::types::telemetry;
use crate::types::{Decision, Gate, RequestInfo, UserInfo};

static ATTEMPTS: Counter<1> = Counter::new(
    &API_SERVER,
    "authorization_attempts_total",
    "[ALPHA] Authorization attempts by result.",
    &["result"],
);
static DURATION: Histogram<1> = Histogram::new(
    &API_SERVER,
    "authorization_duration_seconds",
    "[ALPHA] Duration of authorization by result.",
    &["result"],
    &exponential_buckets::<15>(0.001, 2.0),
);

pub async fn require(gate: &dyn Gate, user: &UserInfo, info: &RequestInfo) -> Result<(), ApiError> {
    let started = Instant::now();
    let decision = gate.authorize(user, info).await;
    telemetry::record_authorization(&decision);

    let (result, outcome) = match decision {
        Ok(Decision::Allow) => ("allowed", Ok(())),
        Ok(Decision::Deny(reason)) => ("no-opinion", Err(forbidden(user, info, &reason))),
        Err(error) => ("error", Err(error)),
    };
    ATTEMPTS.with([result]).inc();
    DURATION.with([result]).observe_duration(started.elapsed());
    outcome
}

/// Requires every verb on every resource. Skiff's own endpoints need it, because roles often grant all non-resource URLs.
pub async fn require_administrator(gate: &dyn Gate, user: &UserInfo) -> Result<(), ApiError> {
    let everything = RequestInfo {
        verb: "*".to_owned(),
        api_group: "*".to_owned(),
        api_version: "*".to_owned(),
        resource: "*".to_owned(),
        is_resource: true,
        ..RequestInfo::default()
    };
    require(gate, user, &everything).await
}

/// `pods "x" is forbidden: User "y" cannot get resource "pods" in API group "" in the namespace "z"`.
pub fn forbidden(user: &UserInfo, info: &RequestInfo, reason: &str) -> ApiError {
    let mut why = format!("User {:?} cannot {}", user.name, info.verb);
    if info.is_resource {
        let mut resource = info.resource.clone();
        if !info.subresource.is_empty() {
            resource = format!("{resource}/{}", info.subresource);
        }
        why.push_str(&format!(" resource {resource:?} in API group {:?}", info.api_group));
        if info.namespace.is_empty() {
            why.push_str(" at the cluster scope");
        } else {
            why.push_str(&format!(" in the namespace {:?}", info.namespace));
        }
    } else {
        why.push_str(&format!(" path {:?}", info.path));
    }

    if !reason.is_empty() {
        why.push_str(": ");
        why.push_str(reason);
    }
    ApiError::forbidden(&info.api_group, &info.resource, &info.name, why)
}
