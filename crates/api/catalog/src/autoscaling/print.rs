//! Table cells of HorizontalPodAutoscalers.

use api_machinery::quantity::Quantity;
use api_machinery::value_ext::ValueExt;
use jiff::Timestamp;
use serde_json::Value;

use super::metrics::find_source;
use crate::fill::{at, get, text};
use crate::print::{NONE, integer_or_zero};

/// The metrics that a table cell lists before "+ N more".
const MAX_LISTED: usize = 2;

pub(super) fn reference(autoscaler: &Value, _: Timestamp) -> Value {
    let target = &autoscaler["spec"]["scaleTargetRef"];
    Value::from(format!("{}/{}", text(target, "kind"), text(target, "name")))
}

pub(super) fn min_replicas(autoscaler: &Value, _: Timestamp) -> Value {
    match get(&autoscaler["spec"], "minReplicas") {
        Some(min_replicas) => Value::from(min_replicas.to_string()),
        None => Value::from("<unset>"),
    }
}

pub(super) fn max_replicas(autoscaler: &Value, _: Timestamp) -> Value {
    Value::from(integer_or_zero(&autoscaler["spec"]["maxReplicas"]))
}

pub(super) fn replicas(autoscaler: &Value, _: Timestamp) -> Value {
    Value::from(integer_or_zero(&autoscaler["status"]["currentReplicas"]))
}

pub(super) fn targets(autoscaler: &Value, _: Timestamp) -> Value {
    let current = &autoscaler["status"]["currentMetrics"];
    let specs = autoscaler["spec"]["metrics"].array_or_empty();
    let metrics: Vec<String> =
        specs.iter().enumerate().map(|(index, spec)| format_metric(spec, &current[index])).collect();

    match metrics.len() {
        0 => Value::from(NONE),
        n if n > MAX_LISTED => {
            Value::from(format!("{} + {} more...", metrics[..MAX_LISTED].join(", "), n - MAX_LISTED))
        }
        _ => Value::from(metrics.join(", ")),
    }
}

/// One metric as `current/target`.
fn format_metric(spec: &Value, status: &Value) -> String {
    let Some(kind) = find_source(text(spec, "type")) else { return "<unknown type>".to_owned() };
    let source = &spec[kind.field];
    let current = &status[kind.field]["current"];
    let target = &source["target"];
    let is_average = get(target, "averageValue").is_some();

    match kind.field {
        "resource" | "containerResource" if is_average => {
            format!("{}: {}", text(source, "name"), format_ratio(current, target, "averageValue"))
        }
        "resource" | "containerResource" => {
            let current = format_utilization(current, "<unknown>");
            let target = format_utilization(target, "<auto>");
            format!("{}: {current}/{target}", text(source, "name"))
        }
        "pods" => format_ratio(current, target, "averageValue"),
        _ if is_average => format!("{} (avg)", format_ratio(current, target, "averageValue")),
        _ => format_ratio(current, target, "value"),
    }
}

fn format_ratio(current: &Value, target: &Value, field: &str) -> String {
    format!("{}/{}", format_quantity(current, field), format_quantity(target, field))
}

fn format_utilization(values: &Value, if_absent: &str) -> String {
    match get(values, "averageUtilization") {
        Some(percent) => format!("{percent}%"),
        None => if_absent.to_owned(),
    }
}

fn format_quantity(values: &Value, field: &str) -> String {
    match at(values, &[field]).and_then(Quantity::from_json) {
        Some(quantity) => quantity.to_string(),
        None => "<unknown>".to_owned(),
    }
}
