//! The CertificateSigningRequest (CSR) controllers: `approver` approves those of nodes, `signer` issues approved ones,
//! and `cleaner` deletes old ones.
//!
//! The signer `kubernetes.io/legacy-unknown` is not supported, and only nodes get automatic approval.

mod api_servers;
pub mod approver;
pub mod cleaner;
pub mod der;
mod names;
mod request;
pub mod signer;
#[cfg(test)]
mod tests;

use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition};

pub use api_servers::ApiServers;
pub use signer::{Authority, AuthorityError};

/// The signer name for API clients.
pub const API_CLIENT: &str = "kubernetes.io/kube-apiserver-client";
/// The signer name for kubelet client certificates.
pub const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// The signer name for kubelet serving certificates.
pub const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";
/// The group of nodes' service proxies and pod networks; their names are this, a colon and the node's name.
pub const NODE_NETWORK: &str = "skiff:node-network";
/// The reason of the conditions that the approver writes.
const AUTO_APPROVED: &str = "AutoApproved";

fn condition<'a>(
    request: &'a CertificateSigningRequest,
    kind: &str,
) -> Option<&'a CertificateSigningRequestCondition> {
    let conditions = request.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == kind)
}

fn is_issued(request: &CertificateSigningRequest) -> bool {
    let certificate = request.status.as_ref().and_then(|status| status.certificate.as_ref());
    certificate.is_some_and(|certificate| !certificate.0.is_empty())
}

fn with_condition(
    request: &CertificateSigningRequest,
    kind: &str,
    reason: &str,
    message: String,
) -> CertificateSigningRequest {
    let mut changed = request.clone();
    let conditions = changed.status.get_or_insert_default().conditions.get_or_insert_default();
    conditions.push(CertificateSigningRequestCondition {
        type_: kind.to_owned(),
        status: "True".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message),
        last_update_time: None,
        last_transition_time: None,
    });
    changed
}
