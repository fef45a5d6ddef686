//! Explains PersistentVolumeClaims and PersistentVolumes.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use pod_rules::{status, volumes};

use crate::explanation::{Cause, Diagnosis, Reference};
use crate::pods;
use crate::snapshot::{ClusterSnapshot, event_text, uses_pvc};
use crate::text::Quoted;
use crate::volumes::{local_volumes, pod_volumes};

pub fn diagnose(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim) -> Diagnosis {
    if let Some(diagnosis) = pod_volumes::diagnose_pvc(snapshot, claim) {
        return local_volumes::extend_diagnosis(snapshot, claim, diagnosis);
    }

    let name = claim.metadata.name.as_deref().unwrap_or_default();
    let class = volumes::class_of_claim(claim);
    let users: Vec<_> = snapshot
        .pods
        .iter()
        .filter(|pod| !status::is_terminal(pod) && uses_pvc(pod, name))
        .cloned()
        .collect();

    let cause = if users.is_empty() {
        Cause::new(text!("StorageClass {} waits for the first consumer, and no pod uses the PVC", class))
            .note()
    } else {
        Cause::summary(
            text!("StorageClass {} waits until a pod that uses the PVC is scheduled", class),
            pods::problems(snapshot, &users),
        )
    };
    (pod_volumes::NOT_BOUND.into(), vec![cause])
}

/// Why the storage of a released PersistentVolume is still there.
pub fn failed_deletion(snapshot: &ClusterSnapshot, object: &serde_json::Value) -> Option<Cause> {
    if object["kind"] != "PersistentVolume" || object["status"]["phase"] != "Released" {
        return None;
    }

    let event = snapshot
        .latest_warning(object["metadata"]["uid"].as_str()?, |reason| reason == "VolumeFailedDelete")?;
    Some(Cause::new(event_text(event)))
}

pub fn diagnose_volume(volume: &PersistentVolume) -> Diagnosis {
    let status = volume.status.clone().unwrap_or_default();
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
    let namespace = reference.namespace.unwrap_or_default();
    let claim = reference.name.unwrap_or_default();
    let phase = status.phase.unwrap_or_else(|| "Pending".to_owned());
    let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());

    let cause = match phase.as_str() {
        "Failed" => Some(Cause::new(text!(
            "reclaiming it failed: {}",
            Quoted::new(&status.message.unwrap_or_default())
        ))),
        "Released" if policy == Some("Delete") => Some(
            Cause::new(text!("its PVC {}/{} was deleted, and its data is being removed", namespace, claim))
                .fix("If this lasts, check its provisioner or its node, and the storage behind it.")
                .note(),
        ),
        "Released" => Some(
            Cause::new(text!("its PVC {}/{} was deleted, and no other PVC can bind to it", namespace, claim))
                .fix("To reuse it with its data, name the new PVC in its spec.claimRef, without a uid. If the data is not needed, delete it.")
                .note(),
        ),
        "Available" if !claim.is_empty() => Some(
            Cause::new(text!("it is reserved for the PVC {}/{}", namespace, claim))
                .because(vec![Reference::object("persistentvolumeclaims", &namespace, &claim)])
                .note(),
        ),
        _ => None,
    };
    (text!("is {}", phase.to_lowercase()), cause.into_iter().collect())
}
