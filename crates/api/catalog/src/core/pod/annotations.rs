//! The annotations of a pod or a pod template that the API server validates or drops.

use api_machinery::field::Errors;
use serde_json::Value;

use super::{scheduling, seccomp_annotations};
use crate::at::At;
use crate::check::embedded_json;
use crate::fill::at_mut;

pub(super) const MIRROR: &str = crate::at::MIRROR_ANNOTATION;
const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";

/// These held the init containers before they became a field.
const INIT_CONTAINERS: [&str; 4] = [
    "pod.alpha.kubernetes.io/init-container-statuses",
    "pod.alpha.kubernetes.io/init-containers",
    "pod.beta.kubernetes.io/init-container-statuses",
    "pod.beta.kubernetes.io/init-containers",
];

/// Removes the init container annotations from a pod. Unlike upstream, templates keep them: changing a stored one would
/// restart its pods.
pub(super) fn drop_obsolete(pod: &mut Value) {
    if let Some(annotations) = at_mut(pod, &["metadata", "annotations"]).and_then(Value::as_object_mut) {
        annotations.retain(|key, _| !INIT_CONTAINERS.contains(&key.as_str()));
    }
}

/// Follows upstream's `ValidatePodSpecificAnnotations`.
pub(super) fn validate(annotations: &At, spec: &At, errors: &mut Errors) {
    let mirror = annotations.key(MIRROR);
    if mirror.is_set() && spec.get("nodeName").is_empty() {
        mirror.invalid(errors, "must set spec.nodeName if mirror pod annotation is set");
    }

    validate_tolerations(annotations, errors);
    validate_deletion_cost(annotations, errors);
    seccomp_annotations::validate(annotations, errors);
}

/// The predecessor of `spec.tolerations`. It has no effect, but must be well-formed.
fn validate_tolerations(annotations: &At, errors: &mut Errors) {
    const FIELDS: &[(&str, &str)] = &[
        ("Key", "string"),
        ("Operator", "core.TolerationOperator"),
        ("Value", "string"),
        ("Effect", "core.TaintEffect"),
        ("TolerationSeconds", "int64"),
    ];

    let annotation = annotations.get(TOLERATIONS);
    if annotation.is_empty() {
        return;
    }

    match embedded_json::decode_struct_list(annotation.text(), "Toleration", FIELDS) {
        Ok(list) => scheduling::validate_tolerations(&At::named(&annotation.path(), &list), errors),
        Err(error) => annotations.invalid_as(errors, TOLERATIONS, error.to_string()),
    }
}

/// A ReplicaSet deletes the cheapest pod first. Only a negative cost may have leading zeros.
fn validate_deletion_cost(annotations: &At, errors: &mut Errors) {
    let cost = annotations.key("controller.kubernetes.io/pod-deletion-cost");
    let is_plain = cost.text() == "0" || !cost.text().starts_with(['0', '+']);
    if cost.is_set() && !(is_plain && cost.text().parse::<i32>().is_ok()) {
        cost.invalid(errors, "must be a 32bit integer");
    }
}
