//! Times the built-in admission plugins.

use api_machinery::status::ApiError;
use tokio::time::Instant;

use crate::metrics::AdmissionStep;
use crate::types::AdmissionRequest;

/// Attributes the time since the previous plugin to the next one. A plugin that ignores the resource is not recorded, which keeps
/// the cost for most writes at two observations.
pub struct PluginTimer<'a> {
    step: AdmissionStep,
    plural: &'a str,
    last: Instant,
}

impl<'a> PluginTimer<'a> {
    pub fn new(request: &AdmissionRequest<'a>, is_mutating: bool) -> Self {
        let step = AdmissionStep { operation: request.operation, is_mutating };
        Self { step, plural: &request.resource.plural, last: Instant::now() }
    }

    /// Records a plugin that cannot reject a request.
    pub fn ran(&mut self, plugin: &str) {
        self.record(plugin, false);
    }

    /// Records a plugin, and passes its result on.
    pub fn checked<T>(&mut self, plugin: &str, result: Result<T, ApiError>) -> Result<T, ApiError> {
        self.record(plugin, result.is_err());
        result
    }

    fn record(&mut self, plugin: &str, rejected: bool) {
        if rejected || handles(plugin, self.plural) {
            let previous = std::mem::replace(&mut self.last, Instant::now());
            self.step.record_plugin(plugin, rejected, self.last - previous);
        }
    }
}

fn handles(plugin: &str, plural: &str) -> bool {
    match plugin {
        "NamespaceLifecycle" | "NodeRestriction" => true,
        "LimitRanger" => matches!(plural, "pods" | "persistentvolumeclaims"),
        "DefaultStorageClass" | "PersistentVolumeClaimResize" => plural == "persistentvolumeclaims",
        "StorageObjectInUseProtection" => plural.starts_with("persistentvolume"),
        "TaintNodesByCondition" => plural == "nodes",
        "DefaultIngressClass" => plural == "ingresses",
        "DenyServiceExternalIPs" => plural == "services",
        "EventRateLimit" => plural == "events",
        _ => plural == "pods",
    }
}
