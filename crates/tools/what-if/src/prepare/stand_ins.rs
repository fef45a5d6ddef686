//! Stands in for the cluster-scoped objects that a user may not read, as far as their pods and PVCs show them.

use std::collections::BTreeMap;

use anyhow::Result;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use import::copy::{Objects, Unread};
use serde_json::{Value, json};

use super::nodes::ready_node;
use crate::objects::{MUTATING_WEBHOOKS, VALIDATING_WEBHOOKS, containers, fields};

/// The name of the webhook that stands for all that could not be read.
pub const UNREAD_WEBHOOKS: &str = "unread.what-if.skiff.dev";

pub fn add(objects: &mut Objects, unread: &[Unread]) -> Result<()> {
    for Unread { resource, .. } in unread {
        let stand_ins = match resource.as_str() {
            "nodes" => nodes(objects),
            "persistentvolumes" => {
                objects.list("persistentvolumeclaims").filter_map(|pvc| volume(&pvc)).collect()
            }
            "priorityclasses.scheduling.k8s.io" => {
                objects.list("pods").filter_map(|pod| priority_class(&pod)).collect()
            }
            "runtimeclasses.node.k8s.io" => {
                objects.list("pods").filter_map(|pod| runtime_class(&pod)).collect()
            }
            MUTATING_WEBHOOKS => vec![webhook_on_pods("MutatingWebhookConfiguration")],
            VALIDATING_WEBHOOKS => vec![webhook_on_pods("ValidatingWebhookConfiguration")],
            _ => continue,
        };
        for object in stand_ins {
            objects.insert(resource, &object)?;
        }
    }
    Ok(())
}

/// The nodes that the pods name, and one more. Each has capacity for anything, and the labels that its pods require.
fn nodes(objects: &Objects) -> Vec<Value> {
    let mut capacity = json!({"cpu": "100k", "memory": "1Pi", "ephemeral-storage": "1Pi", "pods": "100k"});
    let plain = json!({"kubernetes.io/os": "linux"});
    let mut nodes = BTreeMap::new();
    nodes.insert("unknown".to_owned(), plain.clone());

    for pod in objects.list("pods") {
        let Some(name) = pod["spec"]["nodeName"].as_str() else { continue };
        add_required_labels(nodes.entry(name.to_owned()).or_insert_with(|| plain.clone()), &pod["spec"]);
        for (resource, _) in
            containers(&pod).iter().flat_map(|container| fields(&container["resources"]["requests"]))
        {
            if capacity[resource].is_null() {
                capacity[resource] = "1Pi".into();
            }
        }
    }
    nodes.into_iter().map(|(name, labels)| ready_node(&name, labels, &capacity)).collect()
}

fn add_required_labels(labels: &mut Value, spec: &Value) {
    for (key, value) in fields(&spec["nodeSelector"]) {
        labels[key] = value.clone();
    }

    let affinity = &spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    for requirement in affinity.array_at("/nodeSelectorTerms/0/matchExpressions") {
        let key = requirement.str_field("key");
        if labels[key].is_null() && matches!(requirement.str_field("operator"), "In" | "Exists") {
            labels[key] = requirement.str_at("/values/0").into();
        }
    }

    for constraint in spec.array_field("topologySpreadConstraints") {
        let key = constraint.str_field("topologyKey");
        if labels[key].is_null() {
            labels[key] = "unknown".into();
        }
    }
}

fn object(api_version: &str, kind: &str, name: &str, mut contents: Value) -> Value {
    contents["apiVersion"] = api_version.into();
    contents["kind"] = kind.into();
    contents["metadata"] = json!({"name": name, "uid": format!("{kind}:{name}")});
    contents
}

fn volume(pvc: &Value) -> Option<Value> {
    let claim = &pvc["spec"];
    let spec = json!({
        "claimRef": {"namespace": meta::namespace(pvc), "name": meta::name(pvc), "uid": meta::uid(pvc)},
        "accessModes": claim["accessModes"], "capacity": claim["resources"]["requests"], "volumeMode": claim["volumeMode"],
        "storageClassName": claim.str_field("storageClassName"), "hostPath": {"path": "/unknown"},
        // As for nearly all provisioned volumes. A forecast that depends on it says that it is not known.
        "persistentVolumeReclaimPolicy": "Delete",
    });
    let contents = json!({"spec": spec, "status": {"phase": "Bound"}});
    Some(object("v1", "PersistentVolume", claim["volumeName"].as_str()?, contents))
}

fn priority_class(pod: &Value) -> Option<Value> {
    let spec = &pod["spec"];
    let contents = json!({"value": spec["priority"], "preemptionPolicy": spec["preemptionPolicy"]});
    Some(object("scheduling.k8s.io/v1", "PriorityClass", spec["priorityClassName"].as_str()?, contents))
}

fn runtime_class(pod: &Value) -> Option<Value> {
    let name = pod["spec"]["runtimeClassName"].as_str()?;
    Some(object("node.k8s.io/v1", "RuntimeClass", name, json!({"handler": "unknown"})))
}

/// With it, new pods get today's sidecars, and those unlike today's leave the outcome open. Its URL is never called.
fn webhook_on_pods(kind: &str) -> Value {
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"], "scope": "*"});
    let webhook = json!({
        "name": UNREAD_WEBHOOKS, "rules": [rule], "namespaceSelector": {}, "objectSelector": {},
        "clientConfig": {"url": "https://webhook.invalid"}, "sideEffects": "None", "admissionReviewVersions": ["v1"],
    });
    object("admissionregistration.k8s.io/v1", kind, UNREAD_WEBHOOKS, json!({"webhooks": [webhook]}))
}
