//! Upstream's audit metrics, and the reporting of lost events.

use std::fmt::Display;
use std::time::Duration;

use instrumentation::{API_SERVER, Counter};
use offload::Mutex;
use tokio::time::Instant;

/// The minimum time between two log records about one backend's lost events.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) static EVENTS: Counter<0> = Counter::new(
    &API_SERVER,
    "apiserver_audit_event_total",
    "[ALPHA] Audit events that were generated and passed to the backends.",
    &[],
);
pub(crate) static ERRORS: Counter<1> = Counter::new(
    &API_SERVER,
    "apiserver_audit_error_total",
    "[ALPHA] Audit events that were lost, by the plugin that lost them.",
    &["plugin"],
);
pub(crate) static LEVELS: Counter<1> = Counter::new(
    &API_SERVER,
    "apiserver_audit_level_total",
    "[ALPHA] Requests by the level that the audit policy selected.",
    &["level"],
);
pub(crate) static REJECTED: Counter<0> = Counter::new(
    &API_SERVER,
    "apiserver_audit_requests_rejected_total",
    "[ALPHA] Requests that were rejected because an audit backend failed.",
    &[],
);

/// Counts every lost event of a backend, and logs at a limited rate.
pub(crate) struct LossReporter {
    backend: &'static str,
    last_logged: Mutex<Option<Instant>>,
}

impl LossReporter {
    pub(crate) fn new(backend: &'static str) -> Self {
        ERRORS.with([backend]).add(0);
        Self { backend, last_logged: Mutex::default() }
    }

    /// Reports that upstream's `plugin` would have lost `events`.
    pub(crate) fn report(&self, plugin: &str, events: usize, error: &dyn Display) {
        ERRORS.with([plugin]).add(events as u64);

        let mut last_logged = self.last_logged.lock();
        if last_logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *last_logged = Some(Instant::now());
            let backend = self.backend;
            tracing::error!(backend, events, %error, "audit events were lost; apiserver_audit_error_total counts all");
        }
    }
}
