//! The API warnings for fields and annotations that Skiff stores and does not act on.

use serde_json::Value;

use crate::table::API;
use crate::walk::{FieldPath, Finding, walk};

/// The most field warnings for one object.
const MAX_WARNINGS: usize = 32;

/// Where the classed types occur: group, kind, path in the object, and type in the table.
pub const ROOTS: &[(&str, &str, &str, &str)] = &[
    ("", "Pod", "spec", "PodSpec"),
    ("", "PodTemplate", "template.spec", "PodSpec"),
    ("", "ReplicationController", "spec.template.spec", "PodSpec"),
    ("apps", "DaemonSet", "spec.template.spec", "PodSpec"),
    ("apps", "Deployment", "spec.template.spec", "PodSpec"),
    ("apps", "ReplicaSet", "spec.template.spec", "PodSpec"),
    ("apps", "StatefulSet", "spec.template.spec", "PodSpec"),
    ("batch", "CronJob", "spec.jobTemplate.spec.template.spec", "PodSpec"),
    ("batch", "Job", "spec.template.spec", "PodSpec"),
    ("", "PersistentVolumeClaim", "spec", "PersistentVolumeClaimSpec"),
    ("", "Service", "spec", "ServiceSpec"),
    ("resource.k8s.io", "DeviceClass", "spec", "DeviceClassSpec"),
    ("resource.k8s.io", "DeviceTaintRule", "spec", "DeviceTaintRuleSpec"),
    ("resource.k8s.io", "ResourceClaim", "spec", "ResourceClaimSpec"),
    ("resource.k8s.io", "ResourceClaimTemplate", "spec.spec", "ResourceClaimSpec"),
    ("resource.k8s.io", "ResourceSlice", "spec", "ResourceSliceSpec"),
    ("storage.k8s.io", "CSIDriver", "spec", "CSIDriverSpec"),
];

/// The warnings for a client that creates or updates this object.
pub fn warnings(group: &str, kind: &str, object: &Value) -> Vec<String> {
    let Some((.., root, type_name)) = ROOTS.iter().find(|root| root.1 == kind && root.0 == group) else {
        return Vec::new();
    };
    let mut warnings = Vec::new();
    let spec = root.split('.').fold(object, |value, field| &value[field]);
    walk(&API, type_name, &FieldPath::Root(root), spec, &mut |path, value, finding| {
        let is_empty = value.as_str() == Some("") || value.as_array().is_some_and(Vec::is_empty);
        // Decoding has already reported unknown fields and wrong types.
        if let Finding::Unsupported(entry) = finding
            && !is_empty
            && warnings.len() < MAX_WARNINGS
        {
            warnings.push(format!("{path}: not supported by Skiff: {}", entry.explanation));
        }
    });
    warnings
}
