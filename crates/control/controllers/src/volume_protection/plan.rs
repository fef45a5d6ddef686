//! Decides whether a PVC, PV or VolumeAttributesClass is in use. Pure.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use pod_rules::partial::PartialPod;
use pod_rules::status::node_name;
use pod_rules::volumes;
use small_code::CollectBTree;

/// The PVC finalizer.
pub const CLAIM: &str = "kubernetes.io/pvc-protection";
/// The VolumeAttributesClass finalizer.
pub const CLASS: &str = "kubernetes.io/vac-protection";
/// The PV finalizer.
pub const VOLUME: &str = "kubernetes.io/pv-protection";

/// Whether a scheduled pod uses a PVC. One with the name of an ephemeral volume's PVC may have another owner.
pub fn uses(pod: &PartialPod, claim: &PersistentVolumeClaim) -> bool {
    if pod.metadata.namespace != claim.metadata.namespace || node_name(pod).is_empty() {
        return false;
    }
    // In foreground deletion a pod waits for the PVCs that it owns, so they must not wait for the pod to be gone.
    let needs_own_claim = || !is_shut_down(pod) && volumes::check_ephemeral_owner(pod, claim).is_ok();
    volumes::pvcs_of(pod).iter().any(|used| {
        Some(&used.claim) == claim.metadata.name.as_ref() && (!used.ephemeral || needs_own_claim())
    })
}

/// Whether only finalizers keep a pod: its kubelet is done with it, or it was force-deleted.
pub fn is_shut_down(pod: &PartialPod) -> bool {
    pod.metadata.deletion_timestamp.is_some() && pod.metadata.deletion_grace_period_seconds == Some(0)
}

/// Whether a claim is bound to a volume, as the volume's status has it.
pub fn is_bound(volume: &PersistentVolume) -> bool {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")
}

/// The class whose attributes a volume has.
pub fn attributes_of_volume(volume: &PersistentVolume) -> BTreeSet<String> {
    let class = volume.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.clone());
    class.into_iter().filter(|name| !name.is_empty()).collect_btree()
}

/// The classes whose attributes a claim wants, has, and is about to get.
pub fn attributes_of_claim(claim: &PersistentVolumeClaim) -> BTreeSet<String> {
    let wanted = claim.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.clone());
    let status = claim.status.as_ref();
    let has = status.and_then(|status| status.current_volume_attributes_class_name.clone());
    let target = status.and_then(|status| status.modify_volume_status.as_ref());
    let target = target.and_then(|target| target.target_volume_attributes_class_name.clone());
    [wanted, has, target].into_iter().flatten().filter(|name| !name.is_empty()).collect_btree()
}
