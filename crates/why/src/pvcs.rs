//! Explains PersistentVolumeClaims.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use pod_rules::{status, volumes};

use crate::explanation::{Cause, Diagnosis};
use crate::pods;
use crate::snapshot::{ClusterSnapshot, event_text};

pub fn diagnose(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim) -> Diagnosis {
    let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("Pending");
    match phase {
        "Bound" => ("is bound".to_owned(), Vec::new()),
        "Lost" => {
            let lost =
                Cause::new("its PersistentVolume was deleted").fix("Delete the PVC and create it again.");
            ("has lost its volume".to_owned(), vec![lost])
        }
        _ => ("is not bound".to_owned(), vec![waits(snapshot, claim)]),
    }
}

fn waits(snapshot: &ClusterSnapshot, claim: &PersistentVolumeClaim) -> Cause {
    let name = claim.metadata.name.as_deref().unwrap_or_default();
    let uid = claim.metadata.uid.as_deref().unwrap_or_default();
    let class = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref()).unwrap_or_default();
    if class.is_empty() {
        return Cause::new(
            "it has no StorageClass, there is no default one, and no PersistentVolume matches",
        )
        .fix("Set storageClassName (kubectl get storageclass), or create a matching PersistentVolume.");
    }
    let Some(known) = snapshot.classes.iter().find(|known| known.metadata.name.as_deref() == Some(class))
    else {
        return Cause::new(format!("its StorageClass {class} does not exist"))
            .fix("Use an existing one (kubectl get storageclass), or create it.");
    };
    if let Some(event) = snapshot.warning(uid, |_| true) {
        return Cause::new(format!("provisioning failed: {}", event_text(event)));
    }
    let users: Vec<_> = snapshot
        .pods
        .iter()
        .filter(|pod| !status::is_terminal(pod) && volumes::uses(pod).iter().any(|used| used.claim == name))
        .cloned()
        .collect();
    if known.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer") {
        if users.is_empty() {
            return Cause::new(format!(
                "StorageClass {class} waits for the first consumer, and no pod uses the PVC"
            ))
            .fix("This is normal. Create a pod that uses the PVC.");
        }
        let because = pods::problems(snapshot, &users);
        return Cause::new(format!("StorageClass {class} waits until a pod that uses the PVC is scheduled"))
            .because(because);
    }
    Cause::new(format!("{} has not provisioned a volume yet", known.provisioner))
        .fix("If this persists, check that the provisioner is running.")
}
