//! A hook between creating a pod's sandbox and starting its containers, for packet rules that must come first.

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;

/// Delays containers until the pod's network is safe to use.
pub trait NetworkGate: std::fmt::Debug + Send + Sync {
    /// Returns when a container may start in a sandbox with these addresses. An error becomes the container's waiting
    /// message, and the start is retried.
    fn wait<'a>(&'a self, pod: &'a Pod, pod_ips: &'a [String]) -> BoxFuture<'a, Result<(), String>>;
}
