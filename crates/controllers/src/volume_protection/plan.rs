//! Decides whether a PVC, PV or VolumeAttributesClass is in use. Pure.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use pod_rules::partial::PartialPod;
use pod_rules::status::node_name;
use pod_rules::volumes;

/// The PVC finalizer.
pub const CLAIM: &str = "kubernetes.io/pvc-protection";
/// The VolumeAttributesClass finalizer.
pub const CLASS: &str = "kubernetes.io/vac-protection";
/// The PV finalizer.
pub const VOLUME: &str = "kubernetes.io/pv-protection";

/// Whether a scheduled pod uses a PVC. One with the name of an ephemeral volume's PVC may have another owner.
pub fn uses(pod: &PartialPod, claim: &PersistentVolumeClaim) -> bool {
    let (meta, name) = (&pod.metadata, claim.metadata.name.as_ref());
    let has_node = meta.namespace == claim.metadata.namespace && !node_name(pod).is_empty();
    let is_it = |used: volumes::PvcUse| {
        Some(&used.claim) == name && (!used.ephemeral || volumes::made_for(pod, claim).is_ok())
    };
    has_node && volumes::uses(pod).into_iter().any(is_it)
}

/// Whether a claim is bound to a volume, as the volume's status has it.
pub fn is_bound(volume: &PersistentVolume) -> bool {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")
}

/// The class whose attributes a volume has.
pub fn attributes_of_volume(volume: &PersistentVolume) -> BTreeSet<String> {
    let class = volume.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.clone());
    class.into_iter().filter(|name| !name.is_empty()).collect()
}

/// The classes whose attributes a claim wants, has, and is about to get.
pub fn attributes_of_claim(claim: &PersistentVolumeClaim) -> BTreeSet<String> {
    let wanted = claim.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.clone());
    let status = claim.status.as_ref();
    let has = status.and_then(|status| status.current_volume_attributes_class_name.clone());
    let target = status.and_then(|status| status.modify_volume_status.as_ref());
    let target = target.and_then(|target| target.target_volume_attributes_class_name.clone());
    [wanted, has, target].into_iter().flatten().filter(|name| !name.is_empty()).collect()
}
