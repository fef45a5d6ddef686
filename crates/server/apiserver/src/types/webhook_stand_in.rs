//! A replacement for all admission webhooks, for an API server that holds a copy of a cluster and must call nothing.

use serde_json::{Map, Value};

/// A request that matches a webhook.
pub struct WebhookCall<'a> {
    /// The name of the webhook's configuration.
    pub configuration: &'a str,
    /// The webhook's name.
    pub webhook: &'a str,
    /// Whether it may change the object.
    pub is_mutating: bool,
    /// Whether its `failurePolicy` is `Ignore`.
    pub ignores_failure: bool,
    /// The namespace and name of its Service, unless it has a URL.
    pub service: Option<(&'a str, &'a str)>,
    /// The fields of the AdmissionRequest, without the objects.
    pub request: &'a Map<String, Value>,
    /// The object; `None` for a deletion.
    pub object: Option<&'a Value>,
}

/// The webhook's Service has no ready pod.
#[derive(Debug, thiserror::Error)]
#[error("no endpoints available for service {service:?}")]
pub struct NoEndpoints {
    /// The Service's name.
    pub service: String,
}

/// Responds in place of webhooks. The API server still matches requests and applies failure policies.
pub trait WebhookStandIn: Send + Sync + std::fmt::Debug {
    /// Returns a JSON patch, no bytes to admit the object as it is, or why the call fails.
    fn review(&self, call: &WebhookCall<'_>) -> Result<Vec<u8>, NoEndpoints>;
}
