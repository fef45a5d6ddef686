//! What ResourceClaims cost of extended resources. A quota on `requests.example.com/gpu` limits the devices of the
//! DeviceClass with that `extendedResourceName`, whether pods request the resource or use ResourceClaims.

use std::collections::BTreeMap;

use api_machinery::meta;
use api_machinery::quantity::Quantity;
use api_machinery::value_ext::ValueExt;
use jiff::Timestamp;
use serde_json::Value;

use super::usage::{self, OF_DEVICE_CLASS};
use crate::amounts::{self, Amounts};
use crate::resource_claims::{CLASS_RESOURCE_PREFIX, EXTENDED_RESOURCE_ANNOTATION};

/// The owner reference to the pod for whose extended resources a ResourceClaim says it was created.
pub fn pod_of_claim(claim: &Value) -> Option<&Value> {
    if meta::annotation(claim, EXTENDED_RESOURCE_ANNOTATION) != Some("true") {
        return None;
    }
    meta::controller(claim).filter(|owner| owner["apiVersion"] == "v1" && owner["kind"] == "Pod")
}

/// The other objects that the cost of a namespace's ResourceClaims depends on.
#[derive(Debug, Default)]
pub struct ExtendedResources<'a> {
    resource_by_class: BTreeMap<&'a str, &'a str>,
    pods_by_uid: BTreeMap<&'a str, &'a Value>,
    claim_names_by_pod_uid: BTreeMap<&'a str, Vec<&'a str>>,
}

impl<'a> ExtendedResources<'a> {
    /// Indexes all DeviceClasses, and the pods and ResourceClaims of one namespace.
    pub fn new(
        classes: impl IntoIterator<Item = &'a Value>,
        pods: impl IntoIterator<Item = &'a Value>,
        claims: impl IntoIterator<Item = &'a Value>,
    ) -> Self {
        let mut index = Self::default();
        for class in classes {
            if let Some(resource) = class["spec"]["extendedResourceName"].as_str() {
                index.resource_by_class.insert(meta::name(class), resource);
            }
        }

        for pod in pods {
            index.pods_by_uid.insert(meta::uid(pod), pod);
        }

        for claim in claims {
            if let Some(owner) = pod_of_claim(claim) {
                let names = index.claim_names_by_pod_uid.entry(owner.str_field("uid")).or_default();
                names.push(meta::name(claim));
            }
        }
        index
    }

    /// A ResourceClaim's usage of `requests.<extended resource>`, less what its pod is charged for the same devices.
    pub fn usage(&self, claim: &Value, now: Timestamp) -> Amounts {
        let mut total = Amounts::new();
        for (name, devices) in usage::of_resource_claim(claim) {
            let Some(class) = name.strip_suffix(OF_DEVICE_CLASS) else { continue };
            total.insert(format!("requests.{CLASS_RESOURCE_PREFIX}{class}"), devices);
            if let Some(resource) = self.resource_by_class.get(class) {
                amounts::add(&mut total, &Amounts::from([(format!("requests.{resource}"), devices)]));
            }
        }

        if let Some(pod) = self.verified_pod(claim) {
            let of_pod = usage::of_pod(pod, now);
            for (name, devices) in &mut total {
                *devices = devices.minus(of_pod.get(name).copied().unwrap_or(Quantity::ZERO));
            }
        }
        total.retain(|_, devices| *devices > Quantity::ZERO);
        total
    }

    /// Users can write the annotation and the owner reference too, so a pod pays for one ResourceClaim at most.
    fn verified_pod(&self, claim: &Value) -> Option<&'a Value> {
        let uid = pod_of_claim(claim)?.str_field("uid");
        let pod = *self.pods_by_uid.get(uid)?;
        let name = meta::name(claim);

        let is_its_claim = match pod.str_at("/status/extendedResourceClaimStatus/resourceClaimName") {
            // Upstream's scheduler writes the status after it has created the ResourceClaim.
            "" => self.claim_names_by_pod_uid.get(uid).into_iter().flatten().all(|other| *other == name),
            recorded => recorded == name,
        };
        is_its_claim.then_some(pod)
    }
}
