//! References to the objects of a manifest.

use std::fmt;

use serde::{Deserialize, Serialize};

/// An object as its manifest names it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ObjectRef {
    pub api_version: String,
    pub kind: String,
    /// `default` if the manifest has none. It means nothing for a cluster-scoped kind.
    pub namespace: String,
    pub name: String,
}

impl ObjectRef {
    fn group(&self) -> &str {
        self.api_version.split_once('/').map_or("", |(group, _)| group)
    }

    /// Whether both name the same object, in any version of its kind.
    pub fn is_same(&self, other: &Self, namespaced: bool) -> bool {
        self.name == other.name
            && self.kind == other.kind
            && self.group() == other.group()
            && (!namespaced || self.namespace == other.namespace)
    }

    pub fn is_crd(&self) -> bool {
        self.group() == "apiextensions.k8s.io" && self.kind == "CustomResourceDefinition"
    }

    /// Whether other objects exist only while it does. It is applied first, and never deleted.
    pub fn holds_others(&self) -> bool {
        self.is_crd() || (self.api_version == "v1" && self.kind == "Namespace")
    }

    /// Objects are applied in this order. Admission reads classes and limits only when it admits an object, so they come
    /// early. Webhooks and APIServices come last, because they fail requests until their pods run.
    pub fn apply_order(&self) -> u8 {
        match (self.group(), self.kind.as_str()) {
            _ if self.holds_others() => 0,
            (_, "IngressClass" | "StorageClass" | "PriorityClass" | "RuntimeClass") => 1,
            ("", "LimitRange" | "ResourceQuota" | "ServiceAccount") => 1,
            ("admissionregistration.k8s.io" | "apiregistration.k8s.io", _) => 4,
            // After its HelmChartConfig and its Secrets, so that the first install has all values.
            ("helm.cattle.io", "HelmChart") => 3,
            _ => 2,
        }
    }
}

impl fmt::Display for ObjectRef {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {:?}", self.kind.escape_debug(), self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_are_applied_first() {
        let in_order = [
            ("v1", "Namespace"),
            ("networking.k8s.io/v1", "IngressClass"),
            ("networking.k8s.io/v1", "Ingress"),
            ("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration"),
        ];
        let ranks = in_order.map(|(api_version, kind)| {
            let namespace = String::new();
            let name = String::new();
            ObjectRef { api_version: api_version.to_owned(), kind: kind.to_owned(), namespace, name }
                .apply_order()
        });
        assert!(ranks.is_sorted_by(|earlier, later| earlier < later), "{ranks:?}");
    }
}
