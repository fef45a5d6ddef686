//! Times the built-in admission plugins.

use api_machinery::status::ApiError;
use tokio::time::Instant;

use crate::types::metrics::{AdmissionPhase, AdmissionStep};
use crate::types::{AdmissionRequest, Operation};

/// Attributes the time since the previous plugin to the next one. A plugin that ignores the request is not recorded, which keeps
/// the cost for most writes at two observations.
pub struct PluginTimer<'a> {
    step: AdmissionStep,
    plural: &'a str,
    subresource: &'a str,
    last: Instant,
}

impl<'a> PluginTimer<'a> {
    pub fn new(request: &AdmissionRequest<'a>, phase: AdmissionPhase) -> Self {
        let step = AdmissionStep { operation: request.operation, phase };
        Self {
            step,
            plural: &request.resource.plural,
            subresource: &request.info.subresource,
            last: Instant::now(),
        }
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
        if rejected || self.handles(plugin) {
            let previous = std::mem::replace(&mut self.last, Instant::now());
            self.step.record_plugin(plugin, rejected, self.last - previous);
        }
    }

    fn handles(&self, plugin: &str) -> bool {
        let plural = self.plural;
        let operation = self.step.operation;
        let creates_pod = plural == "pods" && operation == Operation::Create && self.subresource.is_empty();
        let updates_pod = plural == "pods" && operation == Operation::Update && self.subresource != "status";

        match plugin {
            "NamespaceLifecycle" | "NodeRestriction" => true,
            "LimitRanger" => creates_pod || updates_pod || plural == "persistentvolumeclaims",
            "DefaultStorageClass" | "PersistentVolumeClaimResize" => plural == "persistentvolumeclaims",
            "StorageObjectInUseProtection" => plural.starts_with("persistentvolume"),
            "TaintNodesByCondition" => plural == "nodes",
            "DefaultIngressClass" => plural == "ingresses",
            "DenyServiceExternalIPs" => plural == "services",
            "NodeDeclaredFeatureValidator" | "PodResizeValidator" => self.subresource == "resize",
            "EventRateLimit" => plural == "events",
            "PodTopologyLabels" => creates_pod || self.subresource == "binding",
            _ => creates_pod || updates_pod,
        }
    }
}
