//! Upstream's metrics of storage transformations, KMS calls and reloads.

use std::time::Duration;

use instrumentation::{API_SERVER, Counter, Histogram, exponential_buckets};

static TRANSFORMATIONS: Counter<4> = Counter::new(
    &API_SERVER,
    "apiserver_storage_transformation_operations_total",
    "[ALPHA] Values that were encrypted or decrypted.",
    &["resource", "status", "transformation_type", "transformer_prefix"],
);
static KMS_CALLS: Histogram<3> = Histogram::new(
    &API_SERVER,
    "apiserver_envelope_encryption_kms_operations_latency_seconds",
    "[ALPHA] Duration of calls to KMS plugins.",
    &["grpc_status_code", "method_name", "provider_name"],
    &exponential_buckets::<20>(0.0001, 2.0),
);
static RELOADS: Counter<1> = Counter::new(
    &API_SERVER,
    "apiserver_encryption_config_controller_automatic_reloads_total",
    "[ALPHA] Reloads of the encryption configuration.",
    &["status"],
);

pub fn record_transformation(resource: &str, direction: &str, prefix: &str, succeeded: bool) {
    TRANSFORMATIONS.with([resource, if succeeded { "OK" } else { "Unknown" }, direction, prefix]).inc();
}

pub fn record_kms_call(provider: &str, method: &str, error: Option<&grpc::Error>, duration: Duration) {
    let code = match error {
        None => "OK",
        Some(grpc::Error::Unavailable(_)) => "Unavailable",
        Some(grpc::Error::NotFound(_)) => "NotFound",
        Some(grpc::Error::Unimplemented(_)) => "Unimplemented",
        Some(grpc::Error::Deadline(_)) => "DeadlineExceeded",
        Some(grpc::Error::Failed { code, .. }) => code,
    };
    KMS_CALLS.with([code, method, provider]).observe_duration(duration);
}

pub fn record_reload(succeeded: bool) {
    RELOADS.with([if succeeded { "success" } else { "failure" }]).inc();
}
