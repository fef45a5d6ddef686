//! The device requests of a pod's unallocated ResourceClaims, with their classes resolved and their selectors compiled.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::ObjectKey;
use k8s_openapi::api::resource::v1::{
    DeviceClaim, DeviceClass, DeviceConstraint, DeviceRequest, DeviceSubRequest, DeviceToleration,
    ExactDeviceRequest, ResourceClaim,
};
use pod_rules::resource_claims::MAX_DEVICES;
use small_code::CollectBTree;

use super::capacity::{self, Amounts};
use super::error::ClaimError;
use super::selector::{Selector, SelectorError};

/// A DeviceClass with its selectors compiled.
#[derive(Debug)]
pub(super) struct Class {
    pub object: Arc<DeviceClass>,
    pub selectors: Result<Vec<Selector>, SelectorError>,
}

impl Class {
    pub fn new(name: &str, object: Arc<DeviceClass>) -> Self {
        let selectors = object.spec.as_ref().and_then(|spec| spec.selectors.as_deref());
        Self { selectors: Selector::compile_all(&format!("class {name}"), selectors), object }
    }
}

/// All DeviceClasses by name.
pub(super) type Classes = BTreeMap<String, Arc<Class>>;

/// An `exactly` request, or one subrequest of `firstAvailable`.
#[derive(Debug)]
pub(super) struct Alternative {
    /// `request` or `request/subrequest`.
    pub name: String,
    pub class: Arc<Class>,
    pub selectors: Result<Vec<Selector>, SelectorError>,
    /// `None` for all matching devices.
    pub count: Option<usize>,
    pub admin_access: bool,
    pub capacity: Amounts,
    pub tolerations: Vec<DeviceToleration>,
}

/// One request: the first of its alternatives that can be satisfied is allocated.
#[derive(Clone, Debug)]
pub(super) struct Request {
    /// Index in [`Requests::claims`].
    pub claim: usize,
    pub name: String,
    pub alternatives: Arc<[Alternative]>,
}

#[derive(Clone, Debug)]
pub(super) struct UnallocatedClaim {
    pub key: ObjectKey,
    pub object: Arc<ResourceClaim>,
}

/// What has to be allocated for a pod.
#[derive(Clone, Debug, Default)]
pub(super) struct Requests {
    pub claims: Vec<UnallocatedClaim>,
    pub requests: Vec<Request>,
}

pub(super) fn device_claim(claim: &ResourceClaim) -> Option<&DeviceClaim> {
    claim.spec.as_ref()?.devices.as_ref()
}

impl Requests {
    /// Adds an unallocated ResourceClaim, or says why it cannot be allocated on any node.
    pub fn add(&mut self, claim: &Arc<ResourceClaim>, classes: &Classes) -> Result<(), ClaimError> {
        let key = ObjectKey::of(&**claim);
        let mut fewest_devices: usize = 0;
        for request in device_claim(claim).iter().flat_map(|devices| devices.requests.iter().flatten()) {
            let mut alternatives = Vec::new();
            for (name, exact) in flatten_request(request) {
                alternatives.push(compile_alternative(&key, name, exact, classes)?);
            }

            let Some(fewest) = alternatives.iter().map(|alternative| alternative.count.unwrap_or(1)).min()
            else {
                return Err(ClaimError::UnknownRequestType { claim: key, request: request.name.clone() });
            };
            fewest_devices = fewest_devices.saturating_add(fewest);
            self.requests.push(Request {
                claim: self.claims.len(),
                name: request.name.clone(),
                alternatives: alternatives.into(),
            });
        }
        if fewest_devices > MAX_DEVICES {
            return Err(ClaimError::TooManyDevices { claim: key, count: fewest_devices });
        }

        self.claims.push(UnallocatedClaim { key: key.clone(), object: claim.clone() });
        let is_unknown =
            |one: &DeviceConstraint| one.match_attribute.is_none() && one.distinct_attribute.is_none();
        match self.constraints(self.claims.len() - 1).iter().position(is_unknown) {
            Some(index) => Err(ClaimError::UnknownConstraint { claim: key, index }),
            None => Ok(()),
        }
    }

    /// The constraints of the claim with this index.
    pub fn constraints(&self, claim: usize) -> &[DeviceConstraint] {
        device_claim(&self.claims[claim].object)
            .and_then(|devices| devices.constraints.as_deref())
            .unwrap_or_default()
    }
}

/// The alternatives of a request in one form, each with its name in allocation results.
fn flatten_request(request: &DeviceRequest) -> Vec<(String, ExactDeviceRequest)> {
    let mut alternatives = Vec::new();
    if let Some(exact) = &request.exactly {
        alternatives.push((request.name.clone(), exact.clone()));
    }

    for subrequest in request.first_available.iter().flatten().cloned() {
        let DeviceSubRequest {
            allocation_mode,
            capacity,
            count,
            derived_attributes,
            device_class_name,
            name,
            selectors,
            tolerations,
        } = subrequest;
        let exact = ExactDeviceRequest {
            admin_access: None,
            allocation_mode,
            capacity,
            count,
            derived_attributes,
            device_class_name,
            selectors,
            tolerations,
        };
        alternatives.push((format!("{}/{name}", request.name), exact));
    }
    alternatives
}

fn compile_alternative(
    claim: &ObjectKey,
    name: String,
    request: ExactDeviceRequest,
    classes: &Classes,
) -> Result<Alternative, ClaimError> {
    let Some(class) = classes.get(&request.device_class_name).cloned() else {
        return Err(ClaimError::ClassNotFound { request: name, class: request.device_class_name });
    };

    let unsupported = |feature: &str| {
        Err(ClaimError::Unsupported {
            claim: claim.clone(),
            request: name.clone(),
            feature: feature.to_owned(),
        })
    };
    let count = match request.allocation_mode.as_deref().unwrap_or("ExactCount") {
        "ExactCount" => Some(usize::try_from(request.count.unwrap_or(1)).unwrap_or(usize::MAX)),
        "All" => None,
        mode => return unsupported(&format!("count mode {mode}")),
    };
    if request.derived_attributes.is_some_and(|derived| !derived.is_empty()) {
        return unsupported("field derivedAttributes");
    }

    let amounts = request.capacity.and_then(|capacity| capacity.requests).unwrap_or_default();
    Ok(Alternative {
        name,
        class,
        selectors: Selector::compile_all(&format!("claim {claim}"), request.selectors.as_deref()),
        count,
        admin_access: request.admin_access == Some(true),
        capacity: amounts.into_iter().map(|(name, amount)| (name, capacity::parse(&amount))).collect_btree(),
        tolerations: request.tolerations.unwrap_or_default(),
    })
}
