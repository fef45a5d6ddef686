//! Pods: defaulting, validation, update strategies and table columns. Templates share defaulting and validation.

mod annotations;
pub(crate) mod app_armor;
pub(crate) mod binding;
pub(crate) mod columns;
pub(crate) mod containers;
pub(crate) mod defaults;
mod downward_api;
mod ephemeral;
pub(crate) mod handlers;
pub(crate) mod in_tree;
mod label_keys;
pub(crate) mod pod_resources;
mod resize;
pub(crate) mod scheduling;
mod seccomp_annotations;
pub(crate) mod section;
pub(crate) mod security;
mod state_transitions;
pub(crate) mod status;
mod status_update;
pub(crate) mod update;
pub(crate) mod validate;
pub(crate) mod volumes;
mod windows;

use api_machinery::resource::{DerivedFields, Rules, SelectableField, copy_field, drop_status, keep_status};
use serde_json::{Value, json};

use crate::entry::{keep_metadata, selectable as plain, selectable_flag};
use crate::fill::{set, set_condition_times_to_creation, text};

const DERIVED: DerivedFields = DerivedFields {
    on_create: |pod| {
        set_condition_times_to_creation(pod);
        complete_resources(pod);
        label_keys::merge_into_selectors(pod);
        app_armor::copy_to_fields(pod)
    },
    on_update: status_update::keep_observed_generations,
};

pub(crate) fn rules() -> Rules {
    Rules {
        default: defaults::pod,
        validate: validate::pod,
        validate_create: validate::new_pod,
        validate_update: update::validate,
        validate_status_update: status_update::validate,
        prepare_status: status_update::prepare,
        prepare_create,
        prepare_update,
        derive: &DERIVED,
        section: Some(&section::SPEC),
        graceful_delete: Some(grace_period),
        parts: &[ephemeral::PART, resize::PART],
        ..Rules::default()
    }
}

pub(crate) fn selectable() -> Vec<SelectableField> {
    let mut fields = plain(&[
        "spec.nodeName",
        "spec.restartPolicy",
        "spec.schedulerName",
        "spec.serviceAccountName",
        "status.phase",
        "status.podIP",
        "status.nominatedNodeName",
    ]);
    fields.push(selectable_flag("spec.hostNetwork"));
    fields.push(SelectableField { field: "spec.host".into(), ..SelectableField::plain("spec.nodeName") });
    // Upstream accepts this selector, but its value is empty for every pod.
    fields.push(SelectableField { pointers: Vec::new(), ..SelectableField::plain("status.podIPs") });
    fields
}

fn prepare_create(pod: &mut Value) {
    drop_status(pod);
    let class = status::qos_class(&pod["spec"]);
    set(pod, "status", json!({"phase": "Pending", "qosClass": class}));

    let gated = pod["spec"]["schedulingGates"].as_array().is_some_and(|gates| !gates.is_empty());
    if gated {
        let condition = json!({"type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
            "message": "Scheduling is blocked due to non-empty scheduling gates", "lastProbeTime": null,
            "lastTransitionTime": null});
        set(&mut pod["status"], "conditions", json!([condition]));
    }
}

/// Pod-level defaults can change the QoS class.
fn complete_resources(pod: &mut Value) {
    if pod["spec"]["resources"].is_object() {
        pod_resources::default_pod_level_resources(pod);
        let class = status::qos_class(&pod["spec"]);
        set(&mut pod["status"], "qosClass", class);
    }
}

fn prepare_update(new: &mut Value, old: &Value) {
    keep_status(new, old);
    pod_resources::keep_if_omitted(new, old);
}

/// Resets a pod to the stored one and returns the spec that was sent, for subresources that change one part of the
/// spec. They may not change labels or finalizers.
fn take_spec_and_reset(new: &mut Value, old: &Value) -> Value {
    let requested_spec = new["spec"].take();
    for field in ["spec", "status"] {
        copy_field(new, old, field);
    }
    keep_metadata(new, old);
    requested_spec
}

/// The deletion grace period, as in upstream's `CheckGracefulDelete`: zero if no container can be running.
fn grace_period(pod: &Value, requested: Option<i64>) -> i64 {
    let is_unscheduled = text(&pod["spec"], "nodeName").is_empty();
    let is_terminal = matches!(text(&pod["status"], "phase"), "Failed" | "Succeeded");
    if is_unscheduled || is_terminal {
        return 0;
    }

    let from_spec = pod["spec"]["terminationGracePeriodSeconds"].as_i64();
    let period = requested.or(from_spec).unwrap_or(30);
    if period < 0 { 1 } else { period }
}
