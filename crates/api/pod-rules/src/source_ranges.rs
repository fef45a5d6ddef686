//! The client ranges that a Service's load balancer admits, as kube-proxy and the cloud providers read them.

use k8s_openapi::api::core::v1::Service;

/// The older, comma-separated form of `spec.loadBalancerSourceRanges`.
pub const ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// The ranges of the field, or of the annotation if the field is empty. An empty result means no restriction.
///
/// A stored annotation may hold invalid entries. They still count as a restriction, and admit no client.
pub fn of(service: &Service) -> Vec<&str> {
    let field = service.spec.as_ref().and_then(|spec| spec.load_balancer_source_ranges.as_ref());
    if let Some(ranges) = field.filter(|ranges| !ranges.is_empty()) {
        return ranges.iter().map(|range| range.trim()).collect();
    }

    match service.metadata.annotations.as_ref().and_then(|annotations| annotations.get(ANNOTATION)) {
        Some(text) if !text.trim().is_empty() => text.split(',').map(str::trim).collect(),
        _ => Vec::new(),
    }
}
