//! Why a pod waits for a ResourceClaim or for its devices.

use api_client::ObjectKey;
use api_machinery::shell::ShellCommand;
use k8s_openapi::api::core::v1::Pod;
use pod_rules::resource_claims::{self, ClaimReference};
use scheduler::dra::{DynamicResources, Shortfall};

use crate::explanation::Cause;
use crate::explanation::remedy::Effect;
use crate::snapshot::{ClusterSnapshot, DraView, event_text};
use crate::text::Quoted;

impl DraView {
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

/// Whether the pod has ResourceClaims, or requests a resource that a DeviceClass could provide.
pub(crate) fn may_need_devices(pod: &Pod) -> bool {
    !resource_claims::entries(pod).is_empty()
        || pod_rules::resources::requests(pod)
            .extended
            .keys()
            .any(|name| resource_claims::may_be_device(name))
}

/// The ResourceClaims of an unscheduled pod that do not exist.
pub(crate) fn missing(snapshot: &ClusterSnapshot, pod: &Pod) -> Vec<Cause> {
    let exists = |name: &str| {
        let mut claims = snapshot.dra.claims.iter().map(|claim| &claim.metadata);
        claims.any(|claim| claim.namespace == pod.metadata.namespace && claim.name.as_deref() == Some(name))
    };

    let mut causes = Vec::new();
    for entry in resource_claims::entries(pod) {
        match ClaimReference::of(pod, entry) {
            ClaimReference::Pending => {
                let template = entry.resource_claim_template_name.as_deref().unwrap_or_default();
                causes.push(not_created(snapshot, pod, template));
            }
            ClaimReference::Named(name) if !snapshot.dra.is_partial && !exists(name) => {
                let cause = Cause::new(text!("its ResourceClaim {} does not exist", name));
                causes.push(cause.fix("Create it in the pod's namespace."));
            }
            _ => {}
        }
    }
    causes
}

fn not_created(snapshot: &ClusterSnapshot, pod: &Pod, template: &str) -> Cause {
    let mut cause = Cause::new(text!("no ResourceClaim has been created from the template {}", template));
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    if let Some(event) = snapshot.latest_warning(uid, |reason| reason == "FailedResourceClaimCreation") {
        cause.because.push(Cause::new(event_text(event)));
    }

    let get = ShellCommand::new("kubectl get resourceclaimtemplate")
        .operand(template)
        .in_namespace(pod.metadata.namespace.as_deref().unwrap_or_default());
    cause.fix("Check that the template exists.").command(Effect::Inspects, get)
}

pub(crate) fn shortfall(shortfall: &Shortfall) -> Cause {
    match shortfall {
        Shortfall::Insufficient(detail) => Cause::new(Quoted::new(detail))
            .fix("Compare the requests with what drivers publish in ResourceSlices, or free devices."),
        Shortfall::Unavailable(claim) => Cause::new(text!(
            "cannot reach the devices that are allocated to ResourceClaim {}",
            claim.to_string()
        )),
        Shortfall::Pool(text) => {
            Cause::new(Quoted::new(text)).fix("Check the DRA driver that publishes this pool.")
        }
        Shortfall::SearchLimit => {
            Cause::new(Quoted::new(shortfall.reason())).fix("Use fewer requests, or narrower selectors.")
        }
        Shortfall::Error(text) => Cause::new(Quoted::new(text))
            .fix("Correct the selector. Guard attributes that a device may lack with has()."),
    }
}
