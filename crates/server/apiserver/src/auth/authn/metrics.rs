//! The metrics of authentication.

use std::time::Duration;

use api_machinery::status::ApiError;
use instrumentation::{API_SERVER, Counter, Histogram, exponential_buckets};

use crate::types::UserInfo;

static ATTEMPTS: Counter<1> = Counter::new(
    &API_SERVER,
    "authentication_attempts",
    "[ALPHA] Authentication attempts by result.",
    &["result"],
);
static DURATION: Histogram<1> = Histogram::new(
    &API_SERVER,
    "authentication_duration_seconds",
    "[ALPHA] Duration of authentication by result.",
    &["result"],
    &exponential_buckets::<15>(0.001, 2.0),
);
static USERS: Counter<1> = Counter::new(
    &API_SERVER,
    "authenticated_user_requests",
    "[ALPHA] Authenticated requests by kind of user name.",
    &["username"],
);
pub(super) static STALE_TOKENS: Counter<0> = Counter::new(
    &API_SERVER,
    "serviceaccount_stale_tokens_total",
    "[ALPHA] Uses of pods' tokens that are valid only because their lifetime was extended.",
    &[],
);

/// As upstream, a rejected token is an `error`, and a request without credentials a `failure`.
pub fn record(outcome: &Result<UserInfo, ApiError>, has_token: bool, duration: Duration) {
    let result = match outcome {
        Ok(user) => {
            USERS.with([username_label(&user.name)]).inc();
            "success"
        }
        Err(_) if has_token => "error",
        Err(_) => "failure",
    };

    ATTEMPTS.with([result]).inc();
    DURATION.with([result]).observe_duration(duration);
}

/// Like upstream's `compressUsername`, keeps user names out of the metrics and the number of series small.
fn username_label(name: &str) -> &str {
    match name {
        "admin" | "client" | "kube_proxy" | "kubelet" | "system:serviceaccount:kube-system:default" => name,
        _ if name.contains('@') => "email_id",
        _ => "other",
    }
}
