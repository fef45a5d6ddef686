//! The metrics of Pod Security, which show what a stricter level would refuse.

use instrumentation::{API_SERVER, Counter};

use super::levels::Standard;
use crate::types::{AdmissionRequest, Operation};

static EVALUATIONS: Counter<7> = Counter::new(
    &API_SERVER,
    "pod_security_evaluations_total",
    "[ALPHA] Pods checked against the enforce level, and violations of the warn and audit levels.",
    &["decision", "mode", "policy_level", "policy_version", "request_operation", "resource", "subresource"],
);
static EXEMPTIONS: Counter<3> = Counter::new(
    &API_SERVER,
    "pod_security_exemptions_total",
    "[ALPHA] Requests that the configuration exempts from Pod Security.",
    &["request_operation", "resource", "subresource"],
);
static ERRORS: Counter<4> = Counter::new(
    &API_SERVER,
    "pod_security_errors_total",
    "[ALPHA] Requests whose namespace could not be read, which is fatal, or has invalid Pod Security labels.",
    &["fatal", "request_operation", "resource", "subresource"],
);

/// Starts the usual series of exemptions at zero, so that an alert on their increase sees the first one.
pub fn initialize_metrics() {
    for operation in ["create", "update"] {
        for resource in ["pod", "controller"] {
            EXEMPTIONS.with([operation, resource, ""]).add(0);
        }
    }
}

/// `mode` is `enforce`, `warn` or `audit`, and `decision` is `allow` or `deny`.
pub(super) fn record_evaluation(
    request: &AdmissionRequest<'_>,
    mode: &str,
    standard: &Standard,
    decision: &str,
) {
    let [operation, resource, subresource] = request_labels(request);
    let version = standard.version_label();
    EVALUATIONS
        .with([decision, mode, standard.level_name(), &version, operation, resource, subresource])
        .inc();
}

pub(super) fn record_exemption(request: &AdmissionRequest<'_>) {
    EXEMPTIONS.with(request_labels(request)).inc();
}

pub(super) fn record_failed_lookup(request: &AdmissionRequest<'_>) {
    let [operation, resource, subresource] = request_labels(request);
    ERRORS.with(["true", operation, resource, subresource]).inc();
}

pub(super) fn record_invalid_labels(request: &AdmissionRequest<'_>) {
    let [operation, resource, subresource] = request_labels(request);
    ERRORS.with(["false", operation, resource, subresource]).inc();
}

fn request_labels<'a>(request: &'a AdmissionRequest<'_>) -> [&'a str; 3] {
    let operation = if request.operation == Operation::Create { "create" } else { "update" };
    let resource = if request.resource.plural == "pods" { "pod" } else { "controller" };
    [operation, resource, &request.info.subresource]
}
