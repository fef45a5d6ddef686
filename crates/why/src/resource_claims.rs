//! Why a pod waits for a ResourceClaim or for its devices.

use std::sync::Arc;

use component::{Api, ObjectKey};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice};
use kube::Client;
use pod_rules::resource_claims::{self, ClaimReference};
use scheduler::dra::{DynamicResources, Shortfall};

use crate::ask::{list, list_widest, shared};
use crate::world::said;
use crate::{Cause, World};

/// The objects of Dynamic Resource Allocation. They are only read if a pod with ResourceClaims waits for a node.
#[derive(Clone, Debug, Default)]
pub struct DraView {
    /// ResourceClaims of all namespaces, as far as the user may list them.
    pub claims: Vec<Arc<ResourceClaim>>,
    /// All DeviceClasses.
    pub classes: Vec<Arc<DeviceClass>>,
    /// All ResourceSlices.
    pub slices: Vec<Arc<ResourceSlice>>,
    /// All DeviceTaintRules.
    pub taint_rules: Vec<Arc<DeviceTaintRule>>,
    /// Whether some of these could not be listed.
    pub is_partial: bool,
}

impl DraView {
    pub(crate) async fn read(client: &Client, namespace: Option<&str>, unseen: &mut Vec<String>) -> Self {
        let before = unseen.len();
        let claims = match namespace {
            Some(namespace) => list_widest(client, namespace, unseen).await,
            None => list(Api::all(client.clone()), "resourceclaims", unseen).await,
        };
        Self {
            claims: shared(claims),
            classes: shared(list(Api::all(client.clone()), "deviceclasses", unseen).await),
            slices: shared(list(Api::all(client.clone()), "resourceslices", unseen).await),
            is_partial: unseen.len() > before,
            // Older API servers do not have them.
            taint_rules: shared(list(Api::all(client.clone()), "devicetaintrules", unseen).await),
        }
    }

    pub(crate) fn load(&self, state: &mut DynamicResources) {
        for claim in &self.claims {
            state.set_claim(&ObjectKey::of(&**claim), Some(claim.clone()));
        }
        for class in &self.classes {
            state.set_class(&ObjectKey::of(&**class).name, Some(class.clone()));
        }
        for rule in &self.taint_rules {
            state.set_taint_rule(&ObjectKey::of(&**rule).name, Some(rule.clone()));
        }
        for slice in &self.slices {
            state.set_slice(&ObjectKey::of(&**slice).name, Some(slice.clone()));
        }
    }
}

/// The ResourceClaims of an unscheduled pod that do not exist.
pub(crate) fn missing(world: &World, pod: &Pod) -> Vec<Cause> {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let exists = |name: &str| {
        let mut claims = world.dra.claims.iter().map(|claim| &claim.metadata);
        claims.any(|claim| claim.namespace == pod.metadata.namespace && claim.name.as_deref() == Some(name))
    };
    let causes =
        resource_claims::entries(pod).iter().filter_map(|entry| match ClaimReference::of(pod, entry) {
            ClaimReference::Pending => {
                let template = entry.resource_claim_template_name.as_deref().unwrap_or_default();
                let failure = world.warning(uid, |reason| reason == "FailedResourceClaimCreation");
                let cause =
                    Cause::new(format!("no ResourceClaim has been created from the template {template}"));
                let cause = cause.because(failure.map(|event| Cause::new(said(event))).into_iter().collect());
                Some(cause.fix(format!(
                    "Check that the template exists: kubectl get resourceclaimtemplate {template}"
                )))
            }
            ClaimReference::Named(name) if !world.dra.is_partial && !exists(name) => Some(
                Cause::new(format!("its ResourceClaim {name} does not exist"))
                    .fix("Create it in the pod's namespace."),
            ),
            _ => None,
        });
    causes.collect()
}

/// Why a node cannot provide a pod's devices.
pub(crate) fn shortfall(shortfall: &Shortfall) -> Cause {
    match shortfall {
        Shortfall::Insufficient(detail) => Cause::new(detail.clone())
            .fix("Compare the requests with what drivers publish (kubectl get resourceslices -o yaml), or free devices."),
        Shortfall::Unavailable(claim) => {
            Cause::new(format!("cannot reach the devices that are allocated to ResourceClaim {claim}"))
        }
        Shortfall::Pool(text) => Cause::new(text.clone()).fix("Check the DRA driver that publishes this pool."),
        Shortfall::SearchLimit => Cause::new(shortfall.reason()).fix("Use fewer requests, or narrower selectors."),
        Shortfall::Error(text) => {
            Cause::new(text.clone()).fix("Correct the selector. Guard attributes that a device may lack with has().")
        }
    }
}
