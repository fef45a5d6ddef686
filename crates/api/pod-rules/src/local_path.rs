//! The protocol between the local-path provisioner and kubelets. It uses Node annotations, which both may write and
//! both already watch.
//!
//! A kubelet publishes its base directory. The provisioner creates PVs with paths below it, and the kubelet creates
//! each directory at its first mount. To delete one, the provisioner annotates the request and the kubelet confirms the
//! removal; then the PV is deleted, and the annotation after it. The node keeps the files for a while: see [`crate::deleted_volumes`].
//!
//! Everyone who may cordon a Node may also annotate it. So a request only tells the kubelet which PV to read, and the PV
//! decides: see [`awaits_removal_from`].

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::volumes::{PROVISIONED_BY, annotation, ephemeral_name};

/// The provisioner's name, the same as in k3s.
pub const PROVISIONER: &str = "rancher.io/local-path";
/// The Node annotation with the base directory.
pub const DIRECTORY: &str = "local-path.skiff.dev/folder";
/// The base directory within a directory that the user has chosen. Only root can enter it, whoever else uses the one above.
pub const PRIVATE_DIRECTORY: &str = "skiff-volumes";
/// The PV annotation with the UID of the PVC for which it was provisioned. While that PVC shows no use, there was none; see
/// [`crate::volume_data`].
pub const TRACKED_BY: &str = "local-path.skiff.dev/tracked-by";
/// The StorageClass parameter that asks for enforced sizes: `true` or `false`.
pub const ENFORCE_SIZE: &str = "enforceSize";
/// The annotation of a PV that no pod may use without a quota of its capacity.
pub const SIZE_ENFORCED: &str = "local-path.skiff.dev/size-enforced";
/// The PV annotation with the node of its directory.
pub const NODE: &str = "local.path.provisioner/selected-node";
/// The prefix of Node annotations that request the removal of a volume's directory.
const REMOVAL: &str = "remove.local-path.skiff.dev/";
const WANTED: &str = "wanted";
const DONE: &str = "done";

/// The state of the removal of a volume's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// Requested by the provisioner.
    Wanted,
    /// Confirmed by the kubelet.
    Done,
}

impl Removal {
    /// The annotation's value.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Wanted => WANTED,
            Self::Done => DONE,
        }
    }
}

/// The annotation key for the removal of a volume's directory.
pub fn removal_key(volume: &str) -> String {
    format!("{REMOVAL}{volume}")
}

/// The removals that are requested or confirmed on a node.
pub fn removals(node: &Node) -> impl Iterator<Item = (&str, Removal)> {
    let annotations = node.metadata.annotations.iter().flatten();
    annotations.filter_map(|(key, value)| {
        let removal = if value == DONE { Removal::Done } else { Removal::Wanted };
        Some((key.strip_prefix(REMOVAL)?, removal))
    })
}

/// Whether this provisioner created the PV.
pub fn is_local_path(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, PROVISIONED_BY) == Some(PROVISIONER)
}

/// Whether the PV can be backed up, restored and moved. An imported one is static, so its directory is neither created nor removed,
/// but it still names its node.
pub fn has_movable_data(volume: &PersistentVolume) -> bool {
    let is_imported = || {
        annotation(&volume.metadata, PROVISIONED_BY).is_none()
            && annotation(&volume.metadata, NODE).is_some()
            && path(volume).is_some()
    };
    is_local_path(volume) || is_imported()
}

fn has_delete_policy(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()) == Some("Delete")
}

/// The node of a local-path PV that is being reclaimed, whether or not its files are kept.
pub fn reclaiming_node(volume: &PersistentVolume) -> Option<&str> {
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default();
    let is_deleting = volume.metadata.deletion_timestamp.is_some();
    let is_reclaimed =
        (phase == "Released" && has_delete_policy(volume)) || (is_deleting && phase != "Bound");

    if is_local_path(volume) && is_reclaimed { annotation(&volume.metadata, NODE) } else { None }
}

/// Whether the PV itself says that its directory on this node is to be removed.
pub fn awaits_removal_from(volume: &PersistentVolume, node: &str) -> bool {
    has_delete_policy(volume) && reclaiming_node(volume) == Some(node)
}

/// The path of a `local` or `hostPath` PV.
pub fn path(volume: &PersistentVolume) -> Option<&str> {
    let spec = volume.spec.as_ref()?;
    let local = spec.local.as_ref().map(|source| source.path.as_str());
    local.or(spec.host_path.as_ref().map(|source| source.path.as_str()))
}

/// Whether a PVC is that of a pod's generic ephemeral volume.
pub fn is_ephemeral(claim: &ObjectMeta) -> bool {
    claim.owner_references.iter().flatten().any(|owner| {
        let is_named_after_it =
            claim.name.as_ref().is_some_and(|name| name.starts_with(&ephemeral_name(&owner.name, "")));
        owner.api_version == "v1"
            && owner.kind == "Pod"
            && owner.controller == Some(true)
            && is_named_after_it
    })
}

/// A node's base directory.
pub fn directory(node: &Node) -> Option<&str> {
    node.metadata.annotations.as_ref()?.get(DIRECTORY).map(String::as_str)
}

/// The base directory for new volumes in `chosen`, on a node whose own base directory is `own`.
pub fn private_base(chosen: &str, own: &str) -> String {
    if chosen == own || chosen.rsplit('/').next() == Some(PRIVATE_DIRECTORY) {
        chosen.to_owned()
    } else {
        format!("{chosen}/{PRIVATE_DIRECTORY}")
    }
}

/// Whether a class asks for enforced sizes; `None` if its parameter is invalid.
pub fn wants_enforced_size(class: &StorageClass) -> Option<bool> {
    let value = class.parameters.as_ref().and_then(|parameters| parameters.get(ENFORCE_SIZE));
    value.map_or(Some(false), |value| value.parse().ok())
}

/// Whether the PV has the annotation [`SIZE_ENFORCED`].
pub fn is_size_enforced(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, SIZE_ENFORCED) == Some("true")
}

/// Records on a new PV what its class asks of its node, which cannot read classes. An invalid [`ENFORCE_SIZE`] counts as true.
pub fn inherit_class_settings(class: &StorageClass, volume: &mut PersistentVolume) {
    if wants_enforced_size(class) != Some(false) {
        volume
            .metadata
            .annotations
            .get_or_insert_default()
            .insert(SIZE_ENFORCED.to_owned(), "true".to_owned());
    }
}

/// The name of the PV that is provisioned for a PVC.
pub fn volume_name(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.metadata.uid.as_deref().unwrap_or_default())
}

/// The name of a volume's directory. It includes the PVC's name so that users can find it.
pub fn directory_name(volume: &str, namespace: &str, claim: &str) -> String {
    format!("{volume}_{namespace}_{claim}")
}

/// Whether a directory belongs to a volume. API names contain no underscore.
pub fn is_directory_of(directory: &str, volume: &str) -> bool {
    !volume.is_empty() && directory.split_once('_').is_some_and(|(name, _)| name == volume)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn node_annotations_show_directory_and_removals() {
        let node: Node = serde_json::from_value(json!({"metadata": {"annotations": {
            DIRECTORY: "/d", "a/b": "c", removal_key("v1"): "wanted", removal_key("v2"): "done"}}}))
        .expect("a node");
        assert_eq!(directory(&node), Some("/d"));
        let found: Vec<_> = removals(&node).collect();
        assert_eq!(found, [("v1", Removal::Wanted), ("v2", Removal::Done)]);
    }

    #[test]
    fn a_directory_belongs_to_one_volume() {
        let name = directory_name("pvc-1", "default", "data");
        assert!(is_directory_of(&name, "pvc-1"));
        for other in ["pvc-", "pvc-11", "", "pvc-1_default"] {
            assert!(!is_directory_of(&name, other), "{other}");
        }
    }
}
