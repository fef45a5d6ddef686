//! Extended resources that a DeviceClass provides (KEP-5004). On a node that does not advertise such a resource, the
//! scheduler creates a ResourceClaim for the pod's requests. So the claim depends on the node, and is only good for the
//! attempt that created it.

use std::cmp::Reverse;
use std::sync::Arc;

use api_client::ObjectKey;
use k8s_openapi::api::core::v1::{ContainerExtendedResourceRequest, PodExtendedResourceClaimStatus};
use k8s_openapi::api::resource::v1::{
    DeviceClaim, DeviceRequest, ExactDeviceRequest, ResourceClaim, ResourceClaimSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use pod_rules::partial::PartialPod;
use pod_rules::resource_claims::{CLASS_RESOURCE_PREFIX, ClaimReference, EXTENDED_RESOURCE_ANNOTATION};
use pod_rules::resources::Resources;
use pod_rules::view::{ContainerRole, ContainerView, PodView};
use small_code::StableSort;

use super::requests::{Class, Classes};

/// The API server keeps this much of the `generateName` with which upstream's scheduler creates the claim.
const MAX_PREFIX_LEN: usize = 58;
/// How much of the pod's UID is in the name of its claim.
const SUFFIX_LEN: usize = 12;

/// An extended resource and the name of the DeviceClass that provides it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ClassResource {
    pub resource: String,
    pub class: String,
}

/// The name and the class that provides a resource. Of several, the newest does, and then the first by name.
pub(super) fn find_class<'a>(classes: &'a Classes, resource: &str) -> Option<(&'a String, &'a Arc<Class>)> {
    if let Some(name) = resource.strip_prefix(CLASS_RESOURCE_PREFIX) {
        return classes.get_key_value(name);
    }

    let providers = classes.iter().filter(|(_, class)| {
        class.object.spec.as_ref().and_then(|spec| spec.extended_resource_name.as_deref()) == Some(resource)
    });
    providers.min_by_key(|(_, class)| {
        Reverse(class.object.metadata.creation_timestamp.as_ref().map(|time| time.0))
    })
}

/// What the key of a pod's claim starts with, whichever scheduler created it.
pub(super) fn key_prefix(pod: &PartialPod) -> ObjectKey {
    let mut key = ObjectKey::of(pod);
    key.name = key.name.chars().chain("-extended-resources-".chars()).take(MAX_PREFIX_LEN).collect();
    key
}

/// The key of a pod's claim. It is the same in every attempt, so a lost response cannot lead to a second claim.
pub(super) fn claim_key(pod: &PartialPod) -> ObjectKey {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let mut key = key_prefix(pod);
    key.name.extend(uid.chars().filter(char::is_ascii_alphanumeric).take(SUFFIX_LEN));
    key
}

/// Whether a scheduler created this claim for the pod's extended resources.
pub(super) fn is_created_for(claim: &ResourceClaim, pod: &PartialPod) -> bool {
    let annotation =
        claim.metadata.annotations.as_ref().and_then(|all| all.get(EXTENDED_RESOURCE_ANNOTATION));
    let name = claim.metadata.name.as_deref().unwrap_or_default();
    annotation.is_some_and(|value| value == "true")
        && ClaimReference::Generated(name).check_owner(pod, claim).is_ok()
}

/// A ResourceClaim that does not exist yet, and the pod status that tells the kubelet which container gets what.
#[derive(Debug)]
pub(super) struct ExtendedClaim {
    pub claim: Arc<ResourceClaim>,
    pub status: PodExtendedResourceClaimStatus,
}

impl ExtendedClaim {
    /// `None` if no container requests any of these resources.
    pub fn build(pod: &PartialPod, resources: &[ClassResource]) -> Option<ExtendedClaim> {
        let mut containers: Vec<ContainerView<'_>> = pod.containers().collect();
        containers.stable_sort_by_key(|container| container.role == ContainerRole::Regular);

        let mut builder = RequestBuilder::default();
        for resource in resources {
            builder.add_resource(&containers, resource);
        }
        let RequestBuilder { mut requests, mappings } = builder;
        if requests.is_empty() {
            return None;
        }
        requests.stable_sort_by_key(|request| request.name.clone());

        let name = claim_key(pod).name;
        let devices = DeviceClaim { requests: Some(requests), ..DeviceClaim::default() };
        let claim = ResourceClaim {
            metadata: claim_metadata(pod, &name),
            spec: Some(ResourceClaimSpec { devices: Some(devices) }),
            status: None,
        };
        let status = PodExtendedResourceClaimStatus { request_mappings: mappings, resource_claim_name: name };
        Some(ExtendedClaim { claim: Arc::new(claim), status })
    }
}

fn claim_metadata(pod: &PartialPod, name: &str) -> ObjectMeta {
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        name: pod.metadata.name.clone().unwrap_or_default(),
        uid: pod.metadata.uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: None,
    };
    ObjectMeta {
        name: Some(name.to_owned()),
        namespace: pod.metadata.namespace.clone(),
        annotations: Some([(EXTENDED_RESOURCE_ANNOTATION.to_owned(), "true".to_owned())].into()),
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    }
}

/// One container's request for one resource.
struct Demand<'a> {
    container: &'a str,
    /// Whether it is an init container that ends before the next one starts.
    is_short_lived: bool,
    request_name: String,
    count: i64,
}

/// The demands for a resource, in the order in which the containers start.
fn list_demands<'a>(containers: &[ContainerView<'a>], resource: &str) -> Vec<Demand<'a>> {
    let mut demands = Vec::new();
    for (position, container) in containers.iter().enumerate() {
        let count = Resources::of(container.requests).extended.get(resource).copied().unwrap_or(0);
        let index = container.requests.and_then(|requests| requests.keys().position(|name| name == resource));
        if let Some(index) = index
            && count > 0
        {
            demands.push(Demand {
                container: container.name,
                is_short_lived: container.role == ContainerRole::Init,
                request_name: format!("container-{position}-request-{index}"),
                count,
            });
        }
    }
    demands
}

#[derive(Default)]
struct RequestBuilder {
    requests: Vec<DeviceRequest>,
    mappings: Vec<ContainerExtendedResourceRequest>,
}

impl RequestBuilder {
    /// As with device plugins, init containers borrow the devices of the containers that start after them. Those that
    /// need more share one further request.
    fn add_resource(&mut self, containers: &[ContainerView<'_>], resource: &ClassResource) {
        let demands = list_demands(containers, &resource.resource);
        for demand in demands.iter().filter(|demand| !demand.is_short_lived) {
            self.add_request(&demand.request_name, resource, demand.count);
            self.add_mapping(demand.container, resource, &demand.request_name);
        }

        let mut unsatisfied = Vec::new();
        for (position, demand) in demands.iter().enumerate().filter(|(_, demand)| demand.is_short_lived) {
            let mut missing = demand.count;
            let mut lenders = demands[position..].iter().filter(|later| !later.is_short_lived);
            while missing > 0
                && let Some(lender) = lenders.next()
            {
                self.add_mapping(demand.container, resource, &lender.request_name);
                missing -= lender.count;
            }
            if missing > 0 {
                unsatisfied.push((demand, missing));
            }
        }

        if let Some((largest, missing)) = unsatisfied.iter().min_by_key(|(_, missing)| Reverse(*missing)) {
            self.add_request(&largest.request_name, resource, *missing);
            for (demand, _) in &unsatisfied {
                self.add_mapping(demand.container, resource, &largest.request_name);
            }
        }
    }

    fn add_request(&mut self, name: &str, resource: &ClassResource, count: i64) {
        let exactly = ExactDeviceRequest {
            device_class_name: resource.class.clone(),
            allocation_mode: Some("ExactCount".to_owned()),
            count: Some(count),
            ..ExactDeviceRequest::default()
        };
        self.requests.push(DeviceRequest {
            name: name.to_owned(),
            exactly: Some(exactly),
            first_available: None,
        });
    }

    fn add_mapping(&mut self, container: &str, resource: &ClassResource, request: &str) {
        self.mappings.push(ContainerExtendedResourceRequest {
            container_name: container.to_owned(),
            resource_name: resource.resource.clone(),
            request_name: request.to_owned(),
        });
    }
}
