//! ReplicaSets, and the older ReplicationControllers.

use api_machinery::field::Errors;
use api_machinery::resource::{Cell, Column};
use serde_json::Value;

use super::StatusCounters;
use crate::at::At;
use crate::check;
use crate::entry::{column, columns_reading, computed, wide_column};
use crate::fill::{Fill, fill, get, object_at, set};
use crate::print::{container_names, images, integer_or_zero};

const COUNTERS: StatusCounters = StatusCounters {
    unbounded: &["replicas"],
    subsets_of_replicas: &["fullyLabeledReplicas", "readyReplicas", "availableReplicas"],
    ready_field_name: Some("readyReplicas"),
};

pub(crate) fn table() -> Vec<Column> {
    columns_reading(
        &[
            "spec.replicas",
            "spec.selector",
            "spec.template.spec.containers.image",
            "spec.template.spec.containers.name",
            "status.readyReplicas",
            "status.replicas",
        ],
        &[
            column(
                "Desired",
                "integer",
                computed(|set, _| Value::from(integer_or_zero(&set["spec"]["replicas"]))),
            ),
            column(
                "Current",
                "integer",
                computed(|set, _| Value::from(integer_or_zero(&set["status"]["replicas"]))),
            ),
            column(
                "Ready",
                "integer",
                computed(|set, _| Value::from(integer_or_zero(&set["status"]["readyReplicas"]))),
            ),
            column("Age", "string", Cell::Age),
            wide_column(
                "Containers",
                "string",
                computed(|set, _| container_names(&set["spec"]["template"]["spec"])),
            ),
            wide_column("Images", "string", computed(|set, _| images(&set["spec"]["template"]["spec"]))),
            wide_column("Selector", "string", computed(|set, _| selector(&set["spec"]["selector"]))),
        ],
    )
}

/// A ReplicaSet has a label selector, a ReplicationController a plain map of labels.
fn selector(selector: &Value) -> Value {
    match get(selector, "matchLabels").or(get(selector, "matchExpressions")) {
        Some(_) => crate::print::selector(selector),
        None => crate::print::labels(selector),
    }
}

pub(crate) fn default(set: &mut Value) {
    super::template_defaults(set);
    if let Some(spec) = object_at(set, &["spec"]) {
        fill(spec, &[("replicas", Fill::Int(1))]);
    }
}

pub(crate) fn validate(set: &Value, errors: &mut Errors) {
    let root = At::root(set);
    let spec = root.get("spec");
    check::not_negative(&spec.get("replicas"), errors);
    check::not_negative(&spec.get("minReadySeconds"), errors);
    super::validate_selector_and_template(&spec, "ReplicaSet", errors);
}

pub(crate) fn validate_status(new: &Value, old: &Value, errors: &mut Errors) {
    super::validate_status_counters(new, old, &COUNTERS, errors);
}

/// As in upstream's `SetDefaults_ReplicationController`, the selector and the labels default to the template's labels.
pub(crate) fn controller_defaults(controller: &mut Value) {
    if controller["spec"]["template"].is_object() {
        super::template_defaults(controller);
    }

    let labels = controller.pointer("/spec/template/metadata/labels").filter(|l| l.is_object()).cloned();
    if let Some(labels) = labels
        && let Some(spec) = object_at(controller, &["spec"])
    {
        if spec["selector"].as_object().is_none_or(|s| s.is_empty()) {
            set(spec, "selector", labels.clone());
        }
        if controller["metadata"]["labels"].as_object().is_none_or(|l| l.is_empty())
            && let Some(metadata) = object_at(controller, &["metadata"])
        {
            set(metadata, "labels", labels);
        }
    }

    if let Some(spec) = object_at(controller, &["spec"]) {
        fill(spec, &[("replicas", Fill::Int(1))]);
    }
}

/// Follows upstream's `ValidateReplicationControllerSpec`.
pub(crate) fn validate_controller(controller: &Value, errors: &mut Errors) {
    let root = At::root(controller);
    let spec = root.get("spec");
    check::not_negative(&spec.get("replicas"), errors);
    check::not_negative(&spec.get("minReadySeconds"), errors);

    let selector = spec.get("selector");
    let template = spec.get("template");
    if selector.must_be_set(errors) {
        let metadata = template.get("metadata");
        let labels = metadata.get("labels");
        let matches = selector.entries().all(|(key, value)| labels.key(key).value() == value.value());
        if template.is_set() && !matches {
            labels.invalid(errors, "`selector` does not match template `labels`");
        }
    }

    if !template.is_set() {
        return template.required(errors, "");
    }
    super::validate_controller_template(&template, "ReplicationController", errors);
}
