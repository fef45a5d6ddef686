//! Validation of HorizontalPodAutoscalers.

use api_machinery::field::Errors;
use api_machinery::names;
use serde_json::Value;

use super::metrics::{self, SOURCES};
use crate::at::At;
use crate::check::{self, resources};

const MAX_STABILIZATION_WINDOW_SECONDS: i64 = 3600;
const MAX_PERIOD_SECONDS: i64 = 1800;

/// Follows upstream's `validateHorizontalPodAutoscalerSpec`.
pub(super) fn autoscaler(autoscaler: &Value, errors: &mut Errors) {
    let root = At::root(autoscaler);
    let spec = root.get("spec");

    let min_replicas = spec.get("minReplicas");
    let max_replicas = spec.get("maxReplicas");
    if min_replicas.int().is_some_and(|n| n < 0) {
        min_replicas.invalid(errors, "must be greater than or equal to 0");
    }
    let highest = max_replicas.int().unwrap_or(0);
    if highest == 0 {
        max_replicas.required(errors, "must be set and greater than 0");
    } else if highest < 0 {
        max_replicas.invalid(errors, "must be greater than or equal to 1");
    }
    if min_replicas.int().is_some_and(|n| n > highest) {
        max_replicas.invalid_as(errors, highest, "must be greater than or equal to `minReplicas`");
    }

    let target = spec.get("scaleTargetRef");
    validate_reference(&target, target.get("kind").text() != "ReplicationController", errors);

    let metrics = spec.get("metrics");
    for metric in metrics.items() {
        validate_source(&metric, errors);
    }
    // Pod metrics do not exist at zero replicas.
    let known_without_pods = |metric: At| matches!(metric.get("type").text(), "Object" | "External");
    if min_replicas.int() == Some(0) && !metrics.items().any(known_without_pods) {
        let detail =
            "must specify at least one Object or External metric to support scaling to zero replicas";
        metrics.forbidden(errors, detail);
    }

    let behavior = spec.get("behavior");
    for direction in ["scaleUp", "scaleDown"] {
        let rules = behavior.get(direction);
        if rules.is_set() {
            validate_scaling_rules(&rules, errors);
        }
    }
}

pub(super) fn status(new: &Value, _: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let status = root.get("status");
    check::not_negative(&status.get("currentReplicas"), errors);
    check::not_negative(&status.get("desiredReplicas"), errors);
}

fn validate_reference(at: &At, needs_group: bool, errors: &mut Errors) {
    check::required_name(&at.get("kind"), names::is_path_segment, errors);
    check::required_name(&at.get("name"), names::is_path_segment, errors);

    let version = at.get("apiVersion");
    if version.text().matches('/').count() > 1 {
        version.invalid(errors, format!("unexpected GroupVersion string: {}", version.text()));
    } else if needs_group && version.text().split_once('/').is_none_or(|(group, _)| group.is_empty()) {
        version.invalid_text(errors, "apiVersion must specify API group");
    }
}

/// Exactly the source that `type` names must be set.
fn validate_source(metric: &At, errors: &mut Errors) {
    let kind = metric.get("type");
    if kind.is_empty() {
        kind.required(errors, "must specify a metric source type");
    }
    let expected = metrics::find_source(kind.text()).map(|source| source.field);
    let types = SOURCES.map(|source| source.kind);
    if expected.is_none() {
        kind.not_supported(errors, &types);
    }

    // Upstream's `validateMetricSpec` validates only the first source that is set, in this order, whatever `type` says.
    let order = ["object", "external", "pods", "resource", "containerResource"];
    let present: Vec<&str> = order.into_iter().filter(|field| metric.get(field).is_set()).collect();
    if let Some(&field) = present.first() {
        let source = metric.get(field);
        match field {
            "object" => validate_object_source(&source, errors),
            "external" => validate_external_source(&source, errors),
            "pods" => validate_pods_source(&source, errors),
            _ => validate_resource_source(&source, field == "containerResource", errors),
        }
    }

    match expected {
        Some(field) if present.contains(&field) => {}
        Some(field) => {
            metric.get(field).required(errors, "must populate information for the given metric source")
        }
        // Upstream reports it twice.
        None => kind.not_supported(errors, &types),
    }

    if present.len() > 1 {
        for other in present.into_iter().filter(|field| Some(*field) != expected) {
            metric.get(other).forbidden(errors, "must populate the given metric source only");
        }
    }
}

fn validate_object_source(source: &At, errors: &mut Errors) {
    validate_reference(&source.get("describedObject"), false, errors);
    validate_metric_identifier(&source.get("metric"), errors);
    let target = source.get("target");
    validate_metric_target(&target, errors);
    if !target.get("value").is_set() && !target.get("averageValue").is_set() {
        target.get("averageValue").required(errors, "must set either a target value or averageValue");
    }
}

fn validate_external_source(source: &At, errors: &mut Errors) {
    validate_metric_identifier(&source.get("metric"), errors);
    let target = source.get("target");
    validate_metric_target(&target, errors);

    match (target.get("value").is_set(), target.get("averageValue").is_set()) {
        (false, false) => target
            .get("averageValue")
            .required(errors, "must set either a target value for metric or a per-pod target"),
        (true, true) => target
            .get("value")
            .forbidden(errors, "may not set both a target value for metric and a per-pod target"),
        _ => {}
    }
}

fn validate_pods_source(source: &At, errors: &mut Errors) {
    validate_metric_identifier(&source.get("metric"), errors);
    let target = source.get("target");
    validate_metric_target(&target, errors);
    if !target.get("averageValue").is_set() {
        target.get("averageValue").required(errors, "must specify a positive target averageValue");
    }
}

fn validate_resource_source(source: &At, of_container: bool, errors: &mut Errors) {
    if source.get("name").is_empty() {
        source.get("name").required(errors, "must specify a resource name");
    } else if of_container {
        resources::validate_container_resource_name(&source.get("name"), source.get("name").text(), errors);
    }
    if of_container && source.get("container").is_empty() {
        source.get("container").required(errors, "must specify a container");
    }
    check::name(&source.get("container"), names::is_dns1123_label, errors);

    let target = source.get("target");
    validate_metric_target(&target, errors);
    match (target.get("averageUtilization").is_set(), target.get("averageValue").is_set()) {
        (false, false) => target
            .get("averageUtilization")
            .required(errors, "must set either a target raw value or a target utilization"),
        (true, true) => target
            .get("averageValue")
            .forbidden(errors, "may not set both a target raw value and a target utilization"),
        _ => {}
    }
}

fn validate_metric_identifier(metric: &At, errors: &mut Errors) {
    let name = metric.get("name");
    if name.is_empty() {
        name.required(errors, "must specify a metric name");
    } else {
        name.all_invalid(errors, names::is_path_segment(name.text()));
    }
}

fn validate_metric_target(target: &At, errors: &mut Errors) {
    let kind = target.get("type");
    if kind.is_empty() {
        kind.required(errors, "must specify a metric target type");
    }
    if !["Utilization", "Value", "AverageValue"].contains(&kind.text()) {
        kind.invalid_text(errors, "must be either Utilization, Value, or AverageValue");
    }

    for field in ["value", "averageValue"] {
        let amount = target.get(field);
        if amount.is_set() && !is_positive(&amount) {
            amount.invalid(errors, "must be positive");
        }
    }
    if target.get("averageUtilization").int().is_some_and(|percent| percent < 1) {
        target.get("averageUtilization").invalid(errors, "must be greater than 0");
    }
}

fn is_positive(amount: &At) -> bool {
    resources::parse(amount).is_some_and(|amount| !amount.is_zero() && !amount.is_negative())
}

fn validate_scaling_rules(rules: &At, errors: &mut Errors) {
    let window = rules.get("stabilizationWindowSeconds");
    if window.int().is_some_and(|seconds| seconds < 0) {
        window.invalid(errors, "must be greater than or equal to zero");
    }
    if window.int().is_some_and(|seconds| seconds > MAX_STABILIZATION_WINDOW_SECONDS) {
        window.invalid(errors, format!("must be less than or equal to {MAX_STABILIZATION_WINDOW_SECONDS}"));
    }

    check::one_of(&rules.get("selectPolicy"), &["Disabled", "Max", "Min"], errors);
    let tolerance = rules.get("tolerance");
    if resources::parse(&tolerance).is_some_and(|tolerance| tolerance.is_negative()) {
        tolerance.invalid(errors, check::NEGATIVE);
    }

    let policies = rules.get("policies");
    if policies.is_empty() {
        policies.required(errors, "must specify at least one Policy");
    }
    for policy in policies.items() {
        check::supported(&policy.get("type"), &["Percent", "Pods"], errors);

        for field in ["value", "periodSeconds"] {
            let number = policy.get(field);
            if number.int().unwrap_or(0) <= 0 {
                number.invalid_as(errors, number.int().unwrap_or(0), "must be greater than zero");
            }
        }
        if policy.get("periodSeconds").int().is_some_and(|seconds| seconds > MAX_PERIOD_SECONDS) {
            policy
                .get("periodSeconds")
                .invalid(errors, format!("must be less than or equal to {MAX_PERIOD_SECONDS}"));
        }
    }
}
