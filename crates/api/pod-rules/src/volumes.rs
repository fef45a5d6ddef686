//! Rules for pods, PVCs and PVs: which PVCs a pod uses, which PV matches a PVC, and which nodes can reach it.
//!
//! The PV controller writes immediate bindings, and the scheduler those that wait for the first consumer.

use std::sync::Arc;

use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Node, ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::view::{PodView, is_controlled_by};
use crate::{affinity, labels};

/// PVC annotation: the binding is complete.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// The binding was not made by a user, so it is undone when the other side is deleted.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// PV annotation: its provisioner.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// PVC annotation: the node that the scheduler chose for its first pod.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// PVC annotation: the provisioner that should create its PV.
pub const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// The provisioner of StorageClasses whose PVs are created manually.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

const CLASS: &str = "volume.beta.kubernetes.io/storage-class";

/// A PVC that a pod uses, in the pod's namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PvcUse {
    /// The PVC's name.
    pub claim: String,
    /// Whether it belongs to a generic ephemeral volume.
    pub ephemeral: bool,
}

/// The PVCs that a pod uses.
pub fn pvcs_of(pod: &impl PodView) -> Vec<PvcUse> {
    let pod_name = pod.metadata().name.as_deref().unwrap_or_default();
    let mut uses = Vec::new();
    for volume in pod.volumes() {
        if let Some(name) = volume.claim_name {
            uses.push(PvcUse { claim: name.to_owned(), ephemeral: false });
        } else if volume.is_ephemeral {
            uses.push(PvcUse { claim: ephemeral_name(pod_name, volume.name), ephemeral: true });
        }
    }
    uses
}

/// The name of the PVC of a generic ephemeral volume.
pub fn ephemeral_name(pod: &str, volume: &str) -> String {
    format!("{pod}-{volume}")
}

/// Checks that the pod owns an ephemeral volume's PVC.
///
/// # Errors
/// The message of upstream's `VolumeIsForPod` for a PVC with another owner.
pub fn check_ephemeral_owner(pod: &impl PodView, claim: &PersistentVolumeClaim) -> Result<(), String> {
    if is_controlled_by(&claim.metadata, pod.metadata()) {
        return Ok(());
    }

    let claim = namespaced_name(&claim.metadata);
    let pod = namespaced_name(pod.metadata());
    Err(format!("PVC {claim} was not created for pod {pod} (pod is not owner)"))
}

fn namespaced_name(meta: &ObjectMeta) -> String {
    format!("{}/{}", meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default())
}

/// An annotation.
pub fn annotation<'a>(meta: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(key).map(String::as_str)
}

/// A PVC's StorageClass; empty for none.
pub fn class_of_claim(claim: &PersistentVolumeClaim) -> &str {
    let named = || claim.spec.as_ref()?.storage_class_name.as_deref();
    annotation(&claim.metadata, CLASS).or_else(named).unwrap_or_default()
}

/// A PV's StorageClass; empty for none.
pub fn class_of_volume(volume: &PersistentVolume) -> &str {
    let named = || volume.spec.as_ref()?.storage_class_name.as_deref();
    annotation(&volume.metadata, CLASS).or_else(named).unwrap_or_default()
}

/// The PVC's `spec.volumeName`.
pub fn volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

/// Whether both sides of a PVC's binding are complete.
pub fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    volume_name(claim).is_some() && annotation(&claim.metadata, BIND_COMPLETED).is_some()
}

/// Whether the binding mode is `WaitForFirstConsumer`.
pub fn waits_for_consumer(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
}

/// Whether the PV's `claimRef` names this PVC.
pub fn is_prebound_to(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let Some(claim_ref) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else { return false };
    let uid = claim_ref.uid.as_deref().unwrap_or_default();
    claim_ref.name == claim.metadata.name
        && claim_ref.namespace == claim.metadata.namespace
        && (uid.is_empty() || claim.metadata.uid.as_deref() == Some(uid))
}

/// A copy of the PV, pre-bound to a PVC.
pub fn prebind(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> PersistentVolume {
    let mut changed = volume.clone();
    let spec = changed.spec.get_or_insert_default();
    if spec.claim_ref.is_none() {
        let annotations = changed.metadata.annotations.get_or_insert_default();
        annotations.insert(BOUND_BY_CONTROLLER.to_owned(), "yes".to_owned());
    }

    spec.claim_ref = Some(ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("PersistentVolumeClaim".to_owned()),
        namespace: claim.metadata.namespace.clone(),
        name: claim.metadata.name.clone(),
        uid: claim.metadata.uid.clone(),
        resource_version: claim.metadata.resource_version.clone(),
        field_path: None,
    });
    changed
}

/// The index value of a PV: the PVC that it is pre-bound to, else its StorageClass.
pub fn index_value(volume: &PersistentVolume) -> String {
    match volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) {
        Some(claim_ref) => pvc_index_value(
            claim_ref.namespace.as_deref().unwrap_or_default(),
            claim_ref.name.as_deref().unwrap_or_default(),
        ),
        None => class_index_value(class_of_volume(volume)),
    }
}

/// The index values of the PVs that may match a PVC.
pub fn lookup_values(claim: &PersistentVolumeClaim) -> [String; 2] {
    let meta = &claim.metadata;
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    let name = meta.name.as_deref().unwrap_or_default();
    [pvc_index_value(namespace, name), class_index_value(class_of_claim(claim))]
}

fn pvc_index_value(namespace: &str, claim: &str) -> String {
    format!("claim {namespace}/{claim}")
}

fn class_index_value(class: &str) -> String {
    format!("class {class}")
}

/// Whether a node can reach a volume.
pub fn matches_node_affinity(node: &Node, volume: &PersistentVolume) -> bool {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required.as_ref());
    required.is_none_or(|selector| affinity::matches_selector(selector, node))
}

/// A PV's capacity.
pub fn capacity(volume: &PersistentVolume) -> Option<Quantity> {
    storage(volume.spec.as_ref()?.capacity.as_ref())
}

/// A PVC's requested size.
pub fn requested_size(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    storage(claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref())
}

fn storage(amounts: Option<&crate::resources::ResourceList>) -> Option<Quantity> {
    Quantity::parse(&amounts?.get("storage")?.0).ok()
}

/// Whether a PVC's access mode is `ReadWriteOncePod`.
pub fn is_read_write_once_pod(claim: &PersistentVolumeClaim) -> bool {
    let modes = claim.spec.as_ref().and_then(|spec| spec.access_modes.as_ref());
    modes.into_iter().flatten().any(|mode| mode == "ReadWriteOncePod")
}

/// Why a pre-bound PV does not satisfy its PVC, with the messages of upstream's `checkVolumeSatisfyClaim`.
pub fn mismatch(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<&'static str> {
    if capacity(volume) < requested_size(claim) {
        Some("requested PV is too small")
    } else if class_of_volume(volume) != class_of_claim(claim) {
        Some("storageClassName does not match")
    } else if attributes_of_volume(volume) != attributes_of_claim(claim) {
        Some("volumeAttributesClassName does not match")
    } else if !has_volume_mode(claim, volume) {
        Some("incompatible volumeMode")
    } else if !has_access_modes(claim, volume) {
        Some("incompatible accessMode")
    } else {
        None
    }
}

/// Whether a PV and a PVC are both file systems, or both block devices.
pub fn has_volume_mode(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    mode_of_volume(volume) == mode_of_claim(claim)
}

fn mode_of_claim(claim: &PersistentVolumeClaim) -> &str {
    claim.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref()).unwrap_or("Filesystem")
}

fn mode_of_volume(volume: &PersistentVolume) -> &str {
    volume.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref()).unwrap_or("Filesystem")
}

fn attributes_of_claim(claim: &PersistentVolumeClaim) -> &str {
    let class = claim.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_deref());
    class.unwrap_or_default()
}

fn attributes_of_volume(volume: &PersistentVolume) -> &str {
    let class = volume.spec.as_ref().and_then(|spec| spec.volume_attributes_class_name.as_deref());
    class.unwrap_or_default()
}

/// Whether a PV has all access modes that a PVC requests.
pub fn has_access_modes(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    let has = volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
    let wants = claim.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
    wants.iter().all(|mode| has.contains(mode))
}

/// The best PV for a PVC: the one pre-bound to it, else the smallest that fits. With a node, only PVs that it can
/// reach; without one, a PVC that `waits_for_consumer` gets only a pre-bound PV. See upstream's `FindMatchingVolume`.
pub fn best_match<'a>(
    claim: &PersistentVolumeClaim,
    volumes: impl IntoIterator<Item = &'a Arc<PersistentVolume>>,
    node: Option<&Node>,
    waits_for_consumer: bool,
) -> Option<&'a Arc<PersistentVolume>> {
    let wanted = requested_size(claim);
    let selector = claim.spec.as_ref().and_then(|spec| spec.selector.as_ref());

    let mut best: Option<(i128, &Arc<PersistentVolume>)> = None;
    for volume in volumes {
        let size = capacity(volume);
        let fits = size >= wanted
            && has_volume_mode(claim, volume)
            && attributes_of_volume(volume) == attributes_of_claim(claim)
            && volume.metadata.deletion_timestamp.is_none();
        let is_reachable = node.is_none_or(|node| matches_node_affinity(node, volume));
        if fits && is_prebound_to(volume, claim) {
            return is_reachable.then_some(volume);
        }

        let is_available = volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_none())
            && volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Available");
        let matches = fits
            && is_reachable
            && is_available
            && (node.is_some() || !waits_for_consumer)
            && class_of_volume(volume) == class_of_claim(claim)
            && has_access_modes(claim, volume)
            && (selector.is_none() || labels::selects(selector, volume.metadata.labels.as_ref()));

        let size = size.map_or(0, Quantity::nanos);
        if matches && best.is_none_or(|(smallest, _)| size < smallest) {
            best = Some((size, volume));
        }
    }
    best.map(|(_, volume)| volume)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn volume(name: &str, size: &str, over: &Value) -> Arc<PersistentVolume> {
        let mut volume = json!({
            "metadata": {"name": name},
            "spec": {"capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"], "storageClassName": "slow"},
            "status": {"phase": "Available"},
        });
        for (field, value) in over.as_object().into_iter().flatten() {
            for (key, value) in value.as_object().into_iter().flatten() {
                volume[field][key] = value.clone();
            }
        }
        Arc::new(serde_json::from_value(volume).expect("a volume"))
    }

    fn claim(over: &Value) -> PersistentVolumeClaim {
        let mut claim = json!({
            "metadata": {"name": "c", "namespace": "n", "uid": "1"},
            "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "slow",
                     "resources": {"requests": {"storage": "2Gi"}}},
        });
        for (key, value) in over.as_object().into_iter().flatten() {
            claim["spec"][key] = value.clone();
        }
        serde_json::from_value(claim).expect("a claim")
    }

    fn promised(name: &str, uid: &str) -> Value {
        json!({"spec": {"claimRef": {"namespace": "n", "name": name, "uid": uid}}})
    }

    #[test]
    fn the_promised_volume_or_the_smallest_that_fits() {
        let on = |node: &str| {
            json!({"spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}]}}}})
        };
        let volumes = [
            volume("small", "1Gi", &json!({})),
            volume("large", "8Gi", &json!({})),
            volume("right", "3Gi", &json!({"metadata": {"labels": {"disk": "b"}}})),
            volume("shared", "9Gi", &json!({"spec": {"accessModes": ["ReadWriteOnce", "ReadWriteMany"]}})),
            volume("fast", "2Gi", &json!({"spec": {"storageClassName": "fast"}})),
            volume("block", "2Gi", &json!({"spec": {"volumeMode": "Block"}})),
            volume("taken", "2Gi", &promised("other", "")),
            volume("released", "2Gi", &json!({"status": {"phase": "Released"}})),
            volume("far", "2Gi", &on("far")),
        ];
        let near: Node = serde_json::from_value(
            json!({"metadata": {"name": "near", "labels": {"kubernetes.io/hostname": "near"}}}),
        )
        .expect("a node");
        let table = [
            // The PVC's spec, whether it waits for a consumer, and the expected PV without and with a node.
            (json!({}), false, "far", "right"),
            (json!({}), true, "", "right"),
            (json!({"storageClassName": "fast"}), false, "fast", "fast"),
            (json!({"storageClassName": "none"}), false, "", ""),
            (json!({"volumeMode": "Block"}), false, "block", "block"),
            (json!({"accessModes": ["ReadWriteMany"]}), false, "shared", "shared"),
            (json!({"selector": {"matchLabels": {"disk": "b"}}}), false, "right", "right"),
            (json!({"resources": {"requests": {"storage": "4Gi"}}}), false, "large", "large"),
            (json!({"resources": {"requests": {"storage": "10Gi"}}}), false, "", ""),
        ];
        let found =
            |claim: &PersistentVolumeClaim, node, waits_for_consumer, more: &[Arc<PersistentVolume>]| {
                let best = best_match(claim, volumes.iter().chain(more), node, waits_for_consumer);
                best.and_then(|volume| volume.metadata.name.clone()).unwrap_or_default()
            };
        for (over, waits_for_consumer, without, with) in table {
            let claim = claim(&over);
            assert_eq!(found(&claim, None, waits_for_consumer, &[]), without, "{over} {waits_for_consumer}");
            assert_eq!(found(&claim, Some(&near), waits_for_consumer, &[]), with, "{over} on the node");
        }
        let claim = claim(&json!({}));
        assert_eq!(found(&claim, None, true, &[volume("mine", "5Gi", &promised("c", ""))]), "mine");
        assert_eq!(found(&claim, None, false, &[volume("mine", "5Gi", &promised("c", "2"))]), "far");
        assert_eq!(found(&claim, None, false, &[volume("mine", "1Gi", &promised("c", "1"))]), "far");
    }
}
