//! What the controller will do about one ordinal, for those who are about to delete its pod. Pure.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pod_rules::partial::PartialPod;

use super::retention::Replica;
use super::{identity, plan};

/// One pod of a set, which need not exist.
#[derive(Clone, Copy)]
pub struct Member<'a> {
    set: &'a StatefulSet,
    ordinal: i32,
}

impl<'a> Member<'a> {
    /// `None` if no pod of the set has this name.
    pub fn of_pod(set: &'a StatefulSet, pod: &str) -> Option<Self> {
        Some(Member { set, ordinal: identity::ordinal(set, pod)? })
    }

    /// The one that gets this PVC from a template of the set.
    pub fn of_claim(set: &'a StatefulSet, claim: &str) -> Option<Self> {
        set.spec.volume_claim_templates.iter().flatten().find_map(|template| {
            Member::of_pod(set, claim.strip_prefix(template.metadata.name.as_deref()?)?.strip_prefix('-')?)
        })
    }

    /// The one with the lowest ordinal.
    pub fn first(set: &'a StatefulSet) -> Self {
        Member { set, ordinal: identity::first_ordinal(set) }
    }

    /// Whether it is within the set's replicas.
    pub fn is_wanted(&self) -> bool {
        let index = self.ordinal.saturating_sub(identity::first_ordinal(self.set));
        (0..plan::replicas(self.set)).contains(&index)
    }

    /// Whether a partition keeps it at an earlier template than the set's.
    pub fn keeps_revision(&self) -> bool {
        let strategy = self.set.spec.update_strategy.as_ref();
        let partition =
            strategy.and_then(|strategy| strategy.rolling_update.as_ref()?.partition).unwrap_or(0);
        self.ordinal < identity::first_ordinal(self.set).saturating_add(partition)
    }

    /// Its pod, from the set's template.
    pub fn new_pod(&self) -> Pod {
        let revision = self.set.status.as_ref().and_then(|status| status.update_revision.as_deref());
        identity::new_pod(self.set, &self.set.spec.template, revision.unwrap_or_default(), self.ordinal)
    }

    /// The first pod that is not ready, and must be before this one is created.
    pub fn awaited_pod(&self, is_ready: &dyn Fn(&str) -> bool) -> Option<String> {
        if plan::is_parallel(self.set) {
            return None;
        }
        let earlier = identity::first_ordinal(self.set)..self.ordinal;
        earlier.map(|ordinal| identity::pod_name(self.set, ordinal)).find(|name| !is_ready(name))
    }

    /// The metadata of a PVC of its pod, once the set's retention policy has been applied to it.
    pub fn claim_metadata(&self, claim: &PersistentVolumeClaim, pod: &PartialPod) -> ObjectMeta {
        let mut metadata = claim.metadata.clone();
        let is_own = Member::of_claim(self.set, metadata.name.as_deref().unwrap_or_default())
            .is_some_and(|member| member.ordinal == self.ordinal);

        let replica =
            Replica { set: self.set, ordinal: self.ordinal, pod: Some(pod), condemned: !self.is_wanted() };
        if is_own && let Some(owners) = replica.desired_owners(claim) {
            metadata.owner_references = Some(owners);
        }
        metadata
    }
}
