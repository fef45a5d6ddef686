//! Removes from an object what would make the copy call, or wait for, a program outside it.

use api_machinery::meta;
use serde_json::{Value, json};

/// The annotation with the removed finalizers of operators, whose work at a deletion is unknown.
pub const OPERATOR_FINALIZERS: &str = "what-if.skiff.dev/finalizers";

/// The annotation with the removed reference to the Service of an APIService or a conversion webhook, as JSON.
pub const BACKEND: &str = "what-if.skiff.dev/backend";

/// The finalizers that Kubernetes' own controllers remove.
const BUILT_IN_FINALIZERS: [&str; 9] = [
    "batch.kubernetes.io/job-tracking",
    "customresourcecleanup.apiextensions.k8s.io",
    "foregroundDeletion",
    "kubernetes.io/pv-protection",
    "kubernetes.io/pvc-protection",
    "kubernetes.io/vac-protection",
    "networking.k8s.io/service-cidr-finalizer",
    "orphan",
    "resource.kubernetes.io/delete-protection",
];

/// Those of clouds and CSI drivers, which only release what the object stands for, and that of Argo CD's hooks.
const INFRASTRUCTURE_FINALIZERS: [&str; 5] = [
    "argocd.argoproj.io/hook-finalizer",
    "external-attacher/",
    "external-provisioner.",
    "kubernetes.io/pv-controller",
    "service.kubernetes.io/",
];

/// Every object passes through this before it enters the copy. One from a manifest may have any shape.
pub fn isolate(object: &mut Value) {
    match (meta::api_version(object), meta::kind(object)) {
        ("apiregistration.k8s.io/v1", "APIService") => {
            remember_backend(object, "/spec/service");
            remove_fields(object, "spec", &["service", "caBundle", "insecureSkipTLSVerify"])
        }
        ("apiextensions.k8s.io/v1", "CustomResourceDefinition") => {
            remember_backend(object, "/spec/conversion/webhook/clientConfig/service");
            if let Some(conversion) = object.pointer_mut("/spec/conversion") {
                *conversion = json!({"strategy": "None"});
            }
        }
        // No pod finishes here, so every Job would reach its deadline.
        ("batch/v1", "Job") => remove_fields(object, "spec", &["activeDeadlineSeconds"]),
        // Managed fields are half of these objects' size, and matter only to what users apply.
        ("v1", "Pod") | ("apps/v1", "ReplicaSet") | ("discovery.k8s.io/v1", "EndpointSlice")
            if meta::controller(object).is_some() =>
        {
            remove_fields(object, "metadata", &["managedFields"]);
        }
        // With it, the built-in local-path provisioner stands in for the one of k3s or kind.
        ("v1", "Node") => meta::set_annotation(object, pod_rules::local_path::DIRECTORY, "/storage"),
        _ => {}
    }

    // A deletion that is stuck today stays so.
    if !meta::is_deleting(object) {
        remove_foreign_finalizers(object);
    }
}

/// An order for a volume that waits in the cluster is the cluster's to carry out, and no effect of a change.
pub fn remove_volume_request(object: &mut Value) {
    if let Some(Value::Object(annotations)) = object.pointer_mut("/metadata/annotations") {
        annotations.remove(pod_rules::volume_status::REQUEST);
    }
}

fn remember_backend(object: &mut Value, pointer: &str) {
    if let Some(service) = object.pointer(pointer).filter(|service| service.is_object()) {
        let reference = json!({"namespace": service["namespace"], "name": service["name"], "port": service["port"].as_u64().unwrap_or(443)});
        meta::set_annotation(object, BACKEND, &reference.to_string());
    }
}

fn remove_fields(object: &mut Value, section: &str, fields: &[&str]) {
    if let Some(Value::Object(section)) = object.get_mut(section) {
        section.retain(|field, _| !fields.contains(&field.as_str()));
    }
}

fn remove_foreign_finalizers(object: &mut Value) {
    let all = meta::finalizers(object).into_iter().map(str::to_owned);
    let (built_in, mut foreign): (Vec<String>, Vec<String>) =
        all.partition(|name| BUILT_IN_FINALIZERS.contains(&name.as_str()));
    if foreign.is_empty() {
        return;
    }

    meta::set_finalizers(object, built_in);
    foreign.retain(|name| !INFRASTRUCTURE_FINALIZERS.iter().any(|prefix| name.starts_with(prefix)));
    if !foreign.is_empty() {
        meta::set_annotation(object, OPERATOR_FINALIZERS, &foreign.join(", "));
    }
}
