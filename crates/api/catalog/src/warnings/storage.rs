//! Warnings about PersistentVolumes, PVCs, StorageClasses, CSIDrivers and CSIStorageCapacities.

use serde_json::Value;

use super::collector::{Warnings, visit};
use super::node_labels;
use crate::at::At;

const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
const USE_CLASS_NAME: &str = r#"deprecated since v1.8; use "storageClassName" attribute instead"#;

/// A volume source whose plugin was removed, with the minor versions of its deprecation and removal.
struct RemovedSource {
    field: &'static str,
    deprecated: u8,
    removed: u8,
}

const REMOVED_SOURCES: [RemovedSource; 8] = [
    RemovedSource { field: "cephfs", deprecated: 28, removed: 31 },
    RemovedSource { field: "flocker", deprecated: 22, removed: 25 },
    RemovedSource { field: "glusterfs", deprecated: 25, removed: 26 },
    RemovedSource { field: "photonPersistentDisk", deprecated: 11, removed: 16 },
    RemovedSource { field: "quobyte", deprecated: 22, removed: 25 },
    RemovedSource { field: "rbd", deprecated: 28, removed: 31 },
    RemovedSource { field: "scaleIO", deprecated: 16, removed: 22 },
    RemovedSource { field: "storageos", deprecated: 22, removed: 25 },
];

/// Warns of a removed source in a pod's volume or a PersistentVolume's spec.
pub(super) fn warn_about_removed_source(volume: &At, warnings: &mut Warnings) {
    for RemovedSource { field, deprecated, removed } in REMOVED_SOURCES {
        let name = if field == "storageos" { "storageOS" } else { field };
        let source = volume.child_with_value(name, volume.get(field).value());
        warnings.add_if_set(
            &source,
            format_args!("deprecated in v1.{deprecated}, non-functional in v1.{removed}+"),
        );
    }
}

/// Follows the warnings of upstream's `csiDriverStrategy`.
pub(super) fn driver(driver: &Value, old: Option<&Value>) -> Vec<String> {
    Warnings::collect(driver, |root, warnings| {
        let spec = root.get("spec");
        let in_secrets = spec.get("serviceAccountTokenInSecrets");
        let requests = spec.get("tokenRequests");
        let changed = old.is_none_or(|old| old["spec"].get("tokenRequests") != requests.value());
        if changed && !requests.is_empty() && !in_secrets.is_set() {
            warnings.add(
                "spec.serviceAccountTokenInSecrets is unset; if supported by this CSI driver, set to true to \
                 prevent possible logging of tokens in volume attributes",
            );
        }
    })
}

/// Follows upstream's `GetWarningsForPersistentVolume`.
pub(super) fn volume(volume: &Value, _: Option<&Value>) -> Vec<String> {
    Warnings::collect(volume, |root, warnings| {
        let metadata = root.get("metadata");
        let spec = root.get("spec");
        let annotations = metadata.get("annotations");
        warnings.add_if_set(&annotations.key(CLASS_ANNOTATION), USE_CLASS_NAME);
        let advice = r#"deprecated since v1.31; use "mountOptions" attribute instead"#;
        warnings.add_if_set(&annotations.key("volume.beta.kubernetes.io/mount-options"), advice);

        let policy = spec.get("persistentVolumeReclaimPolicy");
        if policy.text() == "Recycle" {
            let advice = "Instead, the recommended approach is to use dynamic provisioning.";
            warnings.add_at(&policy, format_args!("The Recycle reclaim policy is deprecated. {advice}"));
        }

        node_labels::warn_about_selector(&spec.get("nodeAffinity").get("required"), warnings);
        // Upstream warns of these two in pods only.
        if !spec.get("flocker").is_set() && !spec.get("quobyte").is_set() {
            warn_about_removed_source(&spec, warnings);
        }
    })
}

/// Follows upstream's `GetWarningsForPersistentVolumeClaim`.
pub(super) fn pvc(pvc: &Value, _: Option<&Value>) -> Vec<String> {
    Warnings::collect(pvc, |root, warnings| {
        warnings.add_if_set(&root.get("metadata").get("annotations").key(CLASS_ANNOTATION), USE_CLASS_NAME);
        warn_about_pvc_resources(&root.get("spec").get("resources"), warnings);
    })
}

pub(super) fn warn_about_pvc_resources(resources: &At, warnings: &mut Warnings) {
    for side in ["requests", "limits"] {
        warnings.fractional_bytes(&resources.get(side).key("storage"));
    }
}

pub(super) fn class(class: &Value, _: Option<&Value>) -> Vec<String> {
    Warnings::collect(class, |root, warnings| {
        visit(root, "allowedTopologies.*.matchLabelExpressions.*.key", &mut |key| {
            if let Some(message) = node_labels::deprecation(key.text()) {
                warnings.add_at(key, message);
            }
        });
    })
}

pub(super) fn capacity(capacity: &Value, _: Option<&Value>) -> Vec<String> {
    Warnings::collect(capacity, |root, warnings| {
        let topology = root.get("nodeTopology");
        visit(&topology, "matchExpressions.*.key", &mut |key| node_labels::warn_about_key(key, warnings));

        let labels = topology.get("matchLabels");
        for (key, _) in labels.entries() {
            if let Some(message) = node_labels::deprecation(key) {
                warnings.add_at(&labels.get(key), message);
            }
        }
    })
}
