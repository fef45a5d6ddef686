//! Deployments.

use api_machinery::field::Errors;
use api_machinery::meta;
use api_machinery::resource::{Cell, Column, keep_all_but_status, keep_status};
use jiff::Timestamp;
use serde_json::Value;

use super::StatusCounters;
use crate::at::At;
use crate::check;
use crate::entry::{column, columns_reading, computed, wide_column};
use crate::fill::{Fill, fill, keep_old, object_at, set_if_absent, text};
use crate::print::{container_names, images, integer_or_zero, selector};

pub(super) const COUNTERS: StatusCounters = StatusCounters {
    unbounded: &["replicas", "unavailableReplicas"],
    subsets_of_replicas: &["updatedReplicas", "readyReplicas", "availableReplicas"],
    ready_field_name: Some("readyReplicas"),
};

pub(crate) fn table() -> Vec<Column> {
    columns_reading(
        &[
            "spec.replicas",
            "spec.selector",
            "spec.template.spec.containers.image",
            "spec.template.spec.containers.name",
            "status.availableReplicas",
            "status.readyReplicas",
            "status.updatedReplicas",
        ],
        &[
            column("Ready", "string", computed(ready_cell)),
            column(
                "Up-to-date",
                "string",
                computed(|deployment, _| {
                    Value::from(integer_or_zero(&deployment["status"]["updatedReplicas"]))
                }),
            ),
            column(
                "Available",
                "string",
                computed(|deployment, _| {
                    Value::from(integer_or_zero(&deployment["status"]["availableReplicas"]))
                }),
            ),
            column("Age", "string", Cell::Age),
            wide_column(
                "Containers",
                "string",
                computed(|deployment, _| container_names(&deployment["spec"]["template"]["spec"])),
            ),
            wide_column(
                "Images",
                "string",
                computed(|deployment, _| images(&deployment["spec"]["template"]["spec"])),
            ),
            wide_column(
                "Selector",
                "string",
                computed(|deployment, _| selector(&deployment["spec"]["selector"])),
            ),
        ],
    )
}

fn ready_cell(deployment: &Value, _: Timestamp) -> Value {
    let wanted = integer_or_zero(&deployment["spec"]["replicas"]);
    Value::from(format!("{}/{wanted}", integer_or_zero(&deployment["status"]["readyReplicas"])))
}

/// Follows upstream's `SetDefaults_Deployment`.
pub(crate) fn default(deployment: &mut Value) {
    super::template_defaults(deployment);

    let Some(spec) = object_at(deployment, &["spec"]) else { return };
    fill(
        spec,
        &[
            ("replicas", Fill::Int(1)),
            ("revisionHistoryLimit", Fill::Int(10)),
            ("progressDeadlineSeconds", Fill::Int(600)),
        ],
    );

    let Some(strategy) = object_at(spec, &["strategy"]) else { return };
    fill(strategy, &[("type", Fill::Text("RollingUpdate"))]);
    if text(strategy, "type") == "RollingUpdate"
        && let Some(rolling) = object_at(strategy, &["rollingUpdate"])
    {
        set_if_absent(rolling, "maxUnavailable", "25%");
        set_if_absent(rolling, "maxSurge", "25%");
    }
}

/// Annotations are copied to the ReplicaSets, so changing them advances the generation.
pub(crate) fn prepare_update(new: &mut Value, old: &Value) {
    keep_status(new, old);
    if !check::equal_ignoring_empty(new["metadata"].get("annotations"), old["metadata"].get("annotations")) {
        meta::set_generation(new, meta::generation(old).saturating_add(1));
    }
}

/// `/status` may change annotations, as the controller does, but not labels.
pub(crate) fn prepare_status(new: &mut Value, old: &Value) {
    keep_all_but_status(new, old);
    if let Some(metadata) = new.get_mut("metadata") {
        keep_old(metadata, &old["metadata"], "labels");
    }
}

/// Follows upstream's `ValidateDeploymentSpec`.
pub(crate) fn validate(deployment: &Value, errors: &mut Errors) {
    let root = At::root(deployment);
    let spec = root.get("spec");
    check::not_negative(&spec.get("replicas"), errors);
    super::validate_selector_and_template(&spec, "ReplicaSet", errors);
    validate_strategy(&spec.get("strategy"), errors);
    check::not_negative(&spec.get("minReadySeconds"), errors);
    check::not_negative(&spec.get("revisionHistoryLimit"), errors);

    validate_rollback(
        &root.get("metadata").get("annotations").key("deprecated.deployment.rollback.to"),
        &spec,
        errors,
    );

    let deadline = spec.get("progressDeadlineSeconds");
    let min_ready = spec.get("minReadySeconds");
    check::not_negative(&deadline, errors);
    if let Some(seconds) = deadline.int()
        && seconds <= min_ready.int().unwrap_or(0)
    {
        deadline.invalid(errors, "must be greater than minReadySeconds");
    }
}

/// The annotation stands for a field of earlier API versions, which upstream's error names.
fn validate_rollback(annotation: &At, spec: &At, errors: &mut Errors) {
    match annotation.text().parse::<i64>() {
        Ok(revision @ ..0) => {
            spec.get("rollback").get("version").invalid_as(errors, revision, check::NEGATIVE)
        }
        Err(_) if !annotation.is_empty() => annotation.invalid(errors, "must be an integer"),
        _ => {}
    }
}

fn validate_strategy(strategy: &At, errors: &mut Errors) {
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").text() {
        "Recreate" if rolling.is_set() => {
            rolling.forbidden(errors, "may not be specified when strategy `type` is 'Recreate'");
        }
        "Recreate" => {}
        "RollingUpdate" if !rolling.is_set() => {
            rolling.required(errors, "this should be defaulted and never be nil");
        }
        "RollingUpdate" => validate_rolling_update(&rolling, errors),
        "" => strategy.get("type").required(errors, ""),
        _ => strategy.not_supported_as(errors, strategy.value().cloned(), &["Recreate", "RollingUpdate"]),
    }
}

/// `maxUnavailable` and `maxSurge`, not both zero.
fn validate_rolling_update(rolling: &At, errors: &mut Errors) {
    let unavailable = rolling.get("maxUnavailable");
    let surge = rolling.get("maxSurge");
    check::int_or_percent(&unavailable, errors);
    check::int_or_percent(&surge, errors);

    let is_zero = |at: &At| check::int_or_percent_value(at) == 0;
    if is_zero(&unavailable) && is_zero(&surge) {
        unavailable.invalid(errors, "may not be 0 when `maxSurge` is 0");
    }
    check::at_most_100_percent(&unavailable, errors);
}
