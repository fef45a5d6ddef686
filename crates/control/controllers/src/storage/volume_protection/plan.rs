//! Decides whether a PVC, PV or VolumeAttributesClass is in use. Pure.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pod_rules::partial::PartialPod;
use pod_rules::status::{is_terminal, node_name};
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

/// Whether a pod, scheduled or not, may still need its volumes.
pub fn needs_volumes(pod: &PartialPod) -> bool {
    !is_terminal(pod) && !is_shut_down(pod)
}

/// Whether one of the pod's volumes is this PVC of its namespace.
pub fn refers_to(pod: &PartialPod, claim: &PersistentVolumeClaim) -> bool {
    volumes::pvcs_of(pod).iter().any(|used| {
        Some(&used.claim) == claim.metadata.name.as_ref()
            && (!used.ephemeral || volumes::check_ephemeral_owner(pod, claim).is_ok())
    })
}

/// The PVC with its new `Unused` condition; `None` if the present one is right.
pub fn with_unused_condition(
    claim: &PersistentVolumeClaim,
    is_used: bool,
    now: Timestamp,
) -> Option<PersistentVolumeClaim> {
    const UNUSED: &str = "Unused";
    let (status, reason, message) = if is_used {
        ("False", "PodUsingPVC", "A pod is currently referencing this PVC")
    } else {
        ("True", "NoPodsUsingPVC", "No pods are currently referencing this PVC")
    };
    let mut present = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    if present.any(|condition| condition.type_ == UNUSED && condition.status == status) {
        return None;
    }

    let mut claim = claim.clone();
    let conditions = claim.status.get_or_insert_default().conditions.get_or_insert_default();
    conditions.retain(|condition| condition.type_ != UNUSED);
    conditions.push(PersistentVolumeClaimCondition {
        type_: UNUSED.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: Some(Time(now)),
        last_probe_time: None,
    });
    Some(claim)
}

/// Whether the PV's status says that it is bound.
pub fn is_bound(volume: &PersistentVolume) -> bool {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")
}

/// The class whose attributes a volume has.
pub fn attributes_of_volume(volume: &PersistentVolume) -> BTreeSet<String> {
    let class = volume.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.clone());
    class.into_iter().filter(|name| !name.is_empty()).collect_btree()
}

/// The VolumeAttributesClasses that a PVC requests, has, and is being modified to.
pub fn attributes_of_claim(claim: &PersistentVolumeClaim) -> BTreeSet<String> {
    let wanted = claim.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.clone());
    let status = claim.status.as_ref();
    let has = status.and_then(|status| status.current_volume_attributes_class_name.clone());
    let target = status.and_then(|status| status.modify_volume_status.as_ref());
    let target = target.and_then(|target| target.target_volume_attributes_class_name.clone());
    [wanted, has, target].into_iter().flatten().filter(|name| !name.is_empty()).collect_btree()
}
