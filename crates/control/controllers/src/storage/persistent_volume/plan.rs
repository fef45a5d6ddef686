//! Plans the next step for a PVC or PV. Pure, and one write at a time, so the API always shows what remains after a
//! crash.
//!
//! The PV's side of a binding is written first: of two PVCs that choose the same PV, the later one gets a conflict. A
//! PVC is bound once its own side is written.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::events::EventType;
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimStatus, PersistentVolumeStatus,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pod_rules::volumes::{self, annotation};

const DEFAULT_CLASS: [&str; 2] =
    ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];
/// The beta provisioner annotation, which some provisioners still require.
const OLD_PROVISIONER: &str = "volume.beta.kubernetes.io/storage-provisioner";
/// The beta annotation for a PVC's StorageClass.
const OLD_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
/// PV annotation: the CSI driver that has taken it over from an in-tree plugin.
const MIGRATED_TO: &str = "pv.kubernetes.io/migrated-to";
/// PV annotation: its size before an expansion that the file system has not followed yet.
const PRE_RESIZE_CAPACITY: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";
/// The prefix of in-tree provisioners, which no external provisioner serves.
const IN_TREE_PREFIX: &str = "kubernetes.io/";

/// A whole-object write with a resourceVersion precondition.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Write {
    Claim(Box<PersistentVolumeClaim>),
    ClaimStatus(Box<PersistentVolumeClaim>),
    Volume(Box<PersistentVolume>),
    VolumeStatus(Box<PersistentVolume>),
}

/// An event about the reconciled PVC or PV.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Event {
    pub kind: EventType,
    pub reason: &'static str,
    pub message: String,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Step {
    pub write: Option<Write>,
    pub event: Option<Event>,
    /// For a PV's step: an event about its PVC.
    pub claim_event: Option<Event>,
}

impl Step {
    fn write(write: Write) -> Self {
        Self { write: Some(write), ..Self::default() }
    }

    fn report(kind: EventType, reason: &'static str, message: impl Into<String>) -> Self {
        Self { event: Some(Event { kind, reason, message: message.into() }), ..Self::default() }
    }
}

/// The objects that a PVC's next step depends on.
#[derive(Clone, Copy, Default)]
pub(super) struct ClaimContext<'a> {
    /// The PV that the PVC names.
    pub named: Option<&'a PersistentVolume>,
    /// The PVs of its class, and those pre-bound to it.
    pub candidates: &'a [Arc<PersistentVolume>],
    pub class: Option<&'a StorageClass>,
    pub default_class: Option<&'a str>,
    /// Pods that use it and have no node yet.
    pub waiting: &'a [String],
}

/// The newest default StorageClass.
pub(super) fn default_class(classes: &[Arc<StorageClass>]) -> Option<&str> {
    let defaults = classes
        .iter()
        .filter(|class| DEFAULT_CLASS.iter().any(|key| annotation(&class.metadata, key) == Some("true")));
    // Of several of the same age, the first by name wins, as in upstream's `GetDefaultClass`.
    let newest = defaults
        .min_by_key(|class| Reverse(class.metadata.creation_timestamp.as_ref().map(|time| time.0)))?;
    newest.metadata.name.as_deref()
}

/// The next step for a PVC.
pub(super) fn claim_step(claim: &PersistentVolumeClaim, related: &ClaimContext<'_>) -> Step {
    if annotation(&claim.metadata, volumes::BIND_COMPLETED).is_some() {
        return bound_claim_step(claim, related.named);
    }

    let mut step = match volumes::volume_name(claim) {
        Some(name) => prebound_claim_step(claim, name, related.named),
        None => unbound_claim_step(claim, related),
    };

    // Removing the annotation is how users make a lost PVC wait for a PV again.
    if step.write.is_none() && phase_of_claim(claim) != "Pending" {
        step.write = Some(without_volume(claim, "Pending"));
    }
    step
}

/// A PVC that was bound stays with its PV, or has lost it (upstream's `syncBoundClaim`).
fn bound_claim_step(claim: &PersistentVolumeClaim, volume: Option<&PersistentVolume>) -> Step {
    if volumes::volume_name(claim).is_none() {
        let message = "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!";
        return mark_lost(claim, "ClaimLost", message);
    }
    let Some(volume) = volume else {
        let message = "Bound claim has lost its PersistentVolume. Data on the volume is lost!";
        return mark_lost(claim, "ClaimLost", message);
    };

    // A completed binding is by UID: a `claimRef` without one reserves the PV for a future PVC of that name.
    if is_unclaimed(volume) || claim_uid(volume) == claim.metadata.uid.as_deref() {
        return bind(claim, volume);
    }
    let message = "Two claims are bound to the same volume, this one is bound incorrectly";
    mark_lost(claim, "ClaimMisbound", message)
}

fn mark_lost(claim: &PersistentVolumeClaim, reason: &'static str, message: &str) -> Step {
    if phase_of_claim(claim) == "Lost" {
        return Step::default();
    }
    Step { write: Some(without_volume(claim, "Lost")), ..Step::report(EventType::Warning, reason, message) }
}

/// Sets a phase in which the PVC has no PV, and clears what its status had from one.
fn without_volume(claim: &PersistentVolumeClaim, phase: &str) -> Write {
    let status = PersistentVolumeClaimStatus {
        phase: Some(phase.to_owned()),
        access_modes: None,
        capacity: None,
        current_volume_attributes_class_name: None,
        ..claim.status.clone().unwrap_or_default()
    };
    Write::ClaimStatus(Box::new(PersistentVolumeClaim { status: Some(status), ..claim.clone() }))
}

/// The next step for a PVC whose user chose the PV.
fn prebound_claim_step(claim: &PersistentVolumeClaim, name: &str, volume: Option<&PersistentVolume>) -> Step {
    // The volume may still be created.
    let Some(volume) = volume else { return Step::default() };
    if volumes::is_prebound_to(volume, claim) {
        return bind(claim, volume);
    }
    if !is_unclaimed(volume) {
        let message = format!("volume {name:?} already bound to a different claim.");
        return Step::report(EventType::Warning, "FailedBinding", message);
    }

    let mismatch = match volume.metadata.deletion_timestamp {
        Some(_) => Some(format!("the volume is marked for deletion {name:?}")),
        None => volumes::mismatch(claim, volume).map(str::to_owned),
    };
    match mismatch {
        Some(message) => {
            let message = format!("Cannot bind to requested volume {name:?}: {message}");
            Step::report(EventType::Warning, "VolumeMismatch", message)
        }
        None => bind(claim, volume),
    }
}

/// The PV with the fewest access modes that fits, and of those the smallest. This keeps shared PVs for the PVCs
/// that need them.
fn best_volume<'a>(
    claim: &PersistentVolumeClaim,
    candidates: &'a [Arc<PersistentVolume>],
    waits_for_consumer: bool,
) -> Option<&'a Arc<PersistentVolume>> {
    let mut by_mode_count: BTreeMap<usize, Vec<&Arc<PersistentVolume>>> = BTreeMap::new();
    for volume in candidates.iter().filter(|volume| volumes::has_access_modes(claim, volume)) {
        let modes = volume.spec.as_ref().and_then(|spec| spec.access_modes.as_ref());
        by_mode_count.entry(modes.map_or(0, Vec::len)).or_default().push(volume);
    }

    by_mode_count.into_values().find_map(|group| volumes::best_match(claim, group, None, waits_for_consumer))
}

fn unbound_claim_step(claim: &PersistentVolumeClaim, related: &ClaimContext<'_>) -> Step {
    let waits = related.class.is_some_and(volumes::waits_for_consumer);
    if let Some(volume) = best_volume(claim, related.candidates, waits) {
        return bind(claim, volume);
    }

    // An empty name, in the field or the annotation, opts out of the default.
    let has_class = claim.spec.as_ref().is_some_and(|spec| spec.storage_class_name.is_some())
        || annotation(&claim.metadata, OLD_CLASS).is_some();
    if !has_class && let Some(default) = related.default_class {
        let mut changed = claim.clone();
        changed.spec.get_or_insert_default().storage_class_name = Some(default.to_owned());
        return Step::write(Write::Claim(Box::new(changed)));
    }

    if waits && annotation(&claim.metadata, volumes::SELECTED_NODE).is_none() {
        return report_waiting(related.waiting);
    }

    let class = volumes::class_of_claim(claim);
    if class.is_empty() {
        let message = "no persistent volumes available for this claim and no storage class is set";
        return Step::report(EventType::Normal, "FailedBinding", message);
    }
    provision(claim, class, related.class)
}

/// Says why a `WaitForFirstConsumer` PVC is not bound yet (upstream's `emitEventForUnboundDelayBindingClaim`).
fn report_waiting(unscheduled_pods: &[String]) -> Step {
    let message = match unscheduled_pods {
        [] => {
            let message = "waiting for first consumer to be created before binding";
            return Step::report(EventType::Normal, "WaitForFirstConsumer", message);
        }
        [pod] => format!("waiting for pod {pod} to be scheduled"),
        pods => format!("waiting for pods {} to be scheduled", pods.join(",")),
    };
    Step::report(EventType::Normal, "WaitForPodScheduled", message)
}

/// Annotates the PVC with its provisioner.
fn provision(claim: &PersistentVolumeClaim, name: &str, class: Option<&StorageClass>) -> Step {
    let failed = |message: String| Step::report(EventType::Warning, "ProvisioningFailed", message);
    let Some(class) = class else { return failed(format!("storageclass.storage.k8s.io {name:?} not found")) };
    let provisioner = class.provisioner.as_str();
    if provisioner.starts_with(IN_TREE_PREFIX) {
        return failed(format!("no volume plugin matched name: {provisioner}"));
    }

    let message = format!(
        "Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually by the system \
         administrator. If volume creation is delayed, please verify that the provisioner is running and correctly registered."
    );
    let reported = Step::report(EventType::Normal, "ExternalProvisioning", message);

    let keys = [OLD_PROVISIONER, volumes::PROVISIONER];
    if keys.iter().all(|key| annotation(&claim.metadata, key) == Some(provisioner)) {
        return reported;
    }
    let mut changed = claim.clone();
    for key in keys.iter() {
        annotate(&mut changed.metadata, key, provisioner);
    }
    Step { write: Some(Write::Claim(Box::new(changed))), ..reported }
}

/// Binds both sides, the volume's first.
fn bind(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Step {
    if claim_uid(volume).is_none() {
        return Step::write(Write::Volume(Box::new(volumes::prebind(volume, claim))));
    }
    if phase_of_volume(volume) != "Bound" {
        return Step::write(phase_update(volume, "Bound", None));
    }

    let name = volume.metadata.name.as_deref().unwrap_or_default();
    if !volumes::is_bound(claim) {
        let mut changed = claim.clone();
        if volumes::volume_name(claim).is_none() {
            changed.spec.get_or_insert_default().volume_name = Some(name.to_owned());
            annotate(&mut changed.metadata, volumes::BOUND_BY_CONTROLLER, "yes");
        }
        annotate(&mut changed.metadata, volumes::BIND_COMPLETED, "yes");
        return Step::write(Write::Claim(Box::new(changed)));
    }

    let status = bound_status(claim, volume);
    if claim.status.as_ref() == Some(&status) {
        return Step::default();
    }
    let changed = PersistentVolumeClaim { status: Some(status), ..claim.clone() };
    Step::write(Write::ClaimStatus(Box::new(changed)))
}

/// The status of a bound PVC. Its access modes follow the PV. Its capacity and attributes class are only set at first:
/// afterwards they belong to the resizer.
fn bound_status(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> PersistentVolumeClaimStatus {
    let spec = volume.spec.clone().unwrap_or_default();
    let mut status = claim.status.clone().unwrap_or_default();
    status.access_modes = spec.access_modes;

    if phase_of_claim(claim) != "Bound" {
        status.capacity = spec.capacity;
        // The former size makes the kubelet finish the expansion.
        let former_size = annotation(&volume.metadata, PRE_RESIZE_CAPACITY);
        if let Some(size) = former_size.filter(|size| Quantity::parse(size).is_ok()) {
            status.capacity = Some([("storage".to_owned(), resource::Quantity(size.to_owned()))].into());
        }
    }
    if !matches!(phase_of_claim(claim), "Bound" | "Lost") {
        status.current_volume_attributes_class_name = spec.volume_attributes_class_name;
    }

    status.phase = Some("Bound".to_owned());
    status
}

/// The next step for a PV. `claim` is the PVC in its `claimRef`, if that still exists with the same UID.
pub(super) fn volume_step(volume: &PersistentVolume, claim: Option<&PersistentVolumeClaim>) -> Step {
    if claim_uid(volume).is_none() {
        return set_phase(volume, "Available");
    }
    let Some(claim) = claim else { return released_volume_step(volume) };

    match volumes::volume_name(claim) {
        None if !volumes::has_volume_mode(claim, volume) => volume_mode_mismatch(claim, volume),
        // The PVC's own reconcile completes the binding.
        None => Step::default(),
        Some(name) if Some(name) == volume.metadata.name.as_deref() => set_phase(volume, "Bound"),
        // The PVC was bound to another PV, so one that was provisioned for it is not needed (upstream's `syncVolume`).
        Some(_)
            if annotation(&volume.metadata, volumes::PROVISIONED_BY).is_some()
                && reclaim_policy(volume) == "Delete" =>
        {
            released_volume_step(volume)
        }
        Some(_) => Step::write(Write::Volume(Box::new(unbound_volume(volume)))),
    }
}

fn volume_mode_mismatch(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Step {
    let claim_name = claim.metadata.name.as_deref().unwrap_or_default();
    let volume_name = volume.metadata.name.as_deref().unwrap_or_default();
    let event = |subject: String| {
        let message = format!("Cannot bind {subject} due to incompatible volumeMode.");
        Some(Event { kind: EventType::Warning, reason: "VolumeMismatch", message })
    };

    Step {
        write: None,
        event: event(format!("PersistentVolume to requested PersistentVolumeClaim {claim_name:?}")),
        claim_event: event(format!("PersistentVolume {volume_name:?} to requested PersistentVolumeClaim")),
    }
}

/// The PV without its binding. One that a user pre-bound keeps the PVC's name.
fn unbound_volume(volume: &PersistentVolume) -> PersistentVolume {
    let mut changed = volume.clone();
    let by_controller = annotation(&volume.metadata, volumes::BOUND_BY_CONTROLLER).is_some();
    if let Some(annotations) = &mut changed.metadata.annotations {
        annotations.remove(volumes::BOUND_BY_CONTROLLER);
    }

    let spec = changed.spec.get_or_insert_default();
    if by_controller {
        spec.claim_ref = None;
    } else if let Some(claim_ref) = &mut spec.claim_ref {
        claim_ref.uid = None;
    }
    changed
}

/// The PVC was deleted: the PV is retained, or deleted by its provisioner.
fn released_volume_step(volume: &PersistentVolume) -> Step {
    let phase = phase_of_volume(volume);
    if phase != "Released" && phase != "Failed" {
        return Step::write(phase_update(volume, "Released", None));
    }

    let is_annotated = |key| annotation(&volume.metadata, key).is_some_and(|value| !value.is_empty());
    if phase == "Failed" || is_annotated(MIGRATED_TO) {
        return Step::default();
    }

    // A CSI driver's provisioner also deletes volumes that were created by hand, but only while they are Released.
    let has_deleter =
        is_annotated(volumes::PROVISIONED_BY) || volume.spec.as_ref().is_some_and(|spec| spec.csi.is_some());

    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let (reason, message) = match reclaim_policy(volume) {
        "Delete" if !has_deleter => {
            let what = "no deletable volume plugin matched";
            ("VolumeFailedDelete", format!("error getting deleter volume plugin for volume {name:?}: {what}"))
        }
        "Recycle" => ("VolumeFailedRecycle", "No recycler plugin found for the volume!".to_owned()),
        _ => return Step::default(),
    };

    Step {
        write: Some(phase_update(volume, "Failed", Some(message.clone()))),
        ..Step::report(EventType::Warning, reason, message)
    }
}

fn set_phase(volume: &PersistentVolume, phase: &str) -> Step {
    if phase_of_volume(volume) == phase {
        Step::default()
    } else {
        Step::write(phase_update(volume, phase, None))
    }
}

fn phase_update(volume: &PersistentVolume, phase: &str, message: Option<String>) -> Write {
    let status = PersistentVolumeStatus { phase: Some(phase.to_owned()), message, ..Default::default() };
    Write::VolumeStatus(Box::new(PersistentVolume { status: Some(status), ..volume.clone() }))
}

/// The UID in a PV's `claimRef`. A PV that is only reserved by name has none.
pub(super) fn claim_uid(volume: &PersistentVolume) -> Option<&str> {
    volume.spec.as_ref()?.claim_ref.as_ref()?.uid.as_deref().filter(|uid| !uid.is_empty())
}

fn is_unclaimed(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().is_none_or(|spec| spec.claim_ref.is_none())
}

fn reclaim_policy(volume: &PersistentVolume) -> &str {
    let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    policy.unwrap_or("Retain")
}

fn phase_of_claim(claim: &PersistentVolumeClaim) -> &str {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

fn phase_of_volume(volume: &PersistentVolume) -> &str {
    volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

fn annotate(meta: &mut ObjectMeta, key: &str, value: &str) {
    meta.annotations.get_or_insert_default().insert(key.to_owned(), value.to_owned());
}
