//! The cluster's Pod Security defaults and exemptions, from a `PodSecurityConfiguration`.

use api_machinery::value_ext::ValueExt;
use pki::access::PodSecurityDefaults;
use serde::Deserialize;
use serde_json::Value;

use super::levels::{Level, Policy, Standard, Version};
use crate::types::AdmissionRequest;

/// The section `defaults`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct Defaults {
    enforce: Option<Level>,
    enforce_version: Option<Version>,
    audit: Option<Level>,
    audit_version: Option<Version>,
    warn: Option<Level>,
    warn_version: Option<Version>,
}

/// The section `exemptions`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Exemptions {
    usernames: Option<Vec<String>>,
    runtime_classes: Option<Vec<String>>,
    namespaces: Option<Vec<String>>,
}

/// The validated configuration. By default everything is allowed, and nothing is exempt.
#[derive(Debug, Default)]
pub struct PodSecuritySettings {
    pub(super) defaults: Policy,
    exemptions: Exemptions,
}

impl PodSecuritySettings {
    pub fn new(defaults: &Defaults, exemptions: Exemptions) -> Self {
        let defaults = Policy {
            enforce: Standard::or_default(defaults.enforce, defaults.enforce_version),
            audit: Standard::or_default(defaults.audit, defaults.audit_version),
            warn: Standard::or_default(defaults.warn, defaults.warn_version),
        };
        Self { defaults, exemptions }
    }

    pub fn describe(&self, is_enabled: bool) -> PodSecurityDefaults {
        PodSecurityDefaults {
            is_enabled,
            is_enforcing: self.defaults.enforce.level >= Level::Baseline,
            exempt_namespaces: self.exemptions.namespaces.clone().unwrap_or_default(),
        }
    }

    pub(super) fn exempts_namespace(&self, name: &str) -> bool {
        is_listed(self.exemptions.namespaces.as_deref(), name)
    }

    pub(super) fn exempts_runtime(&self, pod: &Value) -> bool {
        is_listed(self.exemptions.runtime_classes.as_deref(), pod.str_at("/spec/runtimeClassName"))
    }

    /// Whether a request about a pod or pod template is exempt. The reason becomes an audit annotation.
    pub(super) fn exempts(&self, request: &AdmissionRequest<'_>, pod: &Value) -> bool {
        let reason = if self.exempts_namespace(&request.info.namespace) {
            "namespace"
        } else if is_listed(self.exemptions.usernames.as_deref(), &request.user.name) {
            "user"
        } else if self.exempts_runtime(pod) {
            "runtimeClass"
        } else {
            return false;
        };
        crate::types::telemetry::annotate("pod-security.kubernetes.io/exempt", reason);
        true
    }
}

/// An empty entry exempts nothing: it would match every pod without a RuntimeClass.
fn is_listed(names: Option<&[String]>, name: &str) -> bool {
    !name.is_empty() && names.unwrap_or_default().iter().any(|listed| listed == name)
}
