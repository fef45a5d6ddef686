//! Metrics that several stages share, and the time that a request spends in webhooks.

use std::cell::Cell;
use std::time::Duration;

use instrumentation::{API_SERVER, Counter, Histogram};
use tokio::time::Instant;

use crate::types::Operation;

const ADMISSION_BUCKETS: &[f64] = &[0.005, 0.025, 0.1, 0.5, 1.0, 2.5];

static STEP_DURATION: Histogram<3> = Histogram::new(
    &API_SERVER,
    "apiserver_admission_step_admission_duration_seconds",
    "[STABLE] Duration of all mutating or all validating admission of a request.",
    &["operation", "rejected", "type"],
    ADMISSION_BUCKETS,
);
static PLUGIN_DURATION: Histogram<4> = Histogram::new(
    &API_SERVER,
    "apiserver_admission_controller_admission_duration_seconds",
    "[STABLE] Duration of a built-in admission plugin.",
    &["name", "operation", "rejected", "type"],
    ADMISSION_BUCKETS,
);
static WEBHOOK_DURATION: Histogram<4> = Histogram::new(
    &API_SERVER,
    "apiserver_admission_webhook_admission_duration_seconds",
    "[STABLE] Duration of calls to an admission webhook.",
    &["name", "operation", "rejected", "type"],
    &[0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0],
);
static WEBHOOK_REQUESTS: Counter<5> = Counter::new(
    &API_SERVER,
    "apiserver_admission_webhook_request_total",
    "[ALPHA] Calls to an admission webhook.",
    &["code", "name", "operation", "rejected", "type"],
);
static WEBHOOK_REJECTIONS: Counter<5> = Counter::new(
    &API_SERVER,
    "apiserver_admission_webhook_rejection_count",
    "[ALPHA] Requests that an admission webhook denied, or that failed because its call did.",
    &["error_type", "name", "operation", "rejection_code", "type"],
);
static WEBHOOK_IGNORED_FAILURES: Counter<2> = Counter::new(
    &API_SERVER,
    "apiserver_admission_webhook_fail_open_count",
    "[ALPHA] Failed calls to an admission webhook whose failure policy is Ignore.",
    &["name", "type"],
);
pub static REQUESTS: Counter<9> = Counter::new(
    &API_SERVER,
    "apiserver_request_total",
    "[STABLE] Finished requests.",
    &["code", "dry_run", "component", "group", "resource", "scope", "subresource", "verb", "version"],
);
pub static TERMINATIONS: Counter<8> = Counter::new(
    &API_SERVER,
    "apiserver_request_terminations_total",
    "[ALPHA] Requests that were shed, timed out or were abandoned by their client.",
    &["code", "component", "group", "resource", "scope", "subresource", "verb", "version"],
);
pub static UNAVAILABLE_API_SERVICES: Counter<2> = Counter::new(
    &API_SERVER,
    "aggregator_unavailable_apiservice_total",
    "[ALPHA] How often an APIService became unavailable.",
    &["name", "reason"],
);
pub static CERTIFICATE_EXPIRATION: Histogram<0> = Histogram::new(
    &API_SERVER,
    "apiserver_client_certificate_expiration_seconds",
    "[ALPHA] Remaining lifetime of the client certificate of each request.",
    &[],
    &[
        0.0,
        1800.0,
        3600.0,
        7200.0,
        21_600.0,
        43_200.0,
        86_400.0,
        172_800.0,
        345_600.0,
        604_800.0,
        2_592_000.0,
        7_776_000.0,
        15_552_000.0,
        31_104_000.0,
    ],
);

tokio::task_local! {
    /// How long the write that this task runs has waited for admission webhooks.
    static WEBHOOK_TIME: Cell<Duration>;
}

/// Creates a series with the value zero for the metrics of rare events, which alerts expect to exist.
pub fn create_series() {
    // Without a series of errors for reads and one for writes, kube-prometheus' burn rates are empty and ignore slow requests too.
    for verb in ["GET", "POST"] {
        REQUESTS.with(["500", "", "apiserver", "", "", "resource", "", verb, ""]);
    }
    TERMINATIONS.with(["429", "apiserver", "", "", "resource", "", "GET", ""]);
    UNAVAILABLE_API_SERVICES.with(["", ""]);
    CERTIFICATE_EXPIRATION.with([]);
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum AdmissionPhase {
    Mutating,
    Validating,
}

/// How the call of an admission webhook ended.
#[derive(Clone, Copy)]
pub enum WebhookResult {
    Allowed,
    Denied { code: u16 },
    Failed,
    FailedOpen,
}

/// One of the two steps of admission, for one operation.
#[derive(Clone, Copy)]
pub struct AdmissionStep {
    pub operation: Operation,
    pub phase: AdmissionPhase,
}

impl AdmissionStep {
    fn labels(self, rejected: bool) -> [&'static str; 3] {
        let kind = match self.phase {
            AdmissionPhase::Mutating => "admit",
            AdmissionPhase::Validating => "validate",
        };
        [self.operation.as_str(), if rejected { "true" } else { "false" }, kind]
    }

    pub fn record(self, rejected: bool, started: Instant) {
        STEP_DURATION.with(self.labels(rejected)).observe_duration(started.elapsed());
    }

    pub fn record_plugin(self, name: &str, rejected: bool, elapsed: Duration) {
        let [operation, rejected, kind] = self.labels(rejected);
        PLUGIN_DURATION.with([name, operation, rejected, kind]).observe_duration(elapsed);
    }

    pub fn record_webhook(self, name: &str, result: WebhookResult, started: Instant) {
        let (code, error_type) = match result {
            WebhookResult::Allowed => (200, None),
            // Upstream's bound on the number of series.
            WebhookResult::Denied { code } => (code.min(600), Some("no_error")),
            WebhookResult::Failed => (503, Some("calling_webhook_error")),
            WebhookResult::FailedOpen => (503, None),
        };
        let code = code.to_string();
        let [operation, rejected, _] = self.labels(error_type.is_some());
        // Unlike in the other two metrics, upstream's word is "validating".
        let kind = match self.phase {
            AdmissionPhase::Mutating => "admit",
            AdmissionPhase::Validating => "validating",
        };

        WEBHOOK_DURATION.with([name, operation, rejected, kind]).observe_duration(started.elapsed());
        WEBHOOK_REQUESTS.with([&code, name, operation, rejected, kind]).add(1);
        if let Some(error_type) = error_type {
            WEBHOOK_REJECTIONS.with([error_type, name, operation, &code, kind]).add(1);
        }
        if matches!(result, WebhookResult::FailedOpen) {
            WEBHOOK_IGNORED_FAILURES.with([name, kind]).add(1);
        }
    }
}

/// Runs a write, and also returns the time that it passed to [`add_webhook_time`].
pub fn with_webhook_time<F: Future>(write: F) -> impl Future<Output = (F::Output, Duration)> {
    WEBHOOK_TIME.scope(
        Cell::default(),
        futures::FutureExt::map(write, |output| (output, WEBHOOK_TIME.with(Cell::get))),
    )
}

/// Notes that the current write has waited for webhooks since `started`.
pub fn add_webhook_time(started: Instant) {
    // Outside a write, as for CONNECT, no SLI is affected.
    WEBHOOK_TIME.try_with(|time| time.set(time.get() + started.elapsed())).unwrap_or_default();
}
