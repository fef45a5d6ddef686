//! How pods refer to ResourceClaims, for the scheduler, the resource claim controller and the kubelet.

use k8s_openapi::api::core::v1::PodResourceClaim;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceRequestAllocationResult, ResourceClaim, ResourceClaimConsumerReference,
};

use crate::resources::is_extended;
use crate::view::{PodView, is_controlled_by};

/// Keeps an allocated ResourceClaim until its devices are deallocated.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// Marks the ResourceClaim that the scheduler creates for a pod's extended resources (KEP-5004).
pub const EXTENDED_RESOURCE_ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";
/// With the name of any DeviceClass, this is an extended resource for its devices.
pub const CLASS_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";
/// The maximum length of `status.reservedFor`.
pub const MAX_CONSUMERS: usize = 256;
/// The maximum number of devices in the allocation of one ResourceClaim.
pub const MAX_DEVICES: usize = 32;

/// What an entry of `spec.resourceClaims` refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimReference<'a> {
    /// A ResourceClaim that the user named.
    Named(&'a str),
    /// A ResourceClaim that was generated from a template or for extended resources. The pod must own it.
    Generated(&'a str),
    /// A ResourceClaim that has yet to be generated.
    Pending,
    /// The pod's status says that it needs no ResourceClaim for this entry.
    NotNeeded,
}

impl<'a> ClaimReference<'a> {
    /// Resolves an entry of the pod's `spec.resourceClaims`.
    pub fn of(pod: &'a impl PodView, entry: &'a PodResourceClaim) -> Self {
        if let Some(name) = &entry.resource_claim_name {
            return Self::Named(name);
        }

        let mut statuses = pod.resource_claim_statuses().unwrap_or_default().iter();
        match statuses.find(|status| status.name == entry.name) {
            Some(status) => status.resource_claim_name.as_deref().map_or(Self::NotNeeded, Self::Generated),
            None => Self::Pending,
        }
    }

    /// The name of the ResourceClaim, if there is one.
    pub fn name(self) -> Option<&'a str> {
        match self {
            Self::Named(name) | Self::Generated(name) => Some(name),
            Self::Pending | Self::NotNeeded => None,
        }
    }

    /// Checks that the pod may use the ResourceClaim that has this name.
    ///
    /// # Errors
    /// It should have been generated for this pod, and was not.
    pub fn check_owner(self, pod: &impl PodView, claim: &ResourceClaim) -> Result<(), NotOwner> {
        let Self::Generated(name) = self else { return Ok(()) };
        if is_controlled_by(&claim.metadata, pod.metadata()) {
            return Ok(());
        }

        Err(NotOwner {
            namespace: pod.metadata().namespace.clone().unwrap_or_default(),
            claim: name.to_owned(),
            pod: pod.metadata().name.clone().unwrap_or_default(),
        })
    }
}

/// A generated ResourceClaim is not controlled by the pod that refers to it.
#[derive(Debug, thiserror::Error)]
#[error("ResourceClaim {namespace}/{claim} was not created for pod {namespace}/{pod} (pod is not owner)")]
pub struct NotOwner {
    namespace: String,
    claim: String,
    pod: String,
}

/// The pod's `spec.resourceClaims`.
pub fn entries(pod: &impl PodView) -> &[PodResourceClaim] {
    pod.resource_claims().unwrap_or_default()
}

/// What each of those entries refers to, and then the ResourceClaim for the pod's extended resources.
pub fn references(pod: &impl PodView) -> impl Iterator<Item = ClaimReference<'_>> {
    let extended =
        pod.extended_resource_claim().map(|claim| ClaimReference::Generated(&claim.resource_claim_name));
    entries(pod).iter().map(move |entry| ClaimReference::of(pod, entry)).chain(extended)
}

/// Whether a DeviceClass could provide a resource of this name.
pub fn may_be_device(resource: &str) -> bool {
    is_extended(resource) || resource.starts_with(CLASS_RESOURCE_PREFIX)
}

/// Whether the pod gets an extended resource through a ResourceClaim, and so not from a device plugin.
pub fn provides_resource(pod: &impl PodView, resource: &str) -> bool {
    pod.extended_resource_claim()
        .is_some_and(|claim| claim.request_mappings.iter().any(|mapping| mapping.resource_name == resource))
}

/// The names of the pod's ResourceClaims, as far as they are known.
pub fn names(pod: &impl PodView) -> impl Iterator<Item = &str> {
    references(pod).filter_map(ClaimReference::name)
}

/// The claim's `status.allocation`.
pub fn allocation(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

/// The devices of an allocation.
pub fn results(allocation: &AllocationResult) -> &[DeviceRequestAllocationResult] {
    allocation.devices.as_ref().and_then(|devices| devices.results.as_deref()).unwrap_or_default()
}

/// The claim's `status.reservedFor`.
pub fn consumers(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim.status.as_ref().and_then(|status| status.reserved_for.as_deref()).unwrap_or_default()
}

/// Whether the pod is in the claim's `status.reservedFor`.
pub fn is_reserved_for(claim: &ResourceClaim, pod: &impl PodView) -> bool {
    consumers(claim).iter().any(|consumer| Some(&consumer.uid) == pod.metadata().uid.as_ref())
}

/// Adds the pod to the claim's `status.reservedFor`, unless it is there.
pub fn reserve(claim: &mut ResourceClaim, pod: &impl PodView) {
    if !is_reserved_for(claim, pod) {
        let consumers = claim.status.get_or_insert_default().reserved_for.get_or_insert_default();
        consumers.push(ResourceClaimConsumerReference {
            api_group: None,
            resource: "pods".to_owned(),
            name: pod.metadata().name.clone().unwrap_or_default(),
            uid: pod.metadata().uid.clone().unwrap_or_default(),
        });
    }
}

/// Whether the claim has [`FINALIZER`].
pub fn has_finalizer(claim: &ResourceClaim) -> bool {
    claim.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == FINALIZER)
}

/// Whether a request name from a constraint, a configuration or a container covers an allocated request. The name of a request
/// covers all of its subrequests, which are written `request/subrequest`.
pub fn covers_request(name: &str, allocated: &str) -> bool {
    name == allocated || allocated.split_once('/').is_some_and(|(request, _)| request == name)
}
