//! [`PodView`]: the pod fields that this crate's rules read, so that one implementation of a rule serves both the full [`Pod`]
//! and the control plane's [`PartialPod`].

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    Affinity, ContainerPort, Pod, PodCondition, PodExtendedResourceClaimStatus, PodResourceClaim,
    PodResourceClaimStatus, PodSpec, ResourceRequirements, Toleration,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::partial::PartialPod;

/// When a container runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerRole {
    /// An entry of `spec.containers`.
    Regular,
    /// An init container that runs to completion.
    Init,
    /// An init container with `restartPolicy: Always`: it keeps running beside all containers that start after it.
    Sidecar,
}

/// A regular or init container.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the names are the API's")]
pub struct ContainerView<'a> {
    pub name: &'a str,
    pub role: ContainerRole,
    pub requests: Option<&'a BTreeMap<String, Quantity>>,
    pub ports: &'a [ContainerPort],
}

/// The requests in a container's status.
#[derive(Clone, Copy, Debug)]
pub struct ContainerStatusView<'a> {
    /// The container's name.
    pub name: &'a str,
    /// What the kubelet admitted.
    pub allocated: Option<&'a BTreeMap<String, Quantity>>,
    /// What the runtime applied.
    pub actual: Option<&'a BTreeMap<String, Quantity>>,
}

/// A volume and its PVC, if it has one.
#[derive(Clone, Copy, Debug)]
pub struct VolumeView<'a> {
    /// The volume's name.
    pub name: &'a str,
    /// `persistentVolumeClaim.claimName`.
    pub claim_name: Option<&'a str>,
    /// Whether it is a generic ephemeral volume.
    pub is_ephemeral: bool,
}

/// The containers of a full or partial spec.
macro_rules! containers {
    ($spec:ident) => {{
        let init = $spec.init_containers.iter().flatten().map(|container| {
            let is_sidecar = container.restart_policy.as_deref() == Some("Always");
            (container, if is_sidecar { ContainerRole::Sidecar } else { ContainerRole::Init })
        });
        let regular = $spec.containers.iter().map(|container| (container, ContainerRole::Regular));
        regular.chain(init).map(|(container, role)| ContainerView {
            name: &container.name,
            role,
            requests: requests(container.resources.as_ref()),
            ports: container.ports.as_deref().unwrap_or_default(),
        })
    }};
}

/// As [`PodView::containers`], for a spec without a pod.
pub(crate) fn spec_containers(spec: &PodSpec) -> impl Iterator<Item = ContainerView<'_>> {
    containers!(spec)
}

pub(crate) fn requests(resources: Option<&ResourceRequirements>) -> Option<&BTreeMap<String, Quantity>> {
    resources?.requests.as_ref()
}

/// Whether `owner` is the controller in the object's owner references.
pub(crate) fn is_controlled_by(object: &ObjectMeta, owner: &ObjectMeta) -> bool {
    let mut references = object.owner_references.iter().flatten();
    references
        .any(|reference| reference.controller == Some(true) && Some(&reference.uid) == owner.uid.as_ref())
}

/// Declares the trait and compiles each body for both pod types, so reading a field that `PartialPod` lacks is a compile error.
macro_rules! pod_view {
    ($($(#[$doc:meta])* fn $name:ident($pod:ident) -> $type:ty $body:block)*) => {
        /// Read access to a full or partial pod, or a reference to one.
        pub trait PodView {
            $($(#[$doc])* fn $name(&self) -> $type;)*
        }
        impl PodView for Pod {
            $(#[inline] fn $name(&self) -> $type { let $pod = self; $body })*
        }
        impl PodView for PartialPod {
            $(#[inline] fn $name(&self) -> $type { let $pod = self; $body })*
        }
        impl<P: PodView> PodView for &P {
            $(fn $name(&self) -> $type { P::$name(self) })*
        }
        impl<P: PodView> PodView for Arc<P> {
            $(fn $name(&self) -> $type { P::$name(self) })*
        }
    };
}

pod_view! {
    /// `metadata`.
    fn metadata(pod) -> &ObjectMeta { &pod.metadata }
    /// `spec.affinity`.
    fn affinity(pod) -> Option<&Affinity> { pod.spec.as_ref()?.affinity.as_ref() }
    /// `spec.nodeName`.
    fn node_name(pod) -> Option<&str> { pod.spec.as_ref()?.node_name.as_deref() }
    /// `spec.nodeSelector`.
    fn node_selector(pod) -> Option<&BTreeMap<String, String>> { pod.spec.as_ref()?.node_selector.as_ref() }
    /// `spec.overhead`.
    fn overhead(pod) -> Option<&BTreeMap<String, Quantity>> { pod.spec.as_ref()?.overhead.as_ref() }
    /// `spec.resources`.
    fn resources(pod) -> Option<&ResourceRequirements> { pod.spec.as_ref()?.resources.as_ref() }
    /// `spec.resourceClaims`.
    fn resource_claims(pod) -> Option<&[PodResourceClaim]> { pod.spec.as_ref()?.resource_claims.as_deref() }
    /// `spec.tolerations`.
    fn tolerations(pod) -> Option<&[Toleration]> { pod.spec.as_ref()?.tolerations.as_deref() }
    /// `status.allocatedResources`.
    fn allocated_requests(pod) -> Option<&BTreeMap<String, Quantity>> { pod.status.as_ref()?.allocated_resources.as_ref() }
    /// `status.resources.requests`.
    fn actual_requests(pod) -> Option<&BTreeMap<String, Quantity>> { pod.status.as_ref()?.resources.as_ref()?.requests.as_ref() }
    /// `status.conditions`.
    fn conditions(pod) -> Option<&[PodCondition]> { pod.status.as_ref()?.conditions.as_deref() }
    /// `status.extendedResourceClaimStatus`.
    fn extended_resource_claim(pod) -> Option<&PodExtendedResourceClaimStatus> {
        let claim = pod.status.as_ref()?.extended_resource_claim_status.as_ref()?;
        Some(claim)
    }
    /// `status.phase`.
    fn phase(pod) -> Option<&str> { pod.status.as_ref()?.phase.as_deref() }
    /// `status.resourceClaimStatuses`.
    fn resource_claim_statuses(pod) -> Option<&[PodResourceClaimStatus]> {
        pod.status.as_ref()?.resource_claim_statuses.as_deref()
    }
    /// The regular containers, then the init containers in order.
    fn containers(pod) -> impl Iterator<Item = ContainerView<'_>> {
        pod.spec.iter().flat_map(|spec| containers!(spec))
    }
    /// The statuses of regular and init containers.
    fn container_statuses(pod) -> impl Iterator<Item = ContainerStatusView<'_>> {
        let lists = pod.status.iter().flat_map(|status| [&status.container_statuses, &status.init_container_statuses]);
        lists.flatten().flatten().map(|status| ContainerStatusView {
            name: &status.name,
            allocated: status.allocated_resources.as_ref(),
            actual: requests(status.resources.as_ref()),
        })
    }
    /// The volumes. A partial pod has only those with a PVC or a network disk.
    fn volumes(pod) -> impl Iterator<Item = VolumeView<'_>> {
        pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).map(|volume| VolumeView {
            name: &volume.name,
            claim_name: volume.persistent_volume_claim.as_ref().map(|source| source.claim_name.as_str()),
            is_ephemeral: volume.ephemeral.is_some(),
        })
    }
}
