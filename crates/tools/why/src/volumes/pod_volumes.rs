//! Why a PVC keeps its pods waiting, down to its StorageClass and PersistentVolumes.

use api_client::api::to_json_value;
use api_machinery::shell::ShellCommand;
use k8s_openapi::api::core::v1::{Event, PersistentVolume, PersistentVolumeClaim, Pod};
use pod_rules::{status, volumes};
use scheduler::volumes::Conflict;
use serde_json::json;

use crate::explanation::advice::{Name, advice};
use crate::explanation::culprit::ObjectName;
use crate::explanation::remedy::Effect;
use crate::explanation::{Cause, Diagnosis, Reference, merge_causes};
use crate::general::log_lines::mentions;
use crate::general::sources::PVC;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS, event_text, pvc_named, uses_pvc};
use crate::text::Text;
use crate::volumes::{local_volumes, missing_data};

pub const NOT_BOUND: &str = "is not bound";

fn volume_named<'a>(snapshot: &'a ClusterSnapshot, name: &str) -> Option<&'a PersistentVolume> {
    snapshot
        .volumes
        .iter()
        .find(|volume| volume.metadata.name.as_deref() == Some(name))
        .map(|volume| &**volume)
}

/// The PVCs of a pod that keep it from running on any node.
pub fn blocking_pvcs(snapshot: &ClusterSnapshot, pod: &Pod) -> Vec<Cause> {
    let pvcs = volumes::pvcs_of(pod);
    pvcs.iter().take(MAX_PARTS).filter_map(|used| blocking_pvc(snapshot, pod, used)).collect()
}

/// The PVCs of a pod whose data is missing on their node. The pod may have run before, so its phase does not matter.
pub fn pvcs_without_data(snapshot: &ClusterSnapshot, pod: &Pod) -> Vec<Cause> {
    let mut causes = Vec::new();
    for used in volumes::pvcs_of(pod).iter().take(MAX_PARTS) {
        let Some(claim) = pvc_named(snapshot, &used.claim) else { continue };
        let loss = missing_data::causes(snapshot, claim);
        if !loss.is_empty() {
            let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
            let cause = Cause::step(missing_data::STATE, loss).blame(ObjectName::pvc(namespace, &used.claim));
            causes.push(cause.about(text!("PersistentVolumeClaim {}", used.claim)));
        }
    }
    causes
}

fn blocking_pvc(snapshot: &ClusterSnapshot, pod: &Pod, used: &volumes::PvcUse) -> Option<Cause> {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let culprit = || ObjectName::pvc(namespace, &used.claim);

    if let Some(hold) = pvc_named(snapshot, &used.claim).and_then(local_volumes::hold) {
        return Some(hold.about(text!("PersistentVolumeClaim {}", used.claim)));
    }

    let cause = match pvc_named(snapshot, &used.claim) {
        None if !snapshot.has_listed("persistentvolumeclaims") => return None,
        None if used.ephemeral => {
            let failure = snapshot.latest_warning(uid, |reason| reason == "FailedBinding");
            let cause = Cause::new("has not been created for the ephemeral volume yet");
            match failure {
                Some(event) => cause.because(vec![Cause::new(event_text(event))]),
                None => cause.note(),
            }
        }
        None => {
            let intended = PVC.find_intended(snapshot, namespace, &used.claim);
            let missing =
                Cause::new(text!("its PVC {} does not exist", used.claim)).because(Vec::from_iter(intended));
            return Some(
                missing.blame(culprit()).fix("Create it in the pod's namespace, or correct claimName."),
            );
        }
        Some(claim) if claim.metadata.deletion_timestamp.is_some() => {
            let because = Reference::object("persistentvolumeclaims", namespace, &used.claim);
            return Some(Cause::new(text!("its PVC {} is being deleted", used.claim)).because(vec![because]));
        }
        Some(claim) => match diagnose_pvc(snapshot, claim) {
            Some((_, causes)) if causes.is_empty() => return None,
            Some((state, causes)) => Cause::summary(state, causes).blame(culprit()),
            None if status::node_name(pod).is_empty() => return None,
            None => Cause::new("waits for the scheduler, which never sees a pod with spec.nodeName")
                .fix("Select the node with a nodeSelector instead."),
        },
    };
    Some(cause.about(text!("PersistentVolumeClaim {}", used.claim)))
}

/// The state of a PVC; `None` if it only waits for a pod to be scheduled.
pub fn diagnose_pvc(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim) -> Option<Diagnosis> {
    Some(match claim.status.as_ref().and_then(|status| status.phase.as_deref()) {
        Some("Bound") => missing_data::diagnose_bound(snapshot, claim),
        Some("Lost") => {
            let lost =
                Cause::new("its PersistentVolume was deleted").fix(
                "To keep the data, create that PersistentVolume again for the same storage. A new PVC starts empty.",
            );
            ("has lost its volume".into(), vec![lost])
        }
        _ => (NOT_BOUND.into(), vec![unbound_cause(snapshot, claim)?]),
    })
}

fn unbound_cause(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim) -> Option<Cause> {
    if let Some(name) = volumes::volume_name(claim) {
        return Some(named_volume_cause(snapshot, claim, name));
    }

    let class = volumes::class_of_claim(claim);
    let classes: Vec<&str> =
        snapshot.classes.iter().filter_map(|known| known.metadata.name.as_deref()).collect();
    let classes = Name::list(&classes);
    if class.is_empty() {
        let is_explicit = claim.spec.as_ref().is_some_and(|spec| spec.storage_class_name.is_some());
        let reason = if is_explicit {
            "its empty storageClassName turns off provisioning"
        } else {
            "it has no StorageClass, there is no default one"
        };
        let cause =
            Cause::new(text!("{}, and no PersistentVolume matches", Text::from(reason))).fix(advice!(
                "Create a matching PersistentVolume, or set storageClassName. The cluster has: {}.",
                classes
            ));
        return Some(cause.because(rejected_volumes(snapshot, claim)));
    }

    let known = snapshot.classes.iter().find(|known| known.metadata.name.as_deref() == Some(class));
    if known.is_none() && snapshot.has_listed("storageclasses") {
        // A class that only pairs PVCs with volumes need not exist.
        if snapshot.volumes.iter().any(|volume| volumes::class_of_volume(volume) == class) {
            return Some(no_volume(snapshot, claim));
        }
        let cause = Cause::new(text!("its StorageClass {} does not exist", class))
            .fix(advice!("Create it, or use another one. The cluster has: {}.", classes));
        return Some(cause.because(rejected_volumes(snapshot, claim)));
    }

    let uid = claim.metadata.uid.as_deref().unwrap_or_default();
    if let Some(event) = snapshot.latest_warning(uid, |_| true) {
        return Some(provisioning_failure(claim, event));
    }

    let Some(known) = known else {
        // Users of one namespace may not read StorageClasses, but an event shows whether it waits for a consumer.
        let latest = snapshot.latest_event(uid, |_| true);
        if latest.and_then(|event| event.reason.as_ref()).is_some_and(|reason| reason.starts_with("WaitFor"))
        {
            return None;
        }
        return Some(Cause::new(text!("StorageClass {} has no volume for it yet", class)));
    };

    let node = volumes::annotation(&claim.metadata, volumes::SELECTED_NODE);
    if volumes::waits_for_consumer(known) && node.is_none() {
        return None;
    }
    if known.provisioner == volumes::NO_PROVISIONER {
        return Some(no_volume(snapshot, claim));
    }

    let cause = Cause::new(text!("{} has not provisioned a volume yet", known.provisioner))
        .fix("If this persists, check that the provisioner is running.");
    let is_new =
        snapshot.is_new(&json!({"metadata": {"creationTimestamp": claim.metadata.creation_timestamp}}));
    let cause = if is_new { cause.note() } else { cause };
    Some(cause.because(node.map(|node| Reference::object("nodes", "", node)).into_iter().collect()))
}

fn provisioning_failure(claim: &PersistentVolumeClaim, event: &Event) -> Cause {
    let cause = Cause::new(text!("provisioning failed: {}", event_text(event)));
    if let Some(source) = claim.spec.as_ref().and_then(|spec| spec.data_source.as_ref()) {
        let namespace = claim.metadata.namespace.as_deref().unwrap_or_default();
        let resource =
            source.api_group.iter().fold(source.kind.clone(), |kind, group| format!("{kind}.{group}"));
        let cause = cause.because(vec![Reference::object(&resource, namespace, &source.name)]);
        return cause.fix(
            "Its dataSource must be ready, and its StorageClass must have the CSI driver of that source.",
        );
    }
    if !mentions(&cause.what.verbatim(), &["access mode", "accessmode", "readwriteonce"]) {
        return cause;
    }

    let modes = claim.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
    cause.fix(advice!(
        "The PVC requests {}. Create it with a mode that StorageClass {} supports, or use another class.",
        Name::list(modes),
        Name::new(volumes::class_of_claim(claim))
    ))
}

fn named_volume_cause(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim, name: &str) -> Cause {
    let cause = match volume_named(snapshot, name) {
        None if snapshot.has_listed("persistentvolumes") => {
            let missing = Cause::new(text!("its PersistentVolume {} does not exist", name));
            return missing.fix("Create it, or create the PVC without volumeName.");
        }
        volume => volume
            .and_then(|volume| mismatch_cause(claim, volume))
            .unwrap_or_else(|| Cause::new("is not bound yet")),
    };
    cause.about(text!("PersistentVolume {}", name))
}

fn mismatch_cause(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<Cause> {
    let holder = match volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) {
        Some(holder) if !volumes::is_prebound_to(volume, claim) => holder,
        _ => return unsuitable_spec(claim, volume),
    };

    let namespace = holder.namespace.as_deref().unwrap_or_default();
    let pvc = format!("{namespace}/{}", holder.name.as_deref().unwrap_or_default());
    if volume.status.as_ref().and_then(|status| status.phase.as_deref()) != Some("Released") {
        return Some(Cause::new(text!("belongs to the PVC {}", pvc)));
    }

    let cause = Cause::new(text!("is still reserved for the deleted PVC {}", pvc));
    let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    // Any other volume is about to be erased, or holds the data of another team.
    let is_meant = holder.namespace == claim.metadata.namespace || volumes::volume_name(claim).is_some();
    if matches!(policy, Some("Delete" | "Recycle")) || !is_meant {
        return Some(cause);
    }

    // Without a claimRef, any PVC of any namespace could bind it first.
    let reference = json!({
        "namespace": claim.metadata.namespace, "name": claim.metadata.name, "uid": null, "resourceVersion": null,
    });
    let reserve = ShellCommand::new("kubectl patch pv")
        .operand(volume.metadata.name.as_deref()?)
        .option("-p", &json!({"spec": {"claimRef": reference}}).to_string());
    Some(
        cause
            .fix("If this PVC is to get that data, reserve the volume for it.")
            .command(Effect::MayFix, reserve),
    )
}

/// The field in which a free volume differs from what the PVC requests, with both values.
fn unsuitable_spec(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<Cause> {
    let reason = volumes::mismatch(claim, volume)?;
    let claim_spec = &to_json_value(claim).ok()?["spec"];
    let volume_spec = &to_json_value(volume).ok()?["spec"];

    let field =
        ["storageClassName", "accessMode", "volumeMode"].into_iter().find(|field| reason.contains(field));
    let (wanted, offered) = match field {
        Some("accessMode") => (&claim_spec["accessModes"], &volume_spec["accessModes"]),
        Some(field) => (&claim_spec[field], &volume_spec[field]),
        None if reason.contains("small") => {
            (&claim_spec["resources"]["requests"]["storage"], &volume_spec["capacity"]["storage"])
        }
        None => return Some(Cause::new(reason)),
    };

    let offered = if offered.is_null() { "none".into() } else { text!("{}", offered) };
    Some(Cause::new(text!("{}: it has {}, and the PVC requests {}", Text::from(reason), offered, wanted)))
}

/// Why the PersistentVolumes of a PVC's class do not suit it.
fn rejected_volumes(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim) -> Vec<Cause> {
    let of_class = snapshot
        .volumes
        .iter()
        .filter(|volume| volumes::class_of_volume(volume) == volumes::class_of_claim(claim));
    let causes = of_class.filter_map(|volume| {
        let cause = mismatch_cause(claim, volume).or_else(|| node_affinity(volume))?;
        Some(cause.about(text!("PersistentVolume {}", volume.metadata.name.as_deref()?)))
    });
    merge_causes(causes.collect())
}

fn no_volume(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim) -> Cause {
    let class = volumes::class_of_claim(claim);
    Cause::new(text!("no PersistentVolume of StorageClass {} matches, and none can be provisioned", class))
        .fix("Create a matching PersistentVolume, or use another StorageClass.")
        .because(rejected_volumes(snapshot, claim))
}

fn node_affinity(volume: &PersistentVolume) -> Option<Cause> {
    let required = volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()?;

    let mut terms = Vec::new();
    for term in &required.node_selector_terms {
        let mut requirements = Vec::new();
        for requirement in term.match_expressions.iter().chain(&term.match_fields).flatten() {
            let values = requirement.values.as_deref().unwrap_or_default().join(",");
            requirements.push(text!("{} {} {}", requirement.key, requirement.operator, values));
        }
        terms.push(Text::join(&requirements, " and "));
    }
    Some(Cause::new(text!("is only on nodes with {}", Text::join(&terms, " or "))))
}

fn is_on_no_node(snapshot: &ClusterSnapshot, volume: &PersistentVolume) -> bool {
    let required = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    required.is_some_and(|required| {
        !snapshot.nodes.iter().any(|node| pod_rules::affinity::matches_selector(required, node))
    })
}

/// The PVCs behind a conflict that the scheduler found on a node.
pub fn conflicts(snapshot: &ClusterSnapshot, pod: &Pod, conflict: &Conflict) -> Vec<Cause> {
    let pvcs = volumes::pvcs_of(pod);
    pvcs.iter().take(MAX_PARTS).filter_map(|used| conflicting_pvc(snapshot, &used.claim, conflict)).collect()
}

fn conflicting_pvc(snapshot: &ClusterSnapshot, pvc: &str, conflict: &Conflict) -> Option<Cause> {
    let claim = pvc_named(snapshot, pvc)?;
    let cause = match (conflict, volumes::volume_name(claim)) {
        (Conflict::Exclusive, _) if volumes::is_read_write_once_pod(claim) => {
            let holder = snapshot.pods.iter().find(|other| {
                !status::node_name(*other).is_empty() && !status::is_terminal(*other) && uses_pvc(other, pvc)
            })?;
            Cause::new(text!("is ReadWriteOncePod, and Pod {} uses it", holder.metadata.name.as_deref()?))
        }
        (Conflict::Unreachable, Some(name)) => {
            let volume = volume_named(snapshot, name)?;
            let mut affinity = node_affinity(volume)?;
            // For a volume with a status, `stranded` gives the advice, since it knows of backups.
            if is_on_no_node(snapshot, volume) && pod_rules::volume_status::status(claim).is_none() {
                affinity = affinity.fix(
                    "No node has that now. Bring its node back with the same labels. Only if the data is lost for good, delete \
                     the PVC and its pod, and create them again to get an empty volume.",
                );
            }
            Cause::new("is bound").because(vec![affinity.about(text!("PersistentVolume {}", name))])
        }
        (Conflict::Gone, Some(name)) if volume_named(snapshot, name).is_none() => {
            Cause::new("is bound").because(vec![named_volume_cause(snapshot, claim, name)])
        }
        (Conflict::NoVolume, None) => Cause::new(NOT_BOUND).because(vec![no_volume(snapshot, claim)]),
        _ => return None,
    };
    Some(cause.about(text!("PersistentVolumeClaim {}", pvc)))
}
