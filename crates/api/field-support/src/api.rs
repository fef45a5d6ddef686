//! The API warnings for fields and annotations that Skiff stores and does not act on.

use serde_json::Value;

use crate::table::API;
use crate::walk::{FieldPath, Finding, walk};

/// The maximum number of field warnings for one object.
const MAX_WARNINGS: usize = 32;

/// Where the objects of a kind hold a type of the table.
#[derive(Debug)]
pub struct Root {
    /// The API group.
    pub group: &'static str,
    /// The kind.
    pub kind: &'static str,
    /// The dotted path in an object.
    pub path: &'static str,
    /// The type in the table.
    pub type_name: &'static str,
}

/// Where the classed types occur.
pub const ROOTS: &[Root] = &[
    Root { group: "", kind: "Pod", path: "spec", type_name: "PodSpec" },
    Root { group: "", kind: "PodTemplate", path: "template.spec", type_name: "PodSpec" },
    Root { group: "", kind: "ReplicationController", path: "spec.template.spec", type_name: "PodSpec" },
    Root { group: "apps", kind: "DaemonSet", path: "spec.template.spec", type_name: "PodSpec" },
    Root { group: "apps", kind: "Deployment", path: "spec.template.spec", type_name: "PodSpec" },
    Root { group: "apps", kind: "ReplicaSet", path: "spec.template.spec", type_name: "PodSpec" },
    Root { group: "apps", kind: "StatefulSet", path: "spec.template.spec", type_name: "PodSpec" },
    Root {
        group: "batch",
        kind: "CronJob",
        path: "spec.jobTemplate.spec.template.spec",
        type_name: "PodSpec",
    },
    Root { group: "batch", kind: "Job", path: "spec.template.spec", type_name: "PodSpec" },
    Root { group: "", kind: "PersistentVolumeClaim", path: "spec", type_name: "PersistentVolumeClaimSpec" },
    Root { group: "", kind: "Service", path: "spec", type_name: "ServiceSpec" },
    Root { group: "resource.k8s.io", kind: "DeviceClass", path: "spec", type_name: "DeviceClassSpec" },
    Root {
        group: "resource.k8s.io",
        kind: "DeviceTaintRule",
        path: "spec",
        type_name: "DeviceTaintRuleSpec",
    },
    Root { group: "resource.k8s.io", kind: "ResourceClaim", path: "spec", type_name: "ResourceClaimSpec" },
    Root {
        group: "resource.k8s.io",
        kind: "ResourceClaimTemplate",
        path: "spec.spec",
        type_name: "ResourceClaimSpec",
    },
    Root { group: "resource.k8s.io", kind: "ResourceSlice", path: "spec", type_name: "ResourceSliceSpec" },
    Root { group: "storage.k8s.io", kind: "CSIDriver", path: "spec", type_name: "CSIDriverSpec" },
];

/// The warnings for a client that creates or updates this object.
pub fn warnings(group: &str, kind: &str, object: &Value) -> Vec<String> {
    let Some(root) = ROOTS.iter().find(|root| root.kind == kind && root.group == group) else {
        return Vec::new();
    };

    let mut warnings = Vec::new();
    let spec = root.path.split('.').fold(object, |value, field| &value[field]);
    walk(&API, root.type_name, &FieldPath::Root(root.path), spec, &mut |path, value, finding| {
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
