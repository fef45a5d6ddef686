//! The volume that an external provisioner would create for a PVC. Pure.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use import::copy::Objects;
use pod_rules::local_path;
use pod_rules::volumes::{PROVISIONED_BY, PROVISIONER, SELECTED_NODE};
use serde_json::{Value, json};

use crate::objects::node_requirements;
use crate::precedents::Precedents;

/// `None` unless the PVC is new, and waits for a provisioner that the cluster is known to have.
pub fn volume_for(pvc: &Value, objects: &Objects, precedents: &Precedents) -> Option<Value> {
    let spec = &pvc["spec"];
    let provisioner = meta::annotation(pvc, PROVISIONER)?;
    let is_known = precedents.provisioners.contains(provisioner) && provisioner != local_path::PROVISIONER;
    // The copy can tell neither whether a snapshot can be restored, nor why a PVC is waiting today.
    let today = precedents.objects.get("persistentvolumeclaims", meta::namespace(pvc), meta::name(pvc));
    let is_stuck = today.is_some_and(|today| {
        meta::uid(&today) == meta::uid(pvc) && meta::annotation(&today, PROVISIONER).is_some()
    });
    if !is_known
        || is_stuck
        || ["volumeName", "dataSource", "selector"].iter().any(|field| !spec[field].is_null())
    {
        return None;
    }

    let class = objects.get("storageclasses.storage.k8s.io", "", spec.str_field("storageClassName"))?;
    let model = precedents.objects.list("persistentvolumes").find(|volume| {
        meta::annotation(volume, PROVISIONED_BY) == Some(provisioner)
            && volume["spec"]["accessModes"] == spec["accessModes"]
    });
    // Every driver can give a volume to one node, but few to many.
    if model.is_none()
        && spec.array_field("accessModes").iter().any(|mode| mode.str_or_empty().ends_with("Many"))
    {
        return None;
    }

    let name = format!("pvc-{}", meta::uid(pvc));
    Some(json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: provisioner}},
        "spec": {
            "claimRef": {"namespace": meta::namespace(pvc), "name": meta::name(pvc), "uid": meta::uid(pvc)},
            "accessModes": spec["accessModes"], "capacity": spec["resources"]["requests"], "volumeMode": spec["volumeMode"],
            "storageClassName": spec["storageClassName"], "persistentVolumeReclaimPolicy": class["reclaimPolicy"],
            "volumeAttributesClassName": spec["volumeAttributesClassName"],
            "csi": {"driver": provisioner.replace('/', "."), "volumeHandle": name},
            "nodeAffinity": model.and_then(|model| node_affinity(pvc, &model, objects)),
        },
    }))
}

/// Ties the volume to the selected node by the same labels as an existing one, such as those of its zone.
fn node_affinity(pvc: &Value, model: &Value, objects: &Objects) -> Option<Value> {
    let node = objects.get("nodes", "", meta::annotation(pvc, SELECTED_NODE)?)?;
    let mut requirements = Vec::new();
    for key in node_requirements(model).iter().map(|requirement| requirement.str_field("key")) {
        requirements.push(json!({"key": key, "operator": "In", "values": [meta::label(&node, key)?]}));
    }

    if requirements.is_empty() {
        None
    } else {
        Some(json!({"required": {"nodeSelectorTerms": [{"matchExpressions": requirements}]}}))
    }
}
