//! The kubelet's counters of failed certificate renewals. The kubelet serves them, and the code that joins a cluster counts.

use crate::family::Counter;
use crate::registry::KUBELET;

/// Failed renewals of the kubelet's client certificate.
pub static CLIENT_RENEW_ERRORS: Counter<0> = Counter::new(
    &KUBELET,
    "kubelet_certificate_manager_client_expiration_renew_errors",
    "[ALPHA] Failed renewals of the client certificate.",
    &[],
);

/// Failed renewals of the kubelet's serving certificate.
pub static SERVER_RENEW_ERRORS: Counter<0> = Counter::new(
    &KUBELET,
    "kubelet_server_expiration_renew_errors",
    "[ALPHA] Failed renewals of the serving certificate.",
    &[],
);
