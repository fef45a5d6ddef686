//! DaemonSets.

use api_machinery::field::Errors;
use api_machinery::meta;
use api_machinery::resource::{Cell, Column, DerivedFields};
use serde_json::{Value, json};

use super::StatusCounters;
use crate::at::At;
use crate::check;
use crate::entry::{column, columns_reading, computed, wide_column};
use crate::fill::{Fill, fill, object_at, set, set_if_absent, text};
use crate::print::{container_names, images, integer_or_zero, labels, selector};

pub(crate) fn table() -> Vec<Column> {
    columns_reading(
        &[
            "spec.selector",
            "spec.template.spec.containers.image",
            "spec.template.spec.containers.name",
            "spec.template.spec.nodeSelector",
            "status",
        ],
        &[
            column(
                "Desired",
                "integer",
                computed(|set, _| Value::from(integer_or_zero(&set["status"]["desiredNumberScheduled"]))),
            ),
            column(
                "Current",
                "integer",
                computed(|set, _| Value::from(integer_or_zero(&set["status"]["currentNumberScheduled"]))),
            ),
            column(
                "Ready",
                "integer",
                computed(|set, _| Value::from(integer_or_zero(&set["status"]["numberReady"]))),
            ),
            column(
                "Up-to-date",
                "integer",
                computed(|set, _| Value::from(integer_or_zero(&set["status"]["updatedNumberScheduled"]))),
            ),
            column(
                "Available",
                "integer",
                computed(|set, _| Value::from(integer_or_zero(&set["status"]["numberAvailable"]))),
            ),
            column(
                "Node Selector",
                "string",
                computed(|set, _| labels(&set["spec"]["template"]["spec"]["nodeSelector"])),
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

/// Follows upstream's `SetDefaults_DaemonSet`.
pub(crate) fn default(set: &mut Value) {
    // Upstream's conversion adds the annotation wherever it is missing, so that the writer owns it.
    if meta::annotation(set, TEMPLATE_GENERATION).is_none() {
        meta::set_annotation(set, TEMPLATE_GENERATION, "0");
    }
    super::template_defaults(set);

    let Some(spec) = object_at(set, &["spec"]) else { return };
    fill(spec, &[("revisionHistoryLimit", Fill::Int(10))]);

    let Some(strategy) = object_at(spec, &["updateStrategy"]) else { return };
    fill(strategy, &[("type", Fill::Text("RollingUpdate"))]);
    if text(strategy, "type") == "RollingUpdate"
        && let Some(rolling) = object_at(strategy, &["rollingUpdate"])
    {
        set_if_absent(rolling, "maxUnavailable", 1);
    }

    // Upstream writes both numbers, whatever the type is.
    if let Some(rolling) = strategy.get_mut("rollingUpdate") {
        fill(rolling, &[("maxUnavailable", Fill::Int(0)), ("maxSurge", Fill::Int(0))]);
    }
}

pub(super) const COUNTERS: StatusCounters = StatusCounters {
    unbounded: &[
        "currentNumberScheduled",
        "numberMisscheduled",
        "desiredNumberScheduled",
        "numberReady",
        "updatedNumberScheduled",
        "numberAvailable",
        "numberUnavailable",
    ],
    subsets_of_replicas: &[],
    ready_field_name: None,
};

pub(crate) fn prepare_create(object: &mut Value) {
    let status = json!({"currentNumberScheduled": 0, "numberMisscheduled": 0, "desiredNumberScheduled": 0, "numberReady": 0});
    set(object, "status", status);

    if let Ok(generation) = meta::annotation(object, TEMPLATE_GENERATION).unwrap_or("1").parse::<i64>() {
        meta::set_annotation(object, TEMPLATE_GENERATION, &generation.max(1).to_string());
    }
}

/// Counts the changes of `spec.template`. Clients may choose its first value only.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

pub(crate) fn conversion_error(object: &Value) -> Option<String> {
    let text = meta::annotation(object, TEMPLATE_GENERATION)?;
    let detail = match text.parse::<i64>().err()?.kind() {
        std::num::IntErrorKind::PosOverflow | std::num::IntErrorKind::NegOverflow => "value out of range",
        _ => "invalid syntax",
    };
    Some(format!("strconv.ParseInt: parsing {}: {detail}", api_machinery::field::go_quote(text)))
}

/// Covers the writes that bypass [`conversion_error`]: server-side apply, and the patches of admission webhooks.
pub(crate) fn validate_template_generation(object: &Value, errors: &mut Errors) {
    let root = At::root(object);
    if meta::annotation(object, TEMPLATE_GENERATION).is_some_and(|value| value.parse::<i64>().is_err()) {
        root.get("metadata")
            .get("annotations")
            .key(TEMPLATE_GENERATION)
            .invalid(errors, "must be an integer");
    }
}

pub(crate) const DERIVED: DerivedFields =
    DerivedFields { on_update: count_template_change, ..DerivedFields::NONE };

fn count_template_change(new: &mut Value, old: &Value, _now: &str) {
    let stored = meta::annotation(old, TEMPLATE_GENERATION);
    let sent = meta::annotation(new, TEMPLATE_GENERATION);
    // A value that is not a number is kept, so that validation rejects it.
    if sent != stored && sent.is_some_and(|value| value.parse::<i64>().is_err()) {
        return;
    }

    if !check::equivalent(new.pointer("/spec/template"), old.pointer("/spec/template")) {
        let generation: i64 = stored.and_then(|value| value.parse().ok()).unwrap_or(1);
        meta::set_annotation(new, TEMPLATE_GENERATION, &generation.saturating_add(1).to_string());
    } else if let Some(stored) = stored {
        meta::set_annotation(new, TEMPLATE_GENERATION, stored);
    }
}

/// Follows upstream's `ValidateDaemonSetSpec`.
pub(crate) fn validate(set: &Value, errors: &mut Errors) {
    validate_template_generation(set, errors);

    let root = At::root(set);
    let spec = root.get("spec");
    super::validate_selector_and_template(&spec, "DaemonSet", errors);
    check::not_negative(&spec.get("minReadySeconds"), errors);
    check::not_negative(&spec.get("revisionHistoryLimit"), errors);

    let strategy = spec.get("updateStrategy");
    match strategy.get("type").text() {
        "OnDelete" => {}
        "RollingUpdate" if !strategy.get("rollingUpdate").is_set() => {
            strategy.get("rollingUpdate").required(errors, "")
        }
        "RollingUpdate" => validate_rolling_update(&strategy.get("rollingUpdate"), errors),
        _ => strategy.not_supported_as(errors, strategy.value().cloned(), &["RollingUpdate", "OnDelete"]),
    }
}

/// Exactly one of `maxUnavailable` and `maxSurge` is in use.
fn validate_rolling_update(rolling: &At, errors: &mut Errors) {
    let unavailable = rolling.get("maxUnavailable");
    let surge = rolling.get("maxSurge");
    for at in [&unavailable, &surge] {
        check::int_or_percent(at, errors);
        check::at_most_100_percent(at, errors);
    }

    let is_zero = |at: &At| check::int_or_percent_value(at) == 0;
    match (is_zero(&unavailable), is_zero(&surge)) {
        (false, false) => surge.invalid(errors, "may not be set when maxUnavailable is non-zero"),
        (true, true) => unavailable.required(errors, "cannot be 0 when maxSurge is 0"),
        _ => {}
    }
}
