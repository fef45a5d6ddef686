//! The owner references that a StatefulSet's `persistentVolumeClaimRetentionPolicy` puts on its PVCs. Pure.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use pod_rules::partial::PartialPod;

use super::identity;
use crate::framework::controller_ref;

/// One ordinal of a StatefulSet, as its PVCs see it.
#[derive(Clone, Copy)]
pub(crate) struct Replica<'a> {
    pub set: &'a StatefulSet,
    pub ordinal: i32,
    /// `None` before the pod is created.
    pub pod: Option<&'a PartialPod>,
    /// Whether the ordinal is outside the set's range, so that the pod is being scaled away.
    pub condemned: bool,
}

#[derive(Default, PartialEq)]
struct Policy {
    deletes_with_set: bool,
    deletes_when_scaled: bool,
}

impl Replica<'_> {
    /// The owner references that the PVC should have; `None` if it has them.
    pub(crate) fn desired_owners(&self, pvc: &PersistentVolumeClaim) -> Option<Vec<OwnerReference>> {
        let current = owner_references(pvc);
        // The PVC belongs to an earlier set or pod of the same name, and the garbage collector is about to delete it.
        if current.iter().any(|owner| self.is_stale(owner)) {
            return None;
        }

        let (ours, mut wanted): (Vec<_>, Vec<_>) =
            current.iter().cloned().partition(|owner| self.names_set(owner) || self.names_pod(owner));
        // An object has at most one controller, so the policy gives way (upstream's `hasUnexpectedController`).
        let owner = match self.policy_owner() {
            Some(_) if self.has_foreign_controller(pvc) => None,
            owner => owner,
        };
        if ours == owner.as_slice() {
            return None;
        }

        wanted.extend(owner);
        Some(wanted)
    }

    /// Whether something else controls the PVC, which keeps the policy from being applied to it.
    pub(crate) fn has_foreign_controller(&self, pvc: &PersistentVolumeClaim) -> bool {
        let foreign = |owner: &OwnerReference| !self.names_set(owner) && !self.names_pod(owner);
        controller_ref::controller_of(&pvc.metadata).is_some_and(foreign)
            && self.policy() != Policy::default()
    }

    /// Whether the PVC belongs to an earlier pod that was scaled away, so that the garbage collector is about to delete it.
    pub(crate) fn is_scaled_away(&self, pvc: &PersistentVolumeClaim) -> bool {
        let is_earlier_pod = |owner: &OwnerReference| self.names_pod(owner) && self.is_stale(owner);
        self.policy().deletes_when_scaled && owner_references(pvc).iter().any(is_earlier_pod)
    }

    fn policy_owner(&self) -> Option<OwnerReference> {
        let policy = self.policy();
        if policy.deletes_when_scaled && self.condemned {
            return self.pod.map(controller_ref::owner_reference);
        }
        policy.deletes_with_set.then(|| controller_ref::owner_reference(self.set))
    }

    fn policy(&self) -> Policy {
        let Some(policy) = &self.set.spec.persistent_volume_claim_retention_policy else {
            return Policy::default();
        };
        Policy {
            deletes_with_set: policy.when_deleted.as_deref() == Some("Delete"),
            deletes_when_scaled: policy.when_scaled.as_deref() == Some("Delete"),
        }
    }

    fn names_set(&self, owner: &OwnerReference) -> bool {
        owner.api_version == "apps/v1"
            && owner.kind == "StatefulSet"
            && owner.name == identity::name(self.set)
    }

    fn names_pod(&self, owner: &OwnerReference) -> bool {
        owner.api_version == "v1"
            && owner.kind == "Pod"
            && identity::ordinal(self.set, &owner.name) == Some(self.ordinal)
    }

    fn is_stale(&self, owner: &OwnerReference) -> bool {
        let pod_uid = self.pod.and_then(|pod| pod.metadata.uid.as_ref());
        (self.names_set(owner) && self.set.metadata.uid.as_ref() != Some(&owner.uid))
            || (self.names_pod(owner) && pod_uid != Some(&owner.uid))
    }
}

fn owner_references(pvc: &PersistentVolumeClaim) -> &[OwnerReference] {
    pvc.metadata.owner_references.as_deref().unwrap_or_default()
}
