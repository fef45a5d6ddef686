//! Why a PVC keeps its pods waiting, down to its StorageClass and PersistentVolumes.

use api_client::api::to_json_value;
use api_machinery::shell::ShellCommand;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use pod_rules::{status, volumes};
use scheduler::volumes::Conflict;
use serde_json::json;

use crate::advice::{Name, advice};
use crate::explanation::{Cause, Diagnosis, Reference, merge_causes};
use crate::logs::mentions;
use crate::remedy::Effect;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS, event_text};
use crate::sources::PVC;
use crate::text::Text;

pub const NOT_BOUND: &str = "is not bound";

fn pvc_named<'a>(snapshot: &'a ClusterSnapshot, name: &str) -> Option<&'a PersistentVolumeClaim> {
    snapshot.claims.iter().find(|claim| claim.metadata.name.as_deref() == Some(name)).map(|claim| &**claim)
}

fn volume_named<'a>(snapshot: &'a ClusterSnapshot, name: &str) -> Option<&'a PersistentVolume> {
    snapshot
        .volumes
        .iter()
        .find(|volume| volume.metadata.name.as_deref() == Some(name))
        .map(|volume| &**volume)
}

/// The PVCs of a pod that keep it from running on any node.
pub fn blocking_pvcs(snapshot: &ClusterSnapshot, pod: &Pod) -> Vec<Cause> {
    let uid = pod.metadata.uid.as_deref();
    let namespace = pod.metadata.namespace.as_deref();
    let causes = volumes::pvcs_of(pod).into_iter().take(MAX_PARTS).filter_map(|used| {
        let cause = match pvc_named(snapshot, &used.claim) {
            None if !snapshot.has_listed("persistentvolumeclaims") => return None,
            None if used.ephemeral => {
                let failure =
                    snapshot.latest_warning(uid.unwrap_or_default(), |reason| reason == "FailedBinding");
                let cause = Cause::new("has not been created for the ephemeral volume yet");
                match failure {
                    Some(event) => cause.because(vec![Cause::new(event_text(event))]),
                    None => cause.note(),
                }
            }
            None => {
                let intended = PVC.find_intended(snapshot, namespace.unwrap_or_default(), &used.claim);
                let missing = Cause::new(text!("its PVC {} does not exist", used.claim))
                    .because(Vec::from_iter(intended));
                return Some(missing.fix("Create it in the pod's namespace, or correct claimName."));
            }
            Some(claim) if claim.metadata.deletion_timestamp.is_some() => {
                let because =
                    Reference::object("persistentvolumeclaims", namespace.unwrap_or_default(), &used.claim);
                return Some(
                    Cause::new(text!("its PVC {} is being deleted", used.claim)).because(vec![because]),
                );
            }
            Some(claim) => match diagnose_pvc(snapshot, claim) {
                Some((_, causes)) if causes.is_empty() => return None,
                Some((state, causes)) => Cause::summary(state, causes),
                None if status::node_name(pod).is_empty() => return None,
                None => Cause::new("waits for the scheduler, which never sees a pod with spec.nodeName")
                    .fix("Select the node with a nodeSelector instead."),
            },
        };
        Some(cause.about(text!("PersistentVolumeClaim {}", used.claim)))
    });
    causes.collect()
}

/// The state of a PVC; `None` if it only waits for a pod to be scheduled.
pub fn diagnose_pvc(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim) -> Option<Diagnosis> {
    Some(match claim.status.as_ref().and_then(|status| status.phase.as_deref()) {
        Some("Bound") => ("is bound".into(), Vec::new()),
        Some("Lost") => {
            let lost =
                Cause::new("its PersistentVolume was deleted").fix("Delete the PVC and create it again.");
            ("has lost its volume".into(), vec![lost])
        }
        _ => (NOT_BOUND.into(), vec![unbound_cause(snapshot, claim)?]),
    })
}

fn unbound_cause(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim) -> Option<Cause> {
    if let Some(name) = volumes::volume_name(claim) {
        return Some(named_volume(snapshot, claim, name));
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
    if let Some(event) = snapshot.latest_warning(claim.metadata.uid.as_deref().unwrap_or_default(), |_| true)
    {
        let cause = Cause::new(text!("provisioning failed: {}", event_text(event)));
        let modes = claim.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
        return Some(if mentions(&cause.what.verbatim(), &["access mode", "accessmode", "readwriteonce"]) {
            cause.fix(advice!("The PVC requests {}. Create it with a mode that StorageClass {} supports, or use another class.", Name::list(modes), Name::new(class)))
        } else {
            cause
        });
    }
    let Some(known) = known else {
        // Users of one namespace may not read StorageClasses, but the event tells.
        let latest = snapshot.latest_event(claim.metadata.uid.as_deref().unwrap_or_default(), |_| true);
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

fn named_volume(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim, name: &str) -> Cause {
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
    let holder = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let Some(holder) = holder.filter(|_| !volumes::is_prebound_to(volume, claim)) else {
        let reason = volumes::mismatch(claim, volume)?;
        let [wanted, offered] = [to_json_value(claim).ok()?, to_json_value(volume).ok()?];
        let field =
            ["storageClassName", "accessMode", "volumeMode"].into_iter().find(|field| reason.contains(field));
        let [wanted, offered] = match field {
            Some("accessMode") => [&wanted, &offered].map(|object| &object["spec"]["accessModes"]),
            Some(field) => [&wanted, &offered].map(|object| &object["spec"][field]),
            None if reason.contains("small") => {
                [&wanted["spec"]["resources"]["requests"]["storage"], &offered["spec"]["capacity"]["storage"]]
            }
            None => return Some(Cause::new(reason)),
        };
        let offered = if offered.is_null() { "none".into() } else { text!("{}", offered) };
        return Some(Cause::new(text!(
            "{}: it has {}, and the PVC requests {}",
            Text::from(reason),
            offered,
            wanted
        )));
    };
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    let holder = format!("{}/{}", text(&holder.namespace), text(&holder.name));
    Some(match volume.status.as_ref().and_then(|status| status.phase.as_deref()) {
        Some("Released") => Cause::new(text!("is still reserved for the deleted PVC {}", holder))
            .fix("Remove its spec.claimRef to reuse it with its data.")
            .command(
                Effect::MayFix,
                ShellCommand::new("kubectl patch pv")
                    .operand(volume.metadata.name.as_deref()?)
                    .option("-p", r#"{"spec":{"claimRef":null}}"#),
            ),
        _ => Cause::new(text!("belongs to the PVC {}", holder)),
    })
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
    let terms = required.node_selector_terms.iter().map(|term| {
        let all = term.match_expressions.iter().chain(&term.match_fields).flatten();
        let all = all.map(|one| {
            text!("{} {} {}", one.key, one.operator, one.values.clone().unwrap_or_default().join(","))
        });
        Text::join(&Vec::from_iter(all), " and ")
    });
    Some(Cause::new(text!("is only on nodes with {}", Text::join(&Vec::from_iter(terms), " or "))))
}

/// The PVCs behind a conflict that the scheduler found on a node.
pub fn conflicts(snapshot: &ClusterSnapshot, pod: &Pod, conflict: &Conflict) -> Vec<Cause> {
    let causes = volumes::pvcs_of(pod).into_iter().take(MAX_PARTS).filter_map(|used| {
        let claim = pvc_named(snapshot, &used.claim)?;
        let cause = match (conflict, volumes::volume_name(claim)) {
            (Conflict::Exclusive, _) if volumes::is_read_write_once_pod(claim) => {
                let holder = snapshot.pods.iter().find(|other| {
                    !status::node_name(*other).is_empty()
                        && !status::is_terminal(*other)
                        && volumes::pvcs_of(*other).iter().any(|theirs| theirs.claim == used.claim)
                })?;
                Cause::new(text!("is ReadWriteOncePod, and Pod {} uses it", holder.metadata.name.as_deref()?))
            }
            (Conflict::Unreachable, Some(name)) => {
                let affinity = node_affinity(volume_named(snapshot, name)?)?;
                Cause::new("is bound").because(vec![affinity.about(text!("PersistentVolume {}", name))])
            }
            (Conflict::Gone, Some(name)) if volume_named(snapshot, name).is_none() => {
                Cause::new("is bound").because(vec![named_volume(snapshot, claim, name)])
            }
            (Conflict::NoVolume, None) => Cause::new(NOT_BOUND).because(vec![no_volume(snapshot, claim)]),
            _ => return None,
        };
        Some(cause.about(text!("PersistentVolumeClaim {}", used.claim)))
    });
    causes.collect()
}
